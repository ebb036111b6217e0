//! Verifies one incarnation's journal: replays its cores' recorded inputs, and compares their outputs with the journal.

use std::collections::BTreeMap;
use std::io::{BufWriter, Write};

use seam_journal::{Entry, Header, Part, Said, Snapshot, Turn};
use seam_types::codec::Blob;
use seam_types::core::Mono;
use seam_types::model::{Generation, NodeName};

use super::cores::{AnyCore, Stepped};
use super::departure::departure;
use super::difference::{Difference, Wrong, fields};
use super::note::{Noted, Overview};
use super::outputs::short_input;
use super::reader::{Item, Place, What};
use super::report::{CoreReport, LifeReport, Lost};

/// Replays the recorded inputs of one incarnation's cores and compares every step with the recording.
///
/// Each core is restored from a snapshot. After missing steps or a difference, its steps count as not verifiable until
/// its next snapshot. A snapshot that arrives while the core is running is compared with the core's state.
pub struct Verifier {
    overview: Overview,
    tracks: BTreeMap<Part, Track>,
    /// The time at which the current segment was opened. It is set only if the incarnation's first segment is absent.
    ///
    /// Steps that ran before this time may still have been queued for writing, so they appear in the segment ahead of
    /// their core's snapshot. This time lets such steps be counted as `Lost::BegunBefore`, not as `Lost::NoSnapshot`.
    opened_late: Option<Mono>,
    /// The current segment's header, if another build wrote it.
    foreign: Option<Header>,
    hash: blake3::Hasher,
    scratch: Vec<u8>,
}

/// The replay state of one core.
struct Track {
    /// The core, or the reason why its state is unknown.
    core: Result<AnyCore, Lost>,
    report: CoreReport,
    /// The time of the core's last step, on the incarnation's axis.
    last_ms: u64,
}

impl Verifier {
    /// Creates a verifier for one incarnation.
    #[must_use]
    pub fn new(node: NodeName, generation: Generation) -> Self {
        let mut hash = blake3::Hasher::new();
        hash.update(node.as_str().as_bytes()).update(&[0]).update(&generation.to_le_bytes());
        let track = |part| Track { core: Err(Lost::NoSnapshot), report: CoreReport::new(part), last_ms: 0 };
        let tracks = Part::ALL.iter().map(|part| (*part, track(*part))).collect();
        let overview = Overview::new(node, generation);
        Self { overview, tracks, opened_late: None, foreign: None, hash, scratch: Vec::new() }
    }

    /// Processes the incarnation's next item. Items must be given in order.
    pub fn take(&mut self, item: Item) {
        self.overview.take(&item);
        let Item { place, what, outputs } = item;
        match what {
            What::Segment(header) => {
                let is_late = self.overview.tally.first_segment != Some(0);
                self.opened_late = if is_late { Some(header.opened.mono) } else { None };
                self.foreign = if header.is_of_this_build() { None } else { Some(header) };
            }
            What::Missing(_) => self.invalidate(Part::ALL, Lost::Missing),
            What::Broken(_) => self.invalidate(Part::ALL, Lost::Damage),
            What::Entry(Entry::Snapshot(snapshot)) => self.snapshot(&place, snapshot),
            What::Entry(Entry::Turn(turn)) => self.step(&place, &turn, &outputs),
            // The core's state after an unknown entry is unknown too.
            What::Entry(Entry::Unknown(unknown)) => self.invalidate(&[unknown.part], Lost::NotUnderstood),
            What::Entry(Entry::Gap(gap)) => self.invalidate(&[gap.part], Lost::Gap),
            What::Entry(Entry::Panicked(input, _)) => self.invalidate(&[input.part()], Lost::Panicked),
            What::Entry(Entry::Closed(_) | Entry::Heard(..)) | What::Skipped(_) => {}
        }
    }

    /// Returns the incarnation's report.
    #[must_use]
    pub fn finish(self) -> LifeReport {
        let cores = self.tracks.into_values().map(|track| track.report).collect();
        LifeReport { overview: self.overview, cores, hash: self.hash.finalize().to_hex().to_string() }
    }

    /// Marks the state of these cores as unknown until their next snapshots.
    fn invalidate(&mut self, parts: &[Part], why: Lost) {
        for (_, track) in self.tracks.iter_mut().filter(|(part, _)| parts.contains(part)) {
            track.core = Err(why);
        }
    }

    /// Compares a recorded snapshot with the state of the replayed core. If they differ, or that state is unknown,
    /// restores the core from the snapshot. Another build's snapshot is never compared, since its rules may differ.
    fn snapshot(&mut self, place: &Place, snapshot: Snapshot) {
        let part = snapshot.part();
        let Some(track) = self.tracks.get_mut(&part) else { return };
        if let (Ok(core), None) = (&track.core, &self.foreign) {
            let own = core.snapshot();
            let (recorded_bytes, recorded_hash) = size_and_hash(&snapshot);
            let (replayed_bytes, replayed_hash) = size_and_hash(&own);
            if recorded_hash == replayed_hash {
                track.report.snapshots_compared += 1;
                return;
            }
            let (fields, more) = fields(&snapshot, &own);
            track.record_difference(place, None, Wrong::Snapshot { fields, more, recorded_bytes, replayed_bytes });
        }
        match AnyCore::restore(snapshot) {
            Ok(Some(core)) => track.core = Ok(core),
            // A running mesh core cannot be restored, so it keeps its current state.
            Ok(None) if track.core.is_ok() => {}
            Ok(None) => track.core = Err(Lost::MeshRunning),
            Err(_) if self.foreign.is_some() => track.core = Err(Lost::NotUnderstood),
            Err(message) => track.record_difference(place, None, Wrong::Panicked { message }),
        }
        let is_noted = self.overview.notes.iter().any(|note| note.noted == Noted::MeshRunning);
        if part == Part::Mesh && track.core.is_err() && !is_noted {
            let text =
                "the mesh core cannot be verified from here on: it has a snapshot only at the start of an incarnation";
            self.overview.add_note(Noted::MeshRunning, place, text.to_owned());
        }
    }

    /// Replays one step. If another build wrote it, `recorded` holds that build's outputs.
    fn step(&mut self, place: &Place, turn: &Turn, recorded: &[Blob]) {
        let part = turn.input.part();
        let Some(track) = self.tracks.get_mut(&part) else { return };
        track.report.turns += 1;
        track.last_ms = self.overview.tally.axis().at_ms(turn.now.mono);
        let stepped = match &mut track.core {
            Ok(core) => core.step(turn, &mut self.scratch).transpose(),
            Err(lost) => {
                let was_queued = self.opened_late.is_some_and(|opened| turn.now.mono <= opened);
                let lost = if was_queued && *lost == Lost::NoSnapshot { Lost::BegunBefore } else { *lost };
                *track.report.not_verifiable.entry(lost).or_default() += 1;
                None
            }
        };
        let Some(stepped) = stepped else { return };
        self.hash.update(&[part as u8]);
        match &stepped {
            Ok(stepped) => self.hash.update(&stepped.digest.to_le_bytes()),
            Err(message) => self.hash.update(message.as_bytes()),
        };
        let Some(header) = &self.foreign else {
            match mismatch(turn, stepped) {
                Some(wrong) => track.record_difference(place, Some(short_input(&turn.input)), wrong),
                None => track.report.verified += 1,
            }
            return;
        };
        let departed = match stepped {
            Ok(Stepped { said, .. }) => {
                // Ignore kinds of output that the other build could not record.
                let known = said.into_iter().filter(|output| header.says(output.kind()));
                departure(recorded, &Vec::from_iter(known.map(|output| header.in_stored_form(output))))
            }
            Err(message) => Some(("did not panic".to_owned(), format!("panic: {message}"))),
        };
        let Some((was, is)) = departed else {
            track.report.verified += 1;
            return;
        };
        // The core's later steps are no longer comparable.
        track.report.departures += 1;
        track.core = Err(Lost::OtherRules);
        let text = format!("{} {was}, this build {is} ({part} core, step {})", header.build, track.report.turns);
        self.overview.add_note(Noted::OtherRules, place, text);
    }
}

impl Track {
    /// Counts a difference, keeps the first one, and marks the core's state as unknown.
    fn record_difference(&mut self, place: &Place, input: Option<String>, wrong: Wrong) {
        let CoreReport { part, turns, differences, first_difference, .. } = &mut self.report;
        *differences += 1;
        let file = place.path.to_path_buf();
        let at_ms = self.last_ms;
        first_difference.get_or_insert(Difference {
            part: *part,
            turn: *turns,
            at_ms,
            file,
            at: place.at,
            input,
            wrong,
        });
        self.core = Err(Lost::Difference);
    }
}

/// How a replayed step differs from one that this build recorded.
fn mismatch(turn: &Turn, stepped: Result<Stepped, String>) -> Option<Wrong> {
    let Stepped { digest, said, kinds } = match stepped {
        Ok(stepped) => stepped,
        Err(message) => return Some(Wrong::Panicked { message }),
    };
    if turn.said.len() != said.len() || turn.said.iter().zip(&said).any(|(was, is)| differ(was, is)) {
        return Some(Wrong::from_outputs(&turn.said, &said, differ));
    }
    if digest == turn.digest { None } else { Some(Wrong::Digest { replayed: kinds }) }
}

/// Whether two outputs serialise to different bytes. Under this comparison, `0.0` differs from `-0.0`, and NaN equals
/// itself.
fn differ(recorded: &Said, replayed: &Said) -> bool {
    let mut was = Vec::new();
    let mut is = Vec::new();
    recorded.append_to(&mut was).is_err() || replayed.append_to(&mut is).is_err() || was != is
}

/// A snapshot's size in bytes and its hash. Comparing these avoids holding two large serialised snapshots in memory.
fn size_and_hash(snapshot: &Snapshot) -> (u64, blake3::Hash) {
    let mut hasher = blake3::Hasher::new();
    let mut buffered = BufWriter::new(&mut hasher);
    // Errors can be ignored: a value that fails to serialise cannot be in a journal, and writing to a hasher cannot
    // fail.
    let _ = seam_journal::write_snapshot(snapshot, &mut buffered);
    let _ = buffered.flush();
    drop(buffered);
    (hasher.count(), hasher.finalize())
}
