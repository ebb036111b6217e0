//! Scores the agents' fault detection against the schedule's ground truth.

use std::collections::{BTreeMap, BTreeSet};

use seam_cores::policy::record::DecisionRecord;
use seam_sim::Audit;
use seam_types::model::{PathId, PathState};

use super::faults::{Injection, Route};
use super::measure::Measure;
use super::script::Script;
use super::stats::percent;

/// For this long after a fault ends, its path still counts as faulty, because operations that began during the fault
/// may still be finishing.
const GRACE_MS: f64 = 10_000.0;

#[derive(Default)]
pub(super) struct Detection {
    routes: BTreeMap<PathId, Route>,
    /// The time of the first decision that recognised a slow engine.
    slow_ms: Option<f64>,
    /// The time and path of the first attempt that failed while its path had a fault.
    first_failure: Option<(f64, PathId)>,
    /// How many times a decision blamed a part of a candidate's path, and how many of those attributions were correct.
    /// Blaming any part of a healthy path counts as wrong.
    blamed: (usize, usize),
}

impl Detection {
    pub(super) fn new(paths: &BTreeMap<Route, PathId>) -> Self {
        Self { routes: paths.iter().map(|(route, path)| (path.clone(), *route)).collect(), ..Self::default() }
    }

    /// Scores a decision, and returns the path that it chose.
    pub(super) fn score_decision(
        &mut self,
        script: &Script<'_>,
        now_ms: f64,
        record: &DecisionRecord,
    ) -> Option<Route> {
        let slow_from = script.case.plan.policy.thresholds.token_time_degraded;
        for candidate in &record.candidates {
            let is_slow = candidate.capacity.token_time_ratio.is_some_and(|ratio| ratio >= slow_from);
            let is_accused = is_slow || candidate.blame.is_some();
            if !is_accused || !script.schedule.fault.contains(&now_ms) {
                continue;
            }
            let Some(path) = candidate.target.path.as_ref() else { continue };
            let injection = self.injection_on(script, path, now_ms, GRACE_MS).map(|(_, injection)| injection);
            if is_slow && matches!(injection, Some(Injection::SlowEngine(..))) {
                self.slow_ms.get_or_insert(now_ms);
            }
            if candidate.blame.is_some() {
                self.blamed = (
                    self.blamed.0 + 1,
                    self.blamed.1 + usize::from(candidate.blame == injection.map(Injection::blame)),
                );
            }
        }
        self.routes.get(record.chosen.as_ref()?.path.as_ref()?).copied()
    }

    pub(super) fn record_failure(&mut self, script: &Script<'_>, now_ms: f64, path: &PathId) {
        if self.first_failure.is_none() && self.injection_on(script, path, now_ms, 0.0).is_some() {
            self.first_failure = Some((now_ms, path.clone()));
        }
    }

    pub(super) fn measures(&self, script: &Script<'_>, audit: &Audit) -> [(Measure, Option<f64>); 6] {
        let mut first_ms = self.slow_ms;
        let mut escalated = BTreeSet::new();
        let mut flaps = 0;
        let mut wrong = 0;
        for (at_ms, path, ..) in audit.transitions.iter().filter(|(_, _, from, ..)| *from == PathState::Healthy) {
            match self.injection_on(script, path, *at_ms as f64, GRACE_MS) {
                None | Some((_, Injection::SlowEngine(..))) => wrong += 1,
                Some((number, _)) => {
                    first_ms = Some(first_ms.unwrap_or(f64::MAX).min(*at_ms as f64));
                    flaps += u32::from(!escalated.insert((number, path)));
                }
            }
        }
        let affects_a_path = |injection: &Injection| self.routes.values().any(|route| injection.touches(*route));
        let begin_ms = script
            .schedule
            .injections
            .iter()
            .find(|(_, injection)| affects_a_path(injection))
            .map(|(when, _)| when.start);
        [
            (Measure::DetectedPct, begin_ms.and_then(|_| percent(first_ms.iter().len(), 1))),
            (Measure::DetectionMs, first_ms.zip(begin_ms).map(|(first_ms, begin_ms)| first_ms - begin_ms)),
            (Measure::AfterFailureMs, self.after_failure_ms(audit)),
            (Measure::FalseExclusions, Some(f64::from(wrong))),
            (Measure::RightBlamePct, percent(self.blamed.1, self.blamed.0)),
            (Measure::Flaps, Some(f64::from(flaps))),
        ]
    }

    /// The time from the first failed attempt until its path left HEALTHY.
    fn after_failure_ms(&self, audit: &Audit) -> Option<f64> {
        let (failed_ms, path) = self.first_failure.as_ref()?;
        let changes =
            || audit.transitions.iter().filter(|change| change.1 == *path).map(|change| (change.0 as f64, change.3));
        match changes().rfind(|(at_ms, _)| at_ms <= failed_ms) {
            Some((_, state)) if state != PathState::Healthy => Some(0.0),
            _ => changes().find(|(at_ms, _)| at_ms > failed_ms).map(|(at_ms, _)| at_ms - failed_ms),
        }
    }

    fn injection_on(
        &self,
        script: &Script<'_>,
        path: &PathId,
        at_ms: f64,
        grace_ms: f64,
    ) -> Option<(usize, Injection)> {
        script.schedule.active_on(*self.routes.get(path)?, at_ms, grace_ms)
    }
}
