//! The traffic that is expected for each model, judged by what has recently arrived at any gateway. A prompt yields
//! only to requests that are expected, so a fleet without urgent traffic is never held back.

use std::cmp::Reverse;
use std::collections::{BTreeMap, VecDeque};

use seam_types::core::Mono;
use seam_types::model::NodeName;
use serde::{Deserialize, Serialize};

use crate::engines::{StreamPace, lower_median};
use crate::request::{Class, Targets, is_strict};

/// A class is expected for this many milliseconds after its last request, or for the longer time if it has a target.
const EXPECTED_MS: u64 = 60_000;
const EXPECTED_WITH_TARGET_MS: u64 = 600_000;
/// The number of recent requests from which a class's usual first token is taken.
const SAMPLES: usize = 32;
/// A class without a target is protected as if its target were this multiple of its usual first token, but at least
/// `MIN_MEASURE_US`. A shorter wait goes unnoticed.
const USUAL_FACTOR: f64 = 4.0;
const MIN_MEASURE_US: u64 = 200_000;
/// The time constant of the moving average of a class's load, in microseconds.
const LOAD_WINDOW_US: f64 = 30e6;

/// One class's traffic for one model, as gateways tell each other.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct Expectation {
    /// The key of the base model.
    pool: u64,
    urgency: u8,
    targets: Targets,
    /// The time within which its first tokens are due, in microseconds: its target, or one from its usual first token.
    measure_us: u64,
    /// The time that its prompts take, in percent of one endpoint's time.
    load_percent: u32,
}

impl Expectation {
    /// Whether these requests are due before one of `class` whose prompt takes `compute_us`.
    fn precedes(&self, class: &Class, compute_us: u64) -> bool {
        if self.urgency != class.urgency {
            return self.urgency > class.urgency;
        }
        let has_tighter_target = match (self.targets.ttft_us, class.own_targets().ttft_us) {
            (Some(theirs), Some(own)) => theirs < own,
            (Some(_), None) => true,
            (None, _) => false,
        };
        has_tighter_target || compute_us > self.measure_us
    }
}

/// The expected requests that are due before a given one, taken together.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Rivals {
    /// The shortest time within which their first tokens are due, in microseconds.
    pub(crate) measure_us: u64,
    pub(crate) are_more_urgent: bool,
    /// The operator has set a target for their first tokens.
    pub(crate) have_target: bool,
    /// See [`Expectation::load_percent`].
    pub(crate) load_percent: u32,
}

/// The strict classes' traffic for one model.
pub(super) struct StrictTraffic {
    /// Less urgent classes have traffic too.
    pub(super) has_tolerant: bool,
    /// The tightest target for their first tokens, in microseconds.
    pub(super) target_us: Option<f64>,
    /// The times that the recent first tokens of that class would have taken on an idle endpoint, in microseconds.
    pub(super) first_tokens_us: Vec<f64>,
    pub(super) tpot_ms: Option<f64>,
}

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
struct Arrivals {
    expectation: Expectation,
    last_at: Mono,
    /// The times that the first tokens of recent requests would have taken on an idle endpoint, in microseconds.
    first_tokens_us: VecDeque<u64>,
    /// The time of the class's prompts as of the last refresh, in microseconds. It decays exponentially.
    busy_us: f64,
}

impl Arrivals {
    fn refresh(&mut self) {
        let usual_us = lower_median(self.first_tokens_us.iter().map(|us| *us as f64).collect()).unwrap_or(0.0);
        let derived_us = MIN_MEASURE_US.max((USUAL_FACTOR * usual_us) as u64);
        self.expectation.measure_us = self.expectation.targets.ttft_us.unwrap_or(derived_us);
        self.expectation.load_percent = (100.0 * self.busy_us / LOAD_WINDOW_US) as u32;
    }
}

/// Its size is bounded by the numbers of models, configured classes and gateways.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(crate) struct ExpectedTraffic {
    own: Vec<Arrivals>,
    of_peers: BTreeMap<NodeName, Vec<Expectation>>,
    refreshed_at: Mono,
}

impl ExpectedTraffic {
    /// Records a request. On an idle endpoint, its first token would take `compute_us` and `overhead_us`.
    pub(crate) fn record(&mut self, now: Mono, pool: u64, class: &Class, compute_us: u64, overhead_us: u64) {
        // Nobody has to yield to a request that misses its target anyway.
        if class.targets.ttft_us.is_some_and(|target_us| compute_us > target_us) {
            return;
        }
        let key = (pool, class.urgency, class.targets);
        let known =
            self.own.iter().position(|it| (it.expectation.pool, it.expectation.urgency, it.expectation.targets) == key);
        if known.is_none() {
            let expectation =
                Expectation { pool, urgency: class.urgency, targets: class.targets, ..Expectation::default() };
            self.own.push(Arrivals { expectation, ..Arrivals::default() });
        }
        let at = known.unwrap_or(self.own.len() - 1);
        let Some(arrivals) = self.own.get_mut(at) else { return };
        arrivals.last_at = now;
        arrivals.busy_us += compute_us as f64;
        arrivals.first_tokens_us.truncate(SAMPLES - 1);
        arrivals.first_tokens_us.push_front(compute_us + overhead_us);
        if known.is_none() {
            arrivals.refresh();
        }
    }

    /// Forgets the classes that have fallen silent, and updates the figures of the others.
    pub(crate) fn refresh(&mut self, now: Mono) {
        let elapsed_us = now.ms_since(self.refreshed_at) as f64 * 1e3;
        self.refreshed_at = now;
        self.own.retain(|it| {
            let kept_ms = if it.expectation.targets.is_none() { EXPECTED_MS } else { EXPECTED_WITH_TARGET_MS };
            now.ms_since(it.last_at) < kept_ms
        });
        for arrivals in &mut self.own {
            arrivals.busy_us *= LOAD_WINDOW_US / (LOAD_WINDOW_US + elapsed_us);
            arrivals.refresh();
        }
    }

    /// What this gateway tells the others.
    pub(crate) fn shared(&self) -> Vec<Expectation> {
        self.own.iter().map(|it| it.expectation).collect()
    }

    pub(crate) fn set_of_peer(&mut self, gateway: &NodeName, expectations: &[Expectation]) {
        if expectations.is_empty() {
            self.of_peers.remove(gateway);
        } else {
            self.of_peers.insert(gateway.clone(), expectations.to_vec());
        }
    }

    fn of_pool(&self, pool: u64) -> impl Iterator<Item = &Expectation> {
        let own = self.own.iter().map(|it| &it.expectation);
        own.chain(self.of_peers.values().flatten()).filter(move |it| it.pool == pool)
    }

    /// The requests to which a prompt of `class` yields; `None` if it goes first. A prompt that `is_late` also yields to
    /// its own class.
    pub(crate) fn rivals(&self, pool: u64, class: &Class, compute_us: u64, is_late: bool) -> Option<Rivals> {
        let mut rivals = None;
        for expected in self.of_pool(pool) {
            if expected.precedes(class, compute_us) || is_late && expected.urgency == class.urgency {
                let none = Rivals { measure_us: u64::MAX, are_more_urgent: false, have_target: false, load_percent: 0 };
                let all = rivals.get_or_insert(none);
                all.measure_us = all.measure_us.min(expected.measure_us);
                all.are_more_urgent |= expected.urgency > class.urgency;
                all.have_target |= expected.targets.ttft_us.is_some();
                all.load_percent = all.load_percent.saturating_add(expected.load_percent);
            }
        }
        rivals
    }

    /// Returns `None` unless this gateway has had enough requests of the tightest strict class to know their sizes.
    /// Among a few, one long prompt would pass for a large part of the traffic.
    pub(super) fn strict_traffic(&self, pool: u64) -> Option<StrictTraffic> {
        let own = self.own.iter().filter(|it| it.expectation.pool == pool && is_strict(it.expectation.urgency));
        let tightest = own.min_by_key(|it| {
            let target_us = it.expectation.targets.ttft_us.unwrap_or(u64::MAX);
            (target_us, Reverse(it.first_tokens_us.len()))
        })?;
        if tightest.first_tokens_us.len() < SAMPLES / 2 {
            return None;
        }
        Some(StrictTraffic {
            has_tolerant: self.of_pool(pool).any(|it| !is_strict(it.urgency)),
            target_us: tightest.expectation.targets.ttft_us.map(|us| us as f64),
            first_tokens_us: tightest.first_tokens_us.iter().map(|us| *us as f64).collect(),
            tpot_ms: self.stream_pace(pool).and_then(|it| it.tpot_us).map(|us| us as f64 / 1e3),
        })
    }

    /// The streams whose pace is protected: those of the classes with a target for it, or else of the most urgent class.
    pub(crate) fn stream_pace(&self, pool: u64) -> Option<StreamPace> {
        let with_target = || self.of_pool(pool).filter(|it| it.targets.tpot_us.is_some());
        let tpot_us = with_target().filter_map(|it| it.targets.tpot_us).min();
        let urgency = match tpot_us {
            Some(_) => with_target().map(|it| it.urgency).min(),
            None => self.of_pool(pool).map(|it| it.urgency).max(),
        };
        Some(StreamPace { urgency: urgency?, tpot_us })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_few_requests_give_no_estimate_of_the_strict_traffic() {
        let mut expected = ExpectedTraffic::default();
        for _ in 0..16 {
            assert!(expected.strict_traffic(1).is_none());
            expected.record(Mono(0), 1, &Class::FIRST, 40_000, 0);
        }
        assert_eq!(expected.strict_traffic(1).unwrap().first_tokens_us, [40e3; 16]);
    }

    #[test]
    fn a_looser_class_does_not_stand_in_for_the_tightest() {
        let tight = Class { targets: Targets { ttft_us: Some(100_000), tpot_us: None }, ..Class::FIRST };
        let mut expected = ExpectedTraffic::default();
        for _ in 0..16 {
            expected.record(Mono(0), 1, &Class::FIRST, 40_000, 0);
        }
        for _ in 0..15 {
            expected.record(Mono(0), 1, &tight, 40_000, 0);
            assert!(expected.strict_traffic(1).is_none());
        }
        expected.record(Mono(0), 1, &tight, 40_000, 0);
        assert_eq!(expected.strict_traffic(1).unwrap().target_us, Some(100e3));
    }
}
