//! Field-by-field differences between a replay and the recording.

use std::collections::BTreeMap;
use std::fmt;
use std::path::PathBuf;

use seam_journal::{Part, Said};
use serde::Serialize;
use serde_json::Value;

use super::axis::utc;
use super::json::to_json;
use super::outputs::{cut, name};

/// The maximum number of fields listed for one difference; the rest are counted.
pub const MAX_FIELDS: usize = 40;
/// The maximum number of characters shown of a field's value.
const MAX_VALUE: usize = 120;

/// A step or snapshot of a core whose replay differs from the recording.
#[derive(Clone, Debug, PartialEq, Serialize)]
pub struct Difference {
    /// The core.
    pub part: Part,
    /// The step's number, where 1 is the core's first step in the available segments. For a snapshot, this is the
    /// number of the last step before it.
    pub turn: u64,
    /// The time on the incarnation's [axis](super::Axis), in milliseconds since the Unix epoch.
    pub at_ms: u64,
    /// The segment file.
    pub file: PathBuf,
    /// The byte offset in the file.
    pub at: u64,
    /// The abbreviated input; `None` for a snapshot.
    pub input: Option<String>,
    /// The mismatch.
    pub wrong: Wrong,
}

/// The kind of mismatch between a replay and the recording.
#[derive(Clone, Debug, PartialEq, Serialize)]
#[serde(tag = "kind", rename_all = "snake_case")]
pub enum Wrong {
    /// A recorded output differs in some fields.
    Said {
        /// A short description of the output.
        what: String,
        /// The fields that differ; at most [`MAX_FIELDS`].
        fields: Vec<FieldDifference>,
        /// The number of differing fields not listed.
        more: u64,
    },
    /// The outputs differ in number or kind.
    SaidOthers {
        /// The recorded outputs, abbreviated.
        recorded: Vec<String>,
        /// The replayed outputs, abbreviated.
        replayed: Vec<String>,
    },
    /// Only the digest over all of the step's outputs differs. The journal does not record the differing outputs in
    /// full, so they cannot be shown.
    Digest {
        /// The number of replayed outputs of each kind.
        replayed: BTreeMap<String, u64>,
    },
    /// The core's state differs from a recorded snapshot.
    Snapshot {
        /// The fields that differ; at most [`MAX_FIELDS`].
        fields: Vec<FieldDifference>,
        /// The number of differing fields not listed.
        more: u64,
        /// The size of the recorded snapshot.
        recorded_bytes: u64,
        /// The size of the replayed core's snapshot.
        replayed_bytes: u64,
    },
    /// The core panicked in the replay.
    Panicked {
        /// The panic message.
        message: String,
    },
}

/// A field of a value that differs.
#[derive(Clone, Debug, PartialEq, Serialize)]
pub struct FieldDifference {
    /// The field's path, such as `candidates[2].gfs`.
    pub field: String,
    /// The recorded value; none if there is no such field.
    pub recorded: Option<Value>,
    /// The replayed value; none if there is no such field.
    pub replayed: Option<Value>,
}

impl Wrong {
    /// Describes, field by field, the first pair of a recorded and a replayed output for which `differ` is true. If the
    /// two lists differ in length, or the two outputs are of different kinds, the result shows both lists instead.
    pub(super) fn from_outputs(recorded: &[Said], replayed: &[Said], differ: impl Fn(&Said, &Said) -> bool) -> Self {
        // If the lengths differ, outputs at the same index may be unrelated.
        let comparable = recorded.len() == replayed.len();
        let pair = recorded.iter().zip(replayed).find(|(recorded, replayed)| differ(recorded, replayed));
        match pair {
            Some((was, is)) if comparable && std::mem::discriminant(was) == std::mem::discriminant(is) => {
                let (fields, more) = fields(was, is);
                Self::Said { what: name(was), fields, more }
            }
            _ => {
                let names = |outputs: &[Said]| outputs.iter().take(MAX_FIELDS).map(name).collect();
                Self::SaidOthers { recorded: names(recorded), replayed: names(replayed) }
            }
        }
    }
}

/// Returns up to [`MAX_FIELDS`] fields in which two values differ, and the number of differing fields beyond that
/// limit.
pub(super) fn fields<T: Serialize>(recorded: &T, replayed: &T) -> (Vec<FieldDifference>, u64) {
    let mut found = Found { fields: Vec::new(), more: 0 };
    if let (Ok(recorded), Ok(replayed)) = (to_json(recorded), to_json(replayed)) {
        let (recorded, replayed) = inside(&recorded, &replayed);
        found.compare("", Some(recorded), Some(replayed));
    }
    (found.fields, found.more)
}

/// Unwraps two enum values if they are the same variant.
fn inside<'a>(recorded: &'a Value, replayed: &'a Value) -> (&'a Value, &'a Value) {
    if let (Value::Object(was), Value::Object(is)) = (recorded, replayed)
        && let (1, 1) = (was.len(), is.len())
        && let (Some((tag, was)), Some((other, is))) = (was.iter().next(), is.iter().next())
        && tag == other
    {
        return (was, is);
    }
    (recorded, replayed)
}

struct Found {
    fields: Vec<FieldDifference>,
    more: u64,
}

impl Found {
    /// Adds the differences at and below `path`.
    fn compare(&mut self, path: &str, recorded: Option<&Value>, replayed: Option<&Value>) {
        match (recorded, replayed) {
            _ if recorded == replayed => {}
            (Some(Value::Object(was)), Some(Value::Object(is))) => {
                let dot = if path.is_empty() { "" } else { "." };
                for key in was.keys().chain(is.keys().filter(|key| !was.contains_key(*key))) {
                    self.compare(&format!("{path}{dot}{key}"), was.get(key), is.get(key));
                }
            }
            (Some(Value::Array(was)), Some(Value::Array(is))) => {
                for index in 0..was.len().max(is.len()) {
                    self.compare(&format!("{path}[{index}]"), was.get(index), is.get(index));
                }
            }
            _ if self.fields.len() >= MAX_FIELDS => self.more += 1,
            _ => {
                let field = path.to_owned();
                self.fields.push(FieldDifference { field, recorded: recorded.cloned(), replayed: replayed.cloned() });
            }
        }
    }
}

impl fmt::Display for FieldDifference {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let field = if self.field.is_empty() { "its value" } else { &self.field };
        let [recorded, replayed] = [&self.recorded, &self.replayed].map(|value| match value {
            Some(value) => cut(&format_args!("{value}"), MAX_VALUE),
            None => "absent".to_owned(),
        });
        write!(f, "{field}: {recorded} recorded, {replayed} replayed")
    }
}

/// Prints a line that names the core and the step, followed by indented lines for the location and for each difference.
impl fmt::Display for Difference {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let part = self.part;
        let turn = self.turn;
        match self.input {
            Some(_) => write!(f, "{part} core, step {turn}")?,
            None => write!(f, "{part} core, snapshot after step {turn}")?,
        }
        write!(f, "\n  {}, {}, byte {}", utc(self.at_ms), self.file.display(), self.at)?;
        if let Some(input) = &self.input {
            write!(f, "\n  input: {input}")?;
        }
        write!(f, "{}", self.wrong)
    }
}

impl fmt::Display for Wrong {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let list = |f: &mut fmt::Formatter<'_>, fields: &[FieldDifference], more: u64| {
            for field in fields {
                write!(f, "\n    {field}")?;
            }
            match (fields.is_empty(), more) {
                (true, _) => f.write_str("\n    only the encoded bytes differ; the JSON is identical"),
                (false, 0) => Ok(()),
                (false, more) => write!(f, "\n    and {more} more"),
            }
        };
        match self {
            Self::Said { what, fields, more } => {
                write!(f, "\n  {what} differs:")?;
                list(f, fields, *more)
            }
            Self::SaidOthers { recorded, replayed } => {
                let names = |names: &[String]| match names {
                    [] => "nothing".to_owned(),
                    names => names.join("; "),
                };
                write!(f, "\n  recorded: {}\n  replayed: {}", names(recorded), names(replayed))
            }
            Self::Digest { replayed } => {
                let kinds: Vec<String> = replayed.iter().map(|(kind, count)| format!("{count} {kind}")).collect();
                let kinds = if kinds.is_empty() { "none".to_owned() } else { kinds.join(", ") };
                write!(f, "\n  outputs replayed: {kinds}; their digest differs from the recorded one")
            }
            Self::Snapshot { fields, more, recorded_bytes, replayed_bytes } => {
                write!(f, "\n  the state differs, {recorded_bytes} bytes recorded, {replayed_bytes} replayed:")?;
                list(f, fields, *more)
            }
            Self::Panicked { message } => write!(f, "\n  the core panicked in the replay: {message}"),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn unequal_lengths_are_reported_as_lists_and_equal_ones_by_field() {
        let frozen = Said::Frozen(true);
        let thawed = Said::Frozen(false);
        let differ = |recorded: &Said, replayed: &Said| recorded != replayed;
        let both = [frozen.clone(), thawed.clone()];
        let fewer = Wrong::from_outputs(&both, &both[1..], differ);
        let Wrong::SaidOthers { recorded, replayed } = &fewer else { panic!("{fewer:?}") };
        assert_eq!((recorded.len(), replayed.len()), (2, 1));
        let more = Wrong::from_outputs(&both[..1], &both, differ);
        assert!(
            matches!(&more, Wrong::SaidOthers { recorded, replayed } if (recorded.len(), replayed.len()) == (1, 2))
        );
        let other = Wrong::from_outputs(&both, &[frozen.clone(), frozen], differ);
        assert!(matches!(&other, Wrong::Said { fields, .. } if fields.len() == 1), "{other:?}");
    }

    #[test]
    fn fields_are_named_by_their_path_with_both_values() {
        let was = json!({"Decided": {"id": "a", "candidates": [{"gfs": 0.1}, {"gfs": 0.31}], "gone": null}});
        let is = json!({"Decided": {"id": "a", "candidates": [{"gfs": 0.1}, {"gfs": 0.29}, 3], "new": "x"}});
        let (fields, more) = fields(&was, &is);
        let lines: Vec<String> = fields.iter().map(ToString::to_string).collect();
        assert_eq!(
            lines,
            [
                "candidates[1].gfs: 0.31 recorded, 0.29 replayed",
                "candidates[2]: absent recorded, 3 replayed",
                "gone: null recorded, absent replayed",
                "new: absent recorded, \"x\" replayed",
            ]
        );
        assert_eq!(more, 0);
    }

    #[test]
    fn field_count_is_capped_and_long_values_are_truncated() {
        let was = vec![0; 1_000];
        let is = vec![1; 1_000];
        let (found, more) = fields(&was, &is);
        assert_eq!((found.len(), more), (MAX_FIELDS, (1_000 - MAX_FIELDS) as u64));
        let (found, _) = fields(&"é".repeat(500), &"e".repeat(500));
        assert!(found[0].to_string().chars().count() < 2 * MAX_VALUE + 60);
    }
}
