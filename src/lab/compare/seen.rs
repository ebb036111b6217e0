//! Scores the agents' fault detection against the schedule's ground truth.

use std::collections::{BTreeMap, BTreeSet};

use super::faults::{Trouble, Way};
use super::measure::Measure;
use super::script::Script;
use super::stats::per_cent;
use crate::base::model::{PathId, PathState};
use crate::cores::policy::record::DecisionRecord;
use crate::lab::sim::Audit;

/// An operation that began during a fault may finish, and count against its path, this long after the fault.
const GRACE_MS: f64 = 10_000.0;

#[derive(Default)]
pub(super) struct Seen {
    ways: BTreeMap<PathId, Way>,
    /// The time of the first decision that recognised a slow engine.
    slow_ms: Option<f64>,
    /// The first attempt that failed during a fault on its path.
    broke: Option<(f64, PathId)>,
    /// Candidates with a blame, and those with the correct one. Any blame on a healthy path is wrong.
    blamed: (usize, usize),
}

impl Seen {
    pub(super) fn new(paths: &BTreeMap<Way, PathId>) -> Self {
        Self { ways: paths.iter().map(|(way, path)| (path.clone(), *way)).collect(), ..Self::default() }
    }

    /// Scores a decision, and returns the path that it chose.
    pub(super) fn decided(&mut self, script: &Script<'_>, now_ms: f64, record: &DecisionRecord) -> Option<Way> {
        let slow_from = script.case.plan.policy.thresholds.token_time_degraded;
        for candidate in &record.candidates {
            let is_slow = candidate.capacity.token_time_ratio.is_some_and(|ratio| ratio >= slow_from);
            let path = candidate.target.path.as_ref().filter(|_| is_slow || candidate.blame.is_some());
            let Some(path) = path.filter(|_| script.schedule.fault.contains(&now_ms)) else { continue };
            let trouble = self.trouble(script, path, now_ms, GRACE_MS).map(|(_, trouble)| trouble);
            if is_slow && matches!(trouble, Some(Trouble::SlowEngine(..))) {
                self.slow_ms.get_or_insert(now_ms);
            }
            if candidate.blame.is_some() {
                self.blamed =
                    (self.blamed.0 + 1, self.blamed.1 + usize::from(candidate.blame == trouble.map(Trouble::blame)));
            }
        }
        self.ways.get(record.chosen.as_ref()?.path.as_ref()?).copied()
    }

    pub(super) fn broke(&mut self, script: &Script<'_>, now_ms: f64, path: &PathId) {
        if self.broke.is_none() && self.trouble(script, path, now_ms, 0.0).is_some() {
            self.broke = Some((now_ms, path.clone()));
        }
    }

    pub(super) fn measures(&self, script: &Script<'_>, audit: &Audit) -> [(Measure, Option<f64>); 6] {
        let (mut first_ms, mut escalated, mut flaps, mut wrong) = (self.slow_ms, BTreeSet::new(), 0, 0);
        for (at_ms, path, ..) in audit.transitions.iter().filter(|(_, _, from, ..)| *from == PathState::Healthy) {
            match self.trouble(script, path, *at_ms as f64, GRACE_MS) {
                None | Some((_, Trouble::SlowEngine(..))) => wrong += 1,
                Some((number, _)) => {
                    first_ms = Some(first_ms.unwrap_or(f64::MAX).min(*at_ms as f64));
                    flaps += u32::from(!escalated.insert((number, path)));
                }
            }
        }
        let harms = |trouble: &Trouble| self.ways.values().any(|way| trouble.touches(*way));
        let begin_ms = script.schedule.troubles.iter().find(|(_, trouble)| harms(trouble)).map(|(when, _)| when.start);
        [
            (Measure::DetectedPct, begin_ms.and_then(|_| per_cent(first_ms.iter().len(), 1))),
            (Measure::DetectionMs, first_ms.zip(begin_ms).map(|(first_ms, begin_ms)| first_ms - begin_ms)),
            (Measure::AfterFailureMs, self.after_failure_ms(audit)),
            (Measure::FalseExclusions, Some(f64::from(wrong))),
            (Measure::RightBlamePct, per_cent(self.blamed.1, self.blamed.0)),
            (Measure::Flaps, Some(f64::from(flaps))),
        ]
    }

    /// The time from the first failed attempt until its path left HEALTHY.
    fn after_failure_ms(&self, audit: &Audit) -> Option<f64> {
        let (broke_ms, path) = self.broke.as_ref()?;
        let changes =
            || audit.transitions.iter().filter(|change| change.1 == *path).map(|change| (change.0 as f64, change.3));
        match changes().rfind(|(at_ms, _)| at_ms <= broke_ms) {
            Some((_, state)) if state != PathState::Healthy => Some(0.0),
            _ => changes().find(|(at_ms, _)| at_ms > broke_ms).map(|(at_ms, _)| at_ms - broke_ms),
        }
    }

    fn trouble(&self, script: &Script<'_>, path: &PathId, at_ms: f64, grace_ms: f64) -> Option<(usize, Trouble)> {
        script.schedule.on(*self.ways.get(path)?, at_ms, grace_ms)
    }
}
