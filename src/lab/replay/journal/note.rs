//! Notes on gaps, damage and other irregularities in an incarnation's journal.

use std::ops::RangeInclusive;
use std::path::PathBuf;

use seam_journal::{Entry, Part, Skipped, Unknown};
use seam_types::model::{Generation, NodeName, coded};
use serde::{Deserialize, Serialize};

use super::outputs::short_input;
use super::reader::{Item, Place, What};
use super::tally::Tally;

/// The maximum number of notes kept for one incarnation; the rest are counted.
const MAX_NOTES: usize = 100;

coded!(
    /// The kind of a note.
    Noted {
        /// The incarnation's first segment is absent.
        BeginsLate = "begins_late",
        /// The newest segment ends within an entry.
        TornEnd = "torn_end",
        /// A segment cannot be read to its end.
        Damaged = "damaged",
        /// A segment is of a format that this version does not read.
        OtherFormat = "other_format",
        /// Segments are missing between others.
        Missing = "missing",
        /// Steps were not recorded.
        Gap = "gap",
        /// A core panicked.
        Panicked = "panicked",
        /// The mesh core cannot be replayed from this point on.
        MeshRunning = "mesh_running",
        /// This build's rules diverge from those of the build that wrote the journal.
        OtherRules = "other_rules",
        /// Another build wrote something that this one does not understand.
        NotUnderstood = "not_understood",
    }
);

/// An irregularity in a journal.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct Note {
    /// The kind.
    pub noted: Noted,
    /// The segment file.
    pub file: PathBuf,
    /// The byte offset in the file.
    pub at: u64,
    /// A description for the user.
    pub text: String,
}

/// A summary of one incarnation's journal, made without replaying it.
#[derive(Clone, Debug, Serialize)]
pub struct Overview {
    /// The node's name.
    pub node: NodeName,
    /// The generation that identifies the incarnation.
    pub generation: Generation,
    /// The counts of segments, steps and decisions.
    #[serde(flatten)]
    pub tally: Tally,
    /// The irregularities found; at most `MAX_NOTES`.
    pub notes: Vec<Note>,
    /// The number of notes beyond that limit.
    pub notes_left_out: u64,
}

impl Overview {
    /// Creates an empty overview.
    #[must_use]
    pub fn new(node: NodeName, generation: Generation) -> Self {
        Self { node, generation, tally: Tally::default(), notes: Vec::new(), notes_left_out: 0 }
    }

    /// Adds the incarnation's next item. Items must be given in order.
    pub fn take(&mut self, item: &Item) {
        let first = self.tally.segments == 0;
        self.tally.take(item);
        let (noted, text) = match &item.what {
            What::Segment(header) if first && header.segment > 0 => {
                (Noted::BeginsLate, format!("begins at segment {}: earlier segments are absent", header.segment))
            }
            What::Missing(numbers) => (Noted::Missing, format!("{} before this one", missing(numbers))),
            What::Broken(broken) if broken.is_torn_end() => (Noted::TornEnd, broken.fault.to_string()),
            What::Broken(broken) if broken.is_of_other_format() => (Noted::OtherFormat, broken.fault.to_string()),
            What::Broken(broken) => (Noted::Damaged, broken.fault.to_string()),
            What::Entry(Entry::Gap(gap)) => {
                let noun = if gap.lost == 1 { "step" } else { "steps" };
                (Noted::Gap, format!("gap: {} {} {noun} not recorded", gap.lost, gap.part))
            }
            What::Entry(Entry::Panicked(input, _)) => {
                (Noted::Panicked, format!("the {} core panicked at this input: {}", input.part(), short_input(input)))
            }
            What::Entry(Entry::Unknown(Unknown { part, panicked: true, .. })) => {
                (Noted::Panicked, format!("the {part} core panicked at an input that this build cannot decode"))
            }
            What::Skipped(skipped) => (Noted::NotUnderstood, not_understood(skipped)),
            What::Segment(_)
            | What::Entry(
                Entry::Snapshot(_) | Entry::Turn(_) | Entry::Closed(_) | Entry::Heard(..) | Entry::Unknown(_),
            ) => return,
        };
        self.add_note(noted, &item.place, text);
    }

    pub(super) fn add_note(&mut self, noted: Noted, place: &Place, text: String) {
        // Notes on diverging rules can recur in every segment. Give them a lower limit, so that they do not crowd out
        // notes on damage.
        let limit = if noted == Noted::OtherRules { MAX_NOTES / 2 } else { MAX_NOTES };
        if self.notes.len() < limit {
            self.notes.push(Note { noted, file: place.path.to_path_buf(), at: place.at, text });
        } else {
            self.notes_left_out += 1;
        }
    }

    /// Whether any segment is damaged or missing. A truncated last entry does not count.
    #[must_use]
    pub fn is_damaged(&self) -> bool {
        self.tally.damaged_segments > 0 || self.tally.missing_segments > 0
    }

    /// The number of steps of one core.
    #[must_use]
    pub fn turns(&self, part: Part) -> u64 {
        self.tally.turns.get(&part).copied().unwrap_or_default()
    }
}

/// Describes a range of missing segments.
#[must_use]
pub fn missing(numbers: &RangeInclusive<u64>) -> String {
    match (numbers.start(), numbers.end()) {
        (first, last) if first == last => format!("segment {first} is missing"),
        (first, last) => format!("segments {first} to {last} are missing"),
    }
}

/// Describes the fields and values that were skipped as unknown.
#[must_use]
pub fn not_understood(skipped: &Skipped) -> String {
    let names: Vec<String> = skipped.names.iter().map(|(name, times)| format!("{name} ({times})")).collect();
    format!(
        "skipped {} fields and {} values that another build wrote: {}",
        skipped.fields,
        skipped.values,
        names.join("; ")
    )
}
