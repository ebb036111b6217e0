//! Counts where each policy has put the requests of a replay, whether they come from a trace, a journal or a routing log.

use std::collections::BTreeMap;

use seam_findings::series::Histogram;
use seam_types::model::{PathState, WorkloadName};
use serde::Serialize;

use super::choice::{Candidate, Choice, Chooser, Outcome};

/// The maximum number of classes that have rows of their own. Further classes are counted only in the totals.
const MAX_CLASSES: usize = 4_096;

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
    fn count<P>(&mut self, pick: Option<&Candidate<'_, P>>) {
        match pick {
            None => self.no_path += 1,
            Some(pick) if !pick.is_measured => self.not_measured += 1,
            Some(pick) if pick.state.is_degraded() => {
                self.degraded += 1;
                self.usable += u64::from(pick.state == PathState::DegradedUsable);
            }
            Some(pick) => {
                self.healthy += 1;
                self.restored += u64::from(pick.state == PathState::Restored);
            }
        }
    }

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
    #[must_use]
    pub fn requests(&self) -> u64 {
        self.strict.total() + self.tolerant.total()
    }

    #[must_use]
    pub fn no_path(&self) -> u64 {
        self.strict.no_path + self.tolerant.no_path
    }
}

/// Everything that is counted for one policy. Each kind of input reports those counts that it can know.
#[derive(Debug, Default)]
pub(super) struct Counts {
    pub(super) tally: Tally,
    /// Picks that differ from Seam's first choice under the recorded rules.
    pub(super) differs: u64,
    /// Picks that were beyond a limit of the request's class.
    pub(super) over_limit: u64,
    pub(super) strict_protected: u64,
    pub(super) headroom_preserved: u64,
    /// The latency of each picked path's next probe. It is kept in microseconds, because the histogram begins at 0.1.
    probes_us: Histogram,
    pub(super) probes_lost: u64,
    pub(super) not_probed: u64,
}

impl Counts {
    fn count<P: PartialEq>(&mut self, choice: &Choice<'_, P>, pick: Option<&Candidate<'_, P>>) {
        let places = if choice.is_strict { &mut self.tally.strict } else { &mut self.tally.tolerant };
        places.count(pick);
        if let Some((_, own)) = choice.picks.iter().find(|(chooser, _)| *chooser == Chooser::Seam) {
            self.differs += u64::from(own.as_ref().map(|it| &it.path) != pick.map(|it| &it.path));
        }
        let Some(pick) = pick else { return };
        self.over_limit += u64::from(!pick.is_admitted);
        let mut admitted = choice.candidates.iter().filter(|it| it.is_admitted);
        if choice.is_strict && pick.is_healthy() {
            self.strict_protected += u64::from(admitted.any(|it| !it.is_healthy()));
        } else if !choice.is_strict && !pick.is_healthy() {
            self.headroom_preserved += u64::from(admitted.any(|it| it.is_healthy() && it.load.soft_saturated));
        }
        match pick.outcome {
            Outcome::Probed { latency_ms: Some(ms), .. } => self.probes_us.record(1e3 * ms),
            Outcome::Probed { latency_ms: None, .. } => self.probes_lost += 1,
            Outcome::Unknown | Outcome::Simulated { .. } => self.not_probed += 1,
        }
    }

    pub(super) fn probe_quantile_ms(&self, share: f64) -> Option<f64> {
        self.probes_us.quantile(share).map(|us| us / 1e3)
    }
}

/// The counts of each chooser, in total and by class.
#[derive(Debug, Default)]
pub(super) struct Tallies {
    pub(super) totals: BTreeMap<Chooser, Counts>,
    classes: BTreeMap<WorkloadName, BTreeMap<Chooser, Counts>>,
    /// The picks that are in no class's counts.
    pub(super) left_out: u64,
}

impl Tallies {
    pub(super) fn count<P: PartialEq>(&mut self, choice: &Choice<'_, P>) {
        let mut of_class = None;
        match choice.class {
            Some(class) if self.classes.len() < MAX_CLASSES || self.classes.contains_key(class) => {
                of_class = Some(self.classes.entry(class.clone()).or_default());
            }
            Some(_) => self.left_out += choice.picks.len() as u64,
            None => {}
        }
        for counts in of_class.into_iter().chain([&mut self.totals]) {
            for (chooser, pick) in &choice.picks {
                counts.entry(*chooser).or_default().count(choice, pick.as_ref());
            }
        }
    }

    /// Returns a row for each chooser, and a row for each class and chooser.
    pub(super) fn rows<T>(&self, row: fn(Option<WorkloadName>, Chooser, &Counts) -> T) -> (Vec<T>, Vec<T>) {
        let mut classes = Vec::new();
        for (class, all) in &self.classes {
            classes.extend(all.iter().map(|(chooser, counts)| row(Some(class.clone()), *chooser, counts)));
        }
        (self.totals.iter().map(|(chooser, counts)| row(None, *chooser, counts)).collect(), classes)
    }
}

/// A percentage, rounded to one decimal as when printed; `None` if `whole` is 0.
pub(super) fn percent(part: u64, whole: u64) -> Option<f64> {
    if whole == 0 {
        return None;
    }
    format!("{:.1}", 100.0 * part as f64 / whole as f64).parse().ok()
}
