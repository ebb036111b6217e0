//! The stored form of an entry. Its inputs and outputs are encoded as separate pieces, so that an unknown piece from a
//! later version can be skipped without losing the rest.

use std::borrow::Cow;
use std::collections::BTreeMap;
use std::io::Write;
use std::sync::Arc;

use seam_cores::host::Heard;
use seam_cores::policy::forecast::Forecast;
use seam_types::codec::{self, Blob, CodecError};
use seam_types::core::Now;
use seam_types::model::NodeName;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Deserializer, Serialize, Serializer};

use super::{Entry, Gap, Header, Input, Part, Said, Snapshot, Turn, Unknown, older};

/// The maximum number of distinct names under which skipped data is counted. Further names are counted as `others`.
const MAX_NAMES: usize = 32;
/// The maximum length of a name of skipped data, in characters.
const MAX_NAME: usize = 120;

/// An entry as it is stored. A snapshot's state is not included; it is written after this, as the entry's body.
#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum Stored<'a> {
    Snapshot {
        #[serde(borrow)]
        part: Cow<'a, str>,
    },
    Turn {
        #[serde(borrow)]
        part: Cow<'a, str>,
        now: Now,
        #[serde(borrow)]
        input: Piece<'a>,
        #[serde(borrow, default, skip_serializing_if = "Vec::is_empty")]
        said: Vec<Piece<'a>>,
        #[serde(default, skip_serializing_if = "is_zero")]
        digest: u64,
        /// This field and the next are only read; see [`older::costs`].
        #[serde(default, skip_serializing)]
        costs: Vec<(NodeName, u32)>,
        #[serde(default, skip_serializing)]
        forecast: Option<Arc<Forecast>>,
    },
    Gap(Gap),
    Panicked {
        #[serde(borrow)]
        part: Cow<'a, str>,
        now: Now,
        #[serde(borrow)]
        input: Piece<'a>,
    },
    Closed(Now),
    Heard {
        now: Now,
        #[serde(borrow)]
        heard: Piece<'a>,
    },
}

#[allow(clippy::trivially_copy_pass_by_ref, reason = "serde requires a reference")]
fn is_zero(number: &u64) -> bool {
    *number == 0
}

/// The bytes of one value.
#[derive(Debug)]
pub(super) struct Piece<'a>(pub(super) Cow<'a, [u8]>);

impl Serialize for Piece<'_> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_bytes(&self.0)
    }
}

impl<'de: 'a, 'a> Deserialize<'de> for Piece<'a> {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        <&[u8]>::deserialize(deserializer).map(|bytes| Self(bytes.into()))
    }
}

// Generic code is compiled in each crate that uses it. `Reader` and `Writer` are generic, so they reach serde only
// through functions that are not.

impl Header {
    pub(super) fn append_to(&self, bytes: &mut Vec<u8>) -> Result<(), CodecError> {
        codec::append_named("journal header", self, bytes)
    }

    pub(super) fn decode(bytes: &[u8]) -> Result<Self, CodecError> {
        codec::decode_named("journal header", bytes)
    }
}

/// Writes a snapshot as a journal stores it. A failure may leave a partial write.
///
/// # Errors
/// `out` fails, or the snapshot cannot be encoded.
pub fn write_snapshot(snapshot: &Snapshot, out: &mut dyn Write) -> Result<(), CodecError> {
    codec::write_named("snapshot", snapshot, out)
}

impl Said {
    /// Appends the output as a journal stores it.
    ///
    /// # Errors
    /// The output cannot be encoded.
    pub fn append_to(&self, bytes: &mut Vec<u8>) -> Result<(), CodecError> {
        codec::append_named("output", self, bytes)
    }
}

/// A value that is stored as a piece of its own.
trait PieceValue: DeserializeOwned {
    fn decode(what: &'static str, bytes: &[u8]) -> Result<Self, CodecError> {
        codec::decode_named(what, bytes)
    }

    fn encode(&self, bytes: &mut Vec<u8>) -> Result<(), CodecError>;
}

impl PieceValue for Input {
    fn encode(&self, bytes: &mut Vec<u8>) -> Result<(), CodecError> {
        codec::append_named("input", self, bytes)
    }
}

impl PieceValue for Heard {
    fn encode(&self, bytes: &mut Vec<u8>) -> Result<(), CodecError> {
        codec::append_named("heard", self, bytes)
    }
}

impl PieceValue for Said {
    fn encode(&self, bytes: &mut Vec<u8>) -> Result<(), CodecError> {
        self.append_to(bytes)
    }
}

impl PieceValue for Snapshot {
    fn decode(_: &'static str, bytes: &[u8]) -> Result<Self, CodecError> {
        Self::decode(bytes)
    }

    fn encode(&self, bytes: &mut Vec<u8>) -> Result<(), CodecError> {
        write_snapshot(self, bytes)
    }
}

/// Appends the encoded entry to `bytes`. For a snapshot, only the head is appended, without the core's state.
/// `pieces` is a scratch buffer, and is overwritten.
pub(super) fn append(entry: &Entry, pieces: &mut Vec<u8>, bytes: &mut Vec<u8>) -> Result<(), CodecError> {
    pieces.clear();
    let mut ends = Vec::new();
    match entry {
        Entry::Panicked(input, _) => codec::append_named("input", input, pieces)?,
        Entry::Heard(heard, _) => codec::append_named("heard", heard, pieces)?,
        Entry::Turn(turn) => {
            codec::append_named("input", &turn.input, pieces)?;
            for said in &turn.said {
                ends.push(pieces.len());
                codec::append_named("output", said, pieces)?;
            }
        }
        Entry::Snapshot(_) | Entry::Gap(_) | Entry::Closed(_) | Entry::Unknown(_) => {}
    }
    ends.push(pieces.len());
    let mut from = 0;
    let mut pieces = ends.into_iter().map(|end| {
        let piece = pieces.get(from..end).unwrap_or_default();
        from = end;
        Piece(piece.into())
    });
    let mut first = || pieces.next().unwrap_or(Piece(Cow::Borrowed(&[])));
    let part = |part: Part| part.as_str().into();
    let stored = match entry {
        Entry::Snapshot(snapshot) => Stored::Snapshot { part: part(snapshot.part()) },
        Entry::Turn(Turn { now, input, digest, .. }) => {
            let part = part(input.part());
            let input = first();
            Stored::Turn {
                part,
                now: *now,
                input,
                said: pieces.collect(),
                digest: *digest,
                costs: Vec::new(),
                forecast: None,
            }
        }
        Entry::Gap(gap) => Stored::Gap(gap.clone()),
        Entry::Panicked(input, now) => Stored::Panicked { part: part(input.part()), now: *now, input: first() },
        Entry::Closed(now) => Stored::Closed(*now),
        Entry::Heard(_, now) => Stored::Heard { now: *now, heard: first() },
        Entry::Unknown(_) => {
            return Err(CodecError::Malformed {
                what: "entry",
                detail: "an unknown entry cannot be written".to_owned(),
            });
        }
    };
    codec::append_named("entry", &stored, bytes)
}

/// Counts of the data that a reader skipped because a later version wrote it.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize)]
pub struct Skipped {
    /// Skipped fields.
    pub fields: u64,
    /// Skipped inputs, outputs, snapshots and entries.
    pub values: u64,
    /// Counts by name: a field's path, or a value's decoding error. Names beyond the first 32 count as `others`.
    pub names: BTreeMap<String, u64>,
}

impl Skipped {
    /// Whether nothing was skipped.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.names.is_empty()
    }

    /// Adds another reader's counts.
    pub fn add(&mut self, other: &Self) {
        self.fields += other.fields;
        self.values += other.values;
        for (name, times) in &other.names {
            self.name(name, *times);
        }
    }

    fn name(&mut self, name: &str, times: u64) {
        let known = self.names.contains_key(name) || self.names.len() < MAX_NAMES;
        let name: String = if known { name.chars().take(MAX_NAME).collect() } else { "others".to_owned() };
        *self.names.entry(name).or_default() += times;
    }
}

/// Decodes entries from their stored pieces.
#[derive(Debug)]
pub(super) struct Decoder {
    /// Whether another build wrote the entries.
    foreign: bool,
    /// Whether the build that wrote the entries may be newer than this one. If so, unknown data is skipped.
    lenient: bool,
    pub(super) skipped: Skipped,
    /// The last step's outputs in their encoded form, without those that failed to decode. Kept only if another build
    /// wrote the step.
    pub(super) said: Vec<Blob>,
}

impl Decoder {
    pub(super) fn new(foreign: bool, lenient: bool) -> Self {
        Self { foreign, lenient, skipped: Skipped::default(), said: Vec::new() }
    }

    /// Decodes an entry; `None` if its kind or core is from a later version.
    pub(super) fn entry(&mut self, head: &[u8], body: &[u8]) -> Result<Option<Entry>, CodecError> {
        match codec::decode_named("entry", head) {
            Ok(stored) => self.decode_stored(stored, body),
            Err(error) => self.skip_or_fail(error),
        }
    }

    /// Decodes an entry's pieces; `body` is a snapshot's state.
    pub(super) fn decode_stored(&mut self, stored: Stored<'_>, body: &[u8]) -> Result<Option<Entry>, CodecError> {
        self.said.clear();
        let part = match &stored {
            Stored::Snapshot { part } | Stored::Turn { part, .. } | Stored::Panicked { part, .. } => {
                match Part::ALL.iter().find(|known| known.as_str() == part) {
                    Some(part) => *part,
                    None => {
                        let detail = format!("the core {part} is unknown");
                        return self.skip_or_fail(CodecError::Malformed { what: "entry", detail });
                    }
                }
            }
            Stored::Gap(gap) => return Ok(Some(Entry::Gap(gap.clone()))),
            Stored::Closed(now) => return Ok(Some(Entry::Closed(*now))),
            Stored::Heard { now, heard } => {
                return Ok(self.piece("heard", &heard.0)?.map(|heard| Entry::Heard(heard, *now)));
            }
        };
        let mut unknown = Unknown { part, now: None, said: Vec::new(), panicked: false };
        Ok(Some(match stored {
            Stored::Turn { now, input, said: pieces, digest, costs, forecast, .. } => {
                let mut said = Vec::with_capacity(pieces.len());
                for piece in pieces {
                    let Some(output) = self.piece::<Said>("output", &piece.0)? else { continue };
                    said.push(output);
                    if self.foreign {
                        self.said.push(Blob(piece.0.into_owned()));
                    }
                }
                match self.piece("input", &input.0)? {
                    Some(mut input) => {
                        older::costs::move_into(&mut input, costs, forecast);
                        Entry::Turn(Turn { now, input, said, digest })
                    }
                    None => {
                        unknown.now = Some(now);
                        unknown.said = said;
                        Entry::Unknown(unknown)
                    }
                }
            }
            Stored::Panicked { now, input, .. } => match self.piece("input", &input.0)? {
                Some(input) => Entry::Panicked(input, now),
                None => {
                    unknown.now = Some(now);
                    unknown.panicked = true;
                    Entry::Unknown(unknown)
                }
            },
            Stored::Snapshot { .. } | Stored::Gap(_) | Stored::Closed(_) | Stored::Heard { .. } => {
                self.piece("snapshot", body)?.map_or(Entry::Unknown(unknown), Entry::Snapshot)
            }
        }))
    }

    /// Decodes one piece; `None` if it was skipped.
    fn piece<T: PieceValue>(&mut self, what: &'static str, bytes: &[u8]) -> Result<Option<T>, CodecError> {
        let value: T = match T::decode(what, bytes) {
            Ok(value) => value,
            Err(error) => return self.skip_or_fail(error),
        };
        let mut kept = Vec::new();
        if self.lenient && value.encode(&mut kept).is_ok() {
            for path in codec::skipped_fields(bytes, &kept) {
                self.skipped.fields += 1;
                self.skipped.name(&format!("{what}: {path}"), 1);
            }
        }
        Ok(Some(value))
    }

    /// Counts and skips an error if the writer may be newer, and otherwise returns it.
    fn skip_or_fail<T>(&mut self, error: CodecError) -> Result<Option<T>, CodecError> {
        if !self.lenient {
            return Err(error);
        }
        self.skipped.values += 1;
        self.skipped.name(&error.to_string(), 1);
        Ok(None)
    }
}
