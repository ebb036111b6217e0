//! The results of verifying journals, by incarnation and core.

use std::collections::BTreeMap;
use std::path::PathBuf;

use seam_journal::Part;
use seam_types::model::coded;
use serde::{Deserialize, Serialize};

use super::difference::Difference;
use super::note::Overview;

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

/// The verification result for one core.
#[derive(Clone, Debug, Serialize)]
pub struct CoreReport {
    /// The core.
    pub part: Part,
    /// The number of steps.
    pub turns: u64,
    /// The number of steps whose replay matched the recording. If another build wrote a step, only its recorded outputs
    /// are compared, and only in the fields that both builds know.
    pub verified: u64,
    /// The number of steps that another build recorded and that this build's rules decide differently. After such a
    /// step, the core's replay resumes from its next snapshot.
    pub departures: u64,
    /// Steps that cannot be verified, by reason.
    pub not_verifiable: BTreeMap<Lost, u64>,
    /// Snapshots that matched the running core.
    pub snapshots_compared: u64,
    /// Steps and snapshots that differed from the recording. The core then resumes from its next snapshot.
    pub differences: u64,
    /// The first difference.
    pub first_difference: Option<Difference>,
}

/// The verification result for one incarnation.
#[derive(Clone, Debug, Serialize)]
pub struct LifeReport {
    /// A summary of the journal's content.
    #[serde(flatten)]
    pub overview: Overview,
    /// Its cores: health, policy, ledger, mesh.
    pub cores: Vec<CoreReport>,
    /// The BLAKE3 hash of all replayed outputs in order, in hexadecimal.
    pub hash: String,
}

/// The verification result for a history.
#[derive(Clone, Debug, Serialize)]
pub struct Report {
    /// The incarnations, ordered by node and generation.
    pub lives: Vec<LifeReport>,
    /// Files that cannot be assigned to an incarnation.
    pub strays: Vec<StrayReport>,
    /// The BLAKE3 hash of all incarnations' hashes, in hexadecimal. Any two runs or builds that produce the same
    /// outputs get the same hash.
    pub hash: String,
}

/// A file that is too damaged to be assigned to an incarnation.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct StrayReport {
    /// The file's path.
    pub file: PathBuf,
    /// The error message.
    pub error: String,
}

impl CoreReport {
    pub(super) fn new(part: Part) -> Self {
        Self {
            part,
            turns: 0,
            verified: 0,
            departures: 0,
            not_verifiable: BTreeMap::new(),
            snapshots_compared: 0,
            differences: 0,
            first_difference: None,
        }
    }

    /// The number of steps that cannot be verified.
    #[must_use]
    pub fn unverifiable(&self) -> u64 {
        self.not_verifiable.values().sum()
    }
}

impl LifeReport {
    /// The number of steps and snapshots that differed, over all cores.
    #[must_use]
    pub fn differences(&self) -> u64 {
        self.cores.iter().map(|core| core.differences).sum()
    }
}

impl Report {
    fn cores(&self) -> impl Iterator<Item = &CoreReport> {
        self.lives.iter().flat_map(|life| &life.cores)
    }

    /// The number of steps and snapshots that differed.
    #[must_use]
    pub fn differences(&self) -> u64 {
        self.lives.iter().map(LifeReport::differences).sum()
    }

    /// The number of steps that replayed as recorded.
    #[must_use]
    pub fn verified(&self) -> u64 {
        self.cores().map(|core| core.verified).sum()
    }

    /// The number of steps that cannot be verified.
    #[must_use]
    pub fn unverifiable(&self) -> u64 {
        self.cores().map(CoreReport::unverifiable).sum()
    }

    /// Whether recorded data is damaged or missing. A truncated last entry does not count as damage. A missing snapshot
    /// does, because every segment must have a snapshot of each core.
    #[must_use]
    pub fn is_damaged(&self) -> bool {
        let no_snapshot = |core: &CoreReport| core.not_verifiable.contains_key(&Lost::NoSnapshot);
        let damaged = |life: &LifeReport| life.overview.is_damaged() || life.cores.iter().any(no_snapshot);
        !self.strays.is_empty() || self.lives.iter().any(damaged)
    }

    /// The number of steps that other builds recorded and that this build's rules decide differently.
    #[must_use]
    pub fn departures(&self) -> u64 {
        self.cores().map(|core| core.departures).sum()
    }

    /// Whether this build wrote every segment.
    #[must_use]
    pub fn is_of_this_build(&self) -> bool {
        self.lives.iter().flat_map(|life| &life.overview.tally.builds).all(|build| build == seam_journal::BUILD)
    }

    /// Segments of a format that this version does not read.
    #[must_use]
    pub fn other_formats(&self) -> u64 {
        self.lives.iter().map(|life| life.overview.tally.other_formats).sum()
    }

    /// Whether everything replayed as recorded, with nothing missing or damaged.
    #[must_use]
    pub fn is_identical(&self) -> bool {
        self.differences() == 0 && self.departures() == 0 && self.other_formats() == 0 && !self.is_damaged()
    }
}
