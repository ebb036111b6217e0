//! Replays one core's recorded inputs and compares its outputs with the journal.

use std::cell::Cell;
use std::io::{BufWriter, Write};
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::slice::from_ref;

use seam_cores::health::HealthCore;
use seam_cores::ledger::Ledger;
use seam_cores::mesh::MeshCore;
use seam_cores::policy::Policy;
use seam_journal::{Header, Input, Said, Snapshot, Taped, Turn};
use seam_types::codec::Blob;
use seam_types::core::{Core, Mono};
use seam_types::model::coded;
use serde::{Deserialize, Serialize};

use super::axis::Axis;
use super::departure::departure;
use super::difference::{Difference, Wrong, fields};
use super::outputs::{kinds, short};
use super::reader::Place;
use super::report::CoreReport;

coded!(
    /// The reason why a core's state is unknown, so that a step cannot be verified.
    Lost {
        /// A snapshot of the core should have preceded the step, but did not.
        NoSnapshot = "no_snapshot",
        /// The incarnation's first segment is absent, and the step ran before the oldest available segment was opened.
        BegunBefore = "begun_before",
        /// Earlier steps were not recorded.
        Gap = "gap",
        /// Part of an earlier segment is unreadable.
        Damage = "damage",
        /// An earlier segment is missing.
        Missing = "missing",
        /// The core's replay already differed from the recording.
        Difference = "difference",
        /// A running mesh core cannot be restored from a snapshot.
        MeshRunning = "mesh_running",
        /// The core panicked during the recorded run.
        Panicked = "panicked",
        /// Another build wrote the journal, and this build's rules have already diverged from it.
        OtherRules = "other_rules",
        /// A later build wrote this step, or an earlier entry, in a form that this build does not understand.
        NotUnderstood = "not_understood",
    }
);

thread_local! {
    static IN_STEP: Cell<bool> = const { Cell::new(false) };
}

/// Whether this thread is replaying a step. A panic there is caught and reported with the step, so a panic hook can
/// stay silent.
#[must_use]
pub fn in_step() -> bool {
    IN_STEP.get()
}

/// A core that can be restored from a journal and fed its recorded inputs.
pub(super) trait Replayable: Taped {
    /// Restores the core from `snapshot`. Returns `None` if the snapshot is insufficient or belongs to another core.
    fn restored(snapshot: Snapshot) -> Option<Self>;

    fn extract_input(input: Input) -> Option<Self::Input>;
}

/// The replay state of one core.
pub(super) struct Track<C: Core> {
    /// The core, or the reason why its state is unknown.
    core: Result<C, Lost>,
    report: CoreReport,
    /// The time at which the current segment was opened. It is set only if the incarnation's first segment is absent.
    ///
    /// Steps that ran before this time may still have been queued for writing, so they appear in the segment ahead of
    /// their core's snapshot. This time lets such steps be counted as `Lost::BegunBefore`, not as `Lost::NoSnapshot`.
    waited: Option<Mono>,
    /// The current segment's header, if another build wrote it.
    foreign: Option<Header>,
    /// The time of the core's last step.
    last: Mono,
    out: Vec<C::Output>,
    recorded: Vec<u8>,
    replayed: Vec<u8>,
}

impl<C: Replayable> Track<C> {
    pub(super) fn new() -> Self {
        Self {
            core: Err(Lost::NoSnapshot),
            report: CoreReport::new(C::PART),
            waited: None,
            foreign: None,
            last: Mono::default(),
            out: Vec::new(),
            recorded: Vec::new(),
            replayed: Vec::new(),
        }
    }

    pub(super) fn into_report(self) -> CoreReport {
        self.report
    }

    /// Starts a segment. `late` means that the incarnation's first segment is absent.
    pub(super) fn segment(&mut self, header: &Header, late: bool) {
        self.waited = late.then_some(header.opened.mono);
        self.foreign = (!header.is_of_this_build()).then(|| header.clone());
    }

    /// Marks the core's state as unknown until its next snapshot.
    pub(super) fn invalidate(&mut self, why: Lost) {
        self.core = Err(why);
    }

    /// Compares a recorded snapshot with the state of the replayed core. If they differ, or that state is unknown,
    /// restores the core from the snapshot. Returns whether the core's state is known afterwards.
    pub(super) fn snapshot(&mut self, axis: Axis, place: &Place, snapshot: Snapshot) -> bool {
        if self.foreign.is_some() {
            return self.adopt(snapshot);
        }
        if let Ok(core) = &self.core {
            let own = core.taped_snapshot();
            let recorded = size_and_hash(&snapshot);
            let replayed = size_and_hash(&own);
            if recorded == replayed {
                self.report.snapshots_compared += 1;
                return true;
            }
            let (fields, more) = fields(&snapshot, &own);
            let recorded_bytes = recorded.0;
            let replayed_bytes = replayed.0;
            let wrong = Wrong::Snapshot { fields, more, recorded_bytes, replayed_bytes };
            self.record_difference(axis, self.last, place, None, wrong);
        }
        // Restoring from a snapshot that no real core produced may panic.
        match guarded(|| C::restored(snapshot)) {
            Ok(Some(core)) => self.core = Ok(core),
            Ok(None) => self.core = Err(Lost::MeshRunning),
            Err(message) => self.record_difference(axis, self.last, place, None, Wrong::Panicked { message }),
        }
        self.core.is_ok()
    }

    /// Restores the core from a snapshot that another build wrote. The two states are not compared, since that build's
    /// rules may differ. A running mesh core cannot be restored, so it keeps its current state.
    fn adopt(&mut self, snapshot: Snapshot) -> bool {
        match guarded(|| C::restored(snapshot)) {
            Ok(Some(core)) => self.core = Ok(core),
            Ok(None) if self.core.is_ok() => {}
            Ok(None) => self.core = Err(Lost::MeshRunning),
            Err(_) => self.core = Err(Lost::NotUnderstood),
        }
        self.core.is_ok()
    }

    /// Replays one step and adds the replayed outputs to `hash`. If another build wrote the step, `recorded` holds that
    /// build's outputs, and the result describes the difference if this build's outputs diverge from them.
    pub(super) fn replay_step(
        &mut self,
        axis: Axis,
        place: &Place,
        turn: Turn,
        recorded: &[Blob],
        hash: &mut blake3::Hasher,
    ) -> Option<String> {
        self.report.turns += 1;
        self.last = turn.now.mono;
        let core = match &mut self.core {
            Ok(core) => core,
            Err(lost) => {
                let waited = self.waited.is_some_and(|opened| turn.now.mono <= opened);
                let lost = if waited && *lost == Lost::NoSnapshot { Lost::BegunBefore } else { *lost };
                *self.report.not_verifiable.entry(lost).or_default() += 1;
                return None;
            }
        };
        let input = C::extract_input(turn.input)?;
        self.out.clear();
        let stepped = guarded(|| core.step(turn.now, input.clone(), &mut self.out));
        if let Err(message) = stepped {
            hash.update(&[C::PART as u8]).update(message.as_bytes());
            if self.foreign.is_some() {
                return self.record_departure(("did not panic", &format!("panic: {message}")));
            }
            self.record_difference(axis, turn.now.mono, place, Some(short(&input)), Wrong::Panicked { message });
            return None;
        }
        let digest = C::digest(&self.out, &mut self.replayed);
        hash.update(&[C::PART as u8]).update(&digest.to_le_bytes());
        let outputs: Vec<Said> = self.out.iter().filter_map(C::said).collect();
        if let Some(header) = &self.foreign {
            // Ignore kinds of output that the other build could not record.
            let known = outputs.into_iter().filter(|output| header.says(output.kind()));
            let outputs: Vec<Said> = known.map(|output| header.in_stored_form(output)).collect();
            if let Some((recorded_text, replayed_text)) = departure(recorded, &outputs) {
                return self.record_departure((&recorded_text, &replayed_text));
            }
            self.report.verified += 1;
            return None;
        }
        let same_outputs = same(&turn.said, &outputs, &mut self.recorded, &mut self.replayed);
        if same_outputs && digest == turn.digest {
            self.report.verified += 1;
            return None;
        }
        let wrong = if same_outputs {
            Wrong::Digest { replayed: kinds(&self.out) }
        } else {
            let differ = |was: &Said, is: &Said| !same(from_ref(was), from_ref(is), &mut Vec::new(), &mut Vec::new());
            Wrong::from_outputs(&turn.said, &outputs, differ)
        };
        self.record_difference(axis, turn.now.mono, place, Some(short(&input)), wrong);
        None
    }

    /// Records a divergence from another build's rules. The core's later steps are no longer comparable.
    fn record_departure(&mut self, (recorded_text, replayed_text): (&str, &str)) -> Option<String> {
        self.report.departures += 1;
        self.core = Err(Lost::OtherRules);
        let build = self.foreign.as_ref().map_or("", |header| header.build.as_str());
        let part = C::PART;
        let turn = self.report.turns;
        Some(format!("{build} {recorded_text}, this build {replayed_text} ({part} core, step {turn})"))
    }

    /// Counts a difference, keeps the first one, and marks the core's state as unknown.
    fn record_difference(&mut self, axis: Axis, at: Mono, place: &Place, input: Option<String>, wrong: Wrong) {
        self.report.differences += 1;
        let difference = || Difference {
            part: C::PART,
            turn: self.report.turns,
            at_ms: axis.at_ms(at),
            file: place.path.to_path_buf(),
            at: place.at,
            input,
            wrong,
        };
        if self.report.first_difference.is_none() {
            self.report.first_difference = Some(difference());
        }
        self.core = Err(Lost::Difference);
    }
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

/// Whether two lists of outputs serialise to the same bytes. Under this comparison, `0.0` differs from `-0.0`, and NaN
/// equals itself.
fn same(recorded: &[Said], replayed: &[Said], was: &mut Vec<u8>, is: &mut Vec<u8>) -> bool {
    was.clear();
    is.clear();
    recorded.iter().all(|output| output.append_to(was).is_ok())
        && replayed.iter().all(|output| output.append_to(is).is_ok())
        && was == is
}

/// Runs core code, and returns the panic message if it panics.
fn guarded<T>(run: impl FnOnce() -> T) -> Result<T, String> {
    IN_STEP.set(true);
    let result = catch_unwind(AssertUnwindSafe(run));
    IN_STEP.set(false);
    result.map_err(|payload| {
        let text = payload.downcast_ref::<String>().map(String::as_str);
        let text = text.or_else(|| payload.downcast_ref::<&str>().copied()).unwrap_or("no panic message");
        text.chars().take(500).collect()
    })
}

impl Replayable for HealthCore {
    fn restored(snapshot: Snapshot) -> Option<Self> {
        let Snapshot::Health(snapshot) = snapshot else { return None };
        Some(Self::restore(*snapshot))
    }

    fn extract_input(input: Input) -> Option<Self::Input> {
        let Input::Health(input) = input else { return None };
        Some(input)
    }
}

impl Replayable for Policy {
    fn restored(snapshot: Snapshot) -> Option<Self> {
        let Snapshot::Policy(snapshot) = snapshot else { return None };
        Some(Self::restore(*snapshot))
    }

    fn extract_input(input: Input) -> Option<Self::Input> {
        let Input::Policy(input) = input else { return None };
        Some(input)
    }
}

impl Replayable for Ledger {
    fn restored(snapshot: Snapshot) -> Option<Self> {
        let Snapshot::Ledger(snapshot) = snapshot else { return None };
        Some(Self::restore(*snapshot))
    }

    fn extract_input(input: Input) -> Option<Self::Input> {
        let Input::Ledger(input) = input else { return None };
        Some(input)
    }
}

impl Replayable for MeshCore {
    fn restored(snapshot: Snapshot) -> Option<Self> {
        let Snapshot::Mesh(snapshot) = snapshot else { return None };
        Some(Self::restore(*snapshot))
    }

    fn extract_input(input: Input) -> Option<Self::Input> {
        let Input::Mesh(input) = input else { return None };
        Some(input)
    }
}
