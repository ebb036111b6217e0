//! Counts where each policy has put the requests of a replay, whether they come from a trace, a journal or a routing log.

use std::collections::BTreeMap;

use seam_sim::baselines::Policy;
use seam_types::model::{PathState, WorkloadName};
use serde::Serialize;

/// The maximum number of rows. Classes beyond this limit are counted only in the totals.
const MAX_ROWS: usize = 16_384;

/// The source of a choice: one row of the report.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum Chooser {
    /// The final recorded decision, made after the decode hosts had answered the lease requests.
    Recorded,
    /// Seam's first choice under the recorded rules.
    Seam,
    /// Seam's first choice under the changed rules.
    Changed,
    /// A baseline policy.
    #[serde(untagged)]
    Rival(Policy),
}

impl std::fmt::Display for Chooser {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.pad(match self {
            Self::Recorded => "as recorded",
            Self::Seam => "seam",
            Self::Changed => "seam, changed",
            Self::Rival(policy) => policy.as_str(),
        })
    }
}

/// Where a policy has put a request.
#[derive(Clone, Copy, Debug)]
pub(super) enum Place {
    Nowhere,
    /// On a path that had no recent measurements.
    NotMeasured,
    On(PathState),
}

/// Requests by the state of their path.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize)]
pub struct Places {
    /// Requests on a path that was measured and was not gray.
    pub healthy: u64,
    /// Those of `healthy` whose path had just been restored.
    #[serde(skip)]
    pub restored: u64,
    /// Requests on a gray path.
    pub degraded: u64,
    /// Those of `degraded` whose path was DEGRADED_USABLE.
    #[serde(skip)]
    pub usable: u64,
    pub not_measured: u64,
    pub no_path: u64,
}

impl Places {
    #[must_use]
    pub fn total(&self) -> u64 {
        self.healthy + self.degraded + self.not_measured + self.no_path
    }

    pub(super) fn never_degraded(&self) -> u64 {
        self.healthy - self.restored
    }
}

/// One policy's choices.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize)]
pub struct Tally {
    pub strict: Places,
    pub tolerant: Places,
}

impl Tally {
    pub(super) fn count(&mut self, is_strict: bool, place: Place) {
        let places = if is_strict { &mut self.strict } else { &mut self.tolerant };
        match place {
            Place::Nowhere => places.no_path += 1,
            Place::NotMeasured => places.not_measured += 1,
            Place::On(state) if state.is_degraded() => {
                places.degraded += 1;
                places.usable += u64::from(state == PathState::DegradedUsable);
            }
            Place::On(state) => {
                places.healthy += 1;
                places.restored += u64::from(state == PathState::Restored);
            }
        }
    }

    #[must_use]
    pub fn requests(&self) -> u64 {
        self.strict.total() + self.tolerant.total()
    }

    #[must_use]
    pub fn no_path(&self) -> u64 {
        self.strict.no_path + self.tolerant.no_path
    }
}

/// A row for each chooser, and one for each class and chooser.
#[derive(Debug, Default)]
pub(super) struct Rows<T> {
    pub(super) of_choosers: BTreeMap<Chooser, T>,
    pub(super) of_classes: BTreeMap<(WorkloadName, Chooser), T>,
    /// The choices that no row of a class had room for.
    pub(super) left_out: u64,
}

impl<T: Default> Rows<T> {
    /// Applies `count` to both rows of a choice.
    pub(super) fn count(&mut self, class: &WorkloadName, chooser: Chooser, count: impl Fn(&mut T)) {
        count(self.of_choosers.entry(chooser).or_default());
        let key = (class.clone(), chooser);
        if self.of_classes.len() < MAX_ROWS || self.of_classes.contains_key(&key) {
            count(self.of_classes.entry(key).or_default());
        } else {
            self.left_out += 1;
        }
    }
}
