//! Counts the segments, steps and decisions in an incarnation's journal.

use std::collections::BTreeMap;

use seam_journal::{Entry, Header, Part, Said, Skipped, Unknown};
use seam_types::model::Outcome;
use serde::Serialize;

use super::axis::Axis;
use super::reader::{Item, What};

/// The maximum number of classes counted by name; the rest are counted as `other`.
const MAX_CLASSES: usize = 1_024;

/// Counts for one incarnation's journal.
#[derive(Clone, Debug, Default, Serialize)]
pub struct Tally {
    /// Segments with a readable header.
    pub segments: u64,
    /// The segment number of the first readable segment.
    pub first_segment: Option<u64>,
    /// The segment number of the last readable segment.
    pub last_segment: Option<u64>,
    /// The builds that wrote the segments, in order of appearance.
    pub builds: Vec<String>,
    /// When the first segment was opened, in milliseconds since the Unix epoch.
    pub from_ms: Option<u64>,
    /// When the last entry was written, on the incarnation's [axis](Axis).
    pub to_ms: Option<u64>,
    /// Steps of each core.
    pub turns: BTreeMap<Part, u64>,
    /// The number of decisions.
    pub decisions: u64,
    /// Decisions by class and outcome.
    pub outcomes: BTreeMap<String, BTreeMap<Outcome, u64>>,
    /// Gaps in the recording.
    pub gaps: u64,
    /// Steps lost in those gaps.
    pub lost_turns: u64,
    /// Segments that are missing between others.
    pub missing_segments: u64,
    /// Segments that cannot be read to their end. The newest segment is not counted if only its last entry is
    /// truncated.
    pub damaged_segments: u64,
    /// Segments of a format that this version does not read.
    pub other_formats: u64,
    /// Whether the newest segment ends within an entry.
    pub torn_end: bool,
    /// Cores that panicked.
    pub panics: u64,
    /// Whether the agent shut down cleanly.
    pub closed: bool,
    /// Fields and values from a later build that this build skipped.
    pub skipped: Skipped,
    #[serde(skip)]
    axis: Option<Axis>,
}

impl Tally {
    /// The incarnation's time axis; the default until a segment header has been seen.
    #[must_use]
    pub fn axis(&self) -> Axis {
        self.axis.unwrap_or_default()
    }

    /// Counts the incarnation's next item. Items must be given in order.
    pub fn take(&mut self, item: &Item) {
        match &item.what {
            What::Segment(header) => self.segment(header),
            What::Entry(entry) => self.entry(entry),
            What::Missing(numbers) => {
                let missing = numbers.end().saturating_sub(*numbers.start()).saturating_add(1);
                self.missing_segments = self.missing_segments.saturating_add(missing);
            }
            What::Broken(broken) if broken.is_torn_end() => self.torn_end = true,
            What::Broken(broken) if broken.is_of_other_format() => self.other_formats += 1,
            What::Broken(_) => self.damaged_segments += 1,
            What::Skipped(skipped) => self.skipped.add(skipped),
        }
    }

    fn segment(&mut self, header: &Header) {
        let axis = *self.axis.get_or_insert_with(|| Axis::of(header));
        self.segments += 1;
        self.first_segment.get_or_insert(header.segment);
        self.last_segment = Some(header.segment);
        if self.builds.last() != Some(&header.build) && self.builds.len() < MAX_CLASSES {
            self.builds.push(header.build.clone());
        }
        let opened_ms = axis.at_ms(header.opened.mono);
        self.from_ms.get_or_insert(opened_ms);
        self.reached(opened_ms);
    }

    fn entry(&mut self, entry: &Entry) {
        if let Some(now) = entry.now() {
            self.reached(self.axis().at_ms(now.mono));
        }
        match entry {
            Entry::Snapshot(_) => {}
            Entry::Turn(turn) => self.count_step(Some(turn.input.part()), &turn.said),
            Entry::Unknown(Unknown { panicked: true, .. }) => self.panics += 1,
            // An entry of an unknown kind counts as a step only if it has a time. Without a time, it is a snapshot.
            Entry::Unknown(Unknown { part, now, said, .. }) => self.count_step(now.map(|_| *part), said),
            Entry::Gap(gap) => {
                self.gaps += 1;
                self.lost_turns = self.lost_turns.saturating_add(gap.lost);
            }
            Entry::Panicked(..) => self.panics += 1,
            Entry::Closed(_) => self.closed = true,
            Entry::Heard(..) => {}
        }
    }

    fn count_step(&mut self, part: Option<Part>, outputs: &[Said]) {
        part.into_iter().for_each(|part| *self.turns.entry(part).or_default() += 1);
        for output in outputs {
            if let Said::Decided(record) = output {
                self.count_decision(record.workload.name.as_str(), record.outcome);
            }
        }
    }

    fn reached(&mut self, ms: u64) {
        self.to_ms = Some(self.to_ms.map_or(ms, |last| last.max(ms)));
    }

    fn count_decision(&mut self, class: &str, outcome: Outcome) {
        self.decisions += 1;
        let known = self.outcomes.contains_key(class) || self.outcomes.len() < MAX_CLASSES;
        let class = if known { class } else { "other" };
        if let Some(outcomes) = self.outcomes.get_mut(class) {
            *outcomes.entry(outcome).or_default() += 1;
        } else {
            self.outcomes.insert(class.to_owned(), BTreeMap::from([(outcome, 1)]));
        }
    }
}
