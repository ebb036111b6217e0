//! The reader for format 1, whose entries are bincode without field names. A frozen schema of that format's types
//! converts them to named values, which the current types then decode.

mod schema;

use std::borrow::Cow;
use std::io::Read;

use seam_types::codec::{self, CodecError};
use seam_types::core::{Mono, Now};

use crate::error::Damage;
use crate::frame::Frames;
use crate::stored::{Piece, Stored};
use crate::{Gap, Header, Part};
use schema::{Bytes, SCHEMA, Schema, malformed};

/// Reads the entries of one segment.
pub(crate) struct Format1<R> {
    frames: Frames<R>,
    entry: Vec<u8>,
}

impl<R: Read> Format1<R> {
    pub(crate) fn new(frames: Frames<R>) -> Self {
        Self { frames, entry: Vec::new() }
    }

    pub(crate) fn at(&self) -> u64 {
        self.frames.at()
    }

    /// The bytes of the next entry; none at the end of the file.
    pub(crate) fn next(&mut self) -> Result<Option<&[u8]>, Damage> {
        Ok(self.frames.read(&mut self.entry)?.then_some(&self.entry))
    }

    /// Skips the next entry and returns its size in bytes; `None` at the end of the file.
    pub(crate) fn skip(&mut self) -> Result<Option<u64>, Damage> {
        let at = self.frames.at();
        let skipped = self.frames.read(&mut self.entry)?;
        Ok(skipped.then(|| self.frames.at() - at))
    }
}

/// Decodes the header of a format 1 segment.
pub(crate) fn header(bytes: &[u8]) -> Result<Header, CodecError> {
    Header::decode(&SCHEMA.named("Header", &mut Bytes(bytes))?)
}

/// Converts a format 1 entry to the current stored form. Also returns the core's state if it is a snapshot.
pub(crate) fn stored(bytes: &[u8]) -> Result<(Stored<'static>, Vec<u8>), CodecError> {
    stored_by(&SCHEMA, bytes)
}

fn stored_by(schema: &Schema, bytes: &[u8]) -> Result<(Stored<'static>, Vec<u8>), CodecError> {
    let mut bytes = Bytes(bytes);
    let piece =
        |type_name: &str, bytes: &mut Bytes<'_>| schema.named(type_name, bytes).map(|named| Piece(named.into()));
    let mut state = Vec::new();
    let stored = match bytes.number()? {
        0 => {
            let part = part(&bytes)?;
            state = schema.named("Snapshot", &mut bytes)?;
            Stored::Snapshot { part }
        }
        1 => {
            let now = time(&mut bytes)?;
            let part = part(&bytes)?;
            let input = piece("Input", &mut bytes)?;
            let said = (0..bytes.number()?).map(|_| piece("Said", &mut bytes)).collect::<Result<_, _>>()?;
            Stored::Turn { part, now, input, said, digest: bytes.number()?, costs: Default::default(), forecast: None }
        }
        2 => Stored::Gap(codec::decode_named::<Gap>("gap", &schema.named("Gap", &mut bytes)?)?),
        3 => {
            let part = part(&bytes)?;
            let input = piece("Input", &mut bytes)?;
            Stored::Panicked { part, input, now: time(&mut bytes)? }
        }
        4 => Stored::Closed(time(&mut bytes)?),
        other => return Err(malformed(format!("an entry of the unknown kind {other}"))),
    };
    match bytes.0.len() {
        0 => Ok((stored, state)),
        extra => Err(CodecError::Trailing { what: schema::WHAT, extra }),
    }
}

/// Peeks at the variant number of the next input or snapshot, and returns the name of the core that it belongs to. The
/// variants are numbered like the cores. A higher number is attributed to the mesh core, because that core has a second
/// snapshot variant.
fn part(bytes: &Bytes<'_>) -> Result<Cow<'static, str>, CodecError> {
    let variant = usize::try_from(Bytes(bytes.0).number()?).unwrap_or(usize::MAX);
    Ok(Part::ALL.get(variant).copied().unwrap_or(Part::Mesh).as_str().into())
}

fn time(bytes: &mut Bytes<'_>) -> Result<Now, CodecError> {
    Ok(Now { mono: Mono(bytes.number()?), wall_ms: bytes.number()? })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::frame::read_prologue;
    use crate::stored::Decoder;

    /// A later version may add a field to any struct, at any depth, and this one must still read the rest.
    #[test]
    fn unknown_field_in_every_journaled_struct_is_ignored() {
        let mut file = &include_bytes!("../../../tests/data/journal-format-1-variants.journal")[..];
        let (_, at) = read_prologue(&mut file).unwrap();
        let mut entries = Format1::new(Frames::new(file, at));
        entries.next().unwrap().expect("a header");
        let schema = Schema::grown();
        let mut read = 0;
        while let Some(bytes) = entries.next().unwrap() {
            let text = |(stored, state): (Stored<'_>, Vec<u8>)| {
                let entry = Decoder::new(true, false).decode_stored(stored, &state).unwrap();
                format!("{entry:?}")
            };
            assert_eq!(text(stored_by(&schema, bytes).unwrap()), text(stored(bytes).unwrap()));
            read += 1;
        }
        assert_eq!(read, 104);
    }
}
