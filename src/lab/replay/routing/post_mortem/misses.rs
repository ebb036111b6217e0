//! Counts a class's requests, and finds the periods in which it missed its targets.

use std::collections::{BTreeMap, BTreeSet};

use seam_findings::attainment::Tally;
use seam_router::{Judgement, MissCause, RequestRecord};
use seam_types::model::WorkloadName;
use serde::Serialize;

use super::{Incident, IncidentKind};

/// Misses are judged in intervals of this many milliseconds.
const INTERVAL_MS: u64 = 10_000;
/// Misses that are at least this many milliseconds apart belong to separate incidents.
const SAME_MISSES_MS: u64 = 60_000;
/// So do misses between which the class met its targets in this many intervals.
const RECOVERED_INTERVALS: u32 = 3;

/// The requests of one class in the whole range.
#[derive(Clone, Debug, Default, PartialEq, Serialize)]
pub struct ClassTotal {
    pub requests: u64,
    pub failed: u64,
    /// `None` if the class had no target.
    pub target_share: Option<f64>,
    pub judged: Tally,
    /// The longest time to a response among the requests that missed, in milliseconds, and that request's id.
    #[serde(skip)]
    pub slowest_miss: Option<(f64, String)>,
    #[serde(skip)]
    intervals: BTreeMap<u64, Tally>,
    /// The arrival of the first request that missed, for each interval that has one.
    #[serde(skip)]
    first_misses: BTreeMap<u64, u64>,
}

/// A run of intervals in which a class was below its target.
struct Period {
    start_ms: u64,
    end_ms: u64,
    cause: Option<MissCause>,
    /// One of its intervals has more misses than chance explains.
    has_clear_interval: bool,
}

impl ClassTotal {
    pub(super) fn add(&mut self, record: &RequestRecord, target_share: Option<f64>) {
        self.requests += 1;
        self.failed += u64::from(record.is_failed);
        self.target_share = target_share.or(self.target_share);
        let Some(judgement) = record.judgement else { return };
        self.count(record.ts, judgement);
        let ms = record.first_byte_ms.or(record.total_ms).unwrap_or(0.0);
        if judgement.cause.is_some() && self.slowest_miss.as_ref().is_none_or(|(most, _)| ms > *most) {
            self.slowest_miss = Some((ms, record.request_id.clone()));
        }
    }

    fn count(&mut self, arrived_ms: u64, judgement: Judgement) {
        let start = arrived_ms - arrived_ms % INTERVAL_MS;
        self.judged.count(judgement);
        self.intervals.entry(start).or_default().count(judgement);
        if judgement.cause.is_some() {
            let first_ms = self.first_misses.entry(start).or_insert(arrived_ms);
            *first_ms = arrived_ms.min(*first_ms);
        }
    }

    /// The periods in which the class clearly missed its targets.
    pub(super) fn incidents(&self, class: &WorkloadName) -> Vec<Incident> {
        let mut incidents = Vec::new();
        for period in self.periods() {
            let sum = self.sum(&period);
            if sum.is_clearly_below(self.target_share)
                && let Some(found) = sum.diagnosis(class, self.target_share.is_some(), "")
            {
                incidents.push(Incident {
                    kind: IncidentKind::Misses,
                    subject: class.to_string(),
                    from_ms: self.first_misses.get(&period.start_ms).copied().unwrap_or(period.start_ms),
                    to_ms: period.end_ms,
                    is_ongoing: false,
                    text: found.to_string(),
                    observers: BTreeSet::new(),
                });
            }
        }
        incidents
    }

    /// Joins the intervals that are below the target. A period ends when the class recovers, or when it clearly misses
    /// its targets for another reason. Stray misses are not joined to a later incident, which would then seem to have
    /// begun before its cause.
    fn periods(&self) -> Vec<Period> {
        let mut periods = Vec::<Period>::new();
        let mut good_intervals = 0;
        for (&start_ms, tally) in &self.intervals {
            if !tally.is_below(self.target_share) {
                good_intervals += 1;
                continue;
            }
            let is_clear = tally.is_clearly_below(self.target_share);
            let cause = if is_clear { main_cause(tally) } else { None };
            let end_ms = start_ms + INTERVAL_MS;
            if let Some(last) = periods.last_mut()
                && good_intervals < RECOVERED_INTERVALS
                && start_ms < last.end_ms + SAME_MISSES_MS
                && last.cause.zip(cause).is_none_or(|(old, new)| old == new)
                && !(is_clear && self.has_only_stray_misses(last))
            {
                last.end_ms = end_ms;
                last.cause = last.cause.or(cause);
                last.has_clear_interval |= is_clear;
            } else {
                periods.push(Period { start_ms, end_ms, cause, has_clear_interval: is_clear });
            }
            good_intervals = 0;
        }
        periods
    }

    fn has_only_stray_misses(&self, period: &Period) -> bool {
        !period.has_clear_interval && !self.sum(period).is_clearly_below(self.target_share)
    }

    fn sum(&self, period: &Period) -> Tally {
        let mut sum = Tally::default();
        for (_, tally) in self.intervals.range(period.start_ms..period.end_ms) {
            sum.add(tally);
        }
        sum
    }
}

/// The cause of at least three quarters of the misses. A mere majority would alternate in a mixed overload.
fn main_cause(tally: &Tally) -> Option<MissCause> {
    let (cause, count) = tally.commonest_cause()?;
    if 4 * count >= 3 * tally.missed() { Some(cause) } else { None }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn misses_are_separate_incidents_after_a_recovery_or_with_another_cause() {
        let mut class = ClassTotal { target_share: Some(0.99), ..ClassTotal::default() };
        for interval in 0..12 {
            let cause = match interval {
                0 | 1 => Some(MissCause::DecodeWait),
                2 | 3 | 7 => Some(MissCause::PrefillWait),
                _ => None,
            };
            for _ in 0..20 {
                class.count(interval * INTERVAL_MS, Judgement { cause, ..Judgement::default() });
            }
        }
        let incidents = class.incidents(&"chat".parse().unwrap());
        let found = Vec::from_iter(incidents.iter().map(|it| (it.from_ms, it.to_ms, it.text.contains("for decode"))));
        assert_eq!(found, [(0, 20_000, true), (20_000, 40_000, false), (70_000, 80_000, false)]);
    }

    #[test]
    fn an_incident_begins_with_its_first_miss_and_not_with_a_stray_one_before_it() {
        let mut class = ClassTotal { target_share: Some(0.99), ..ClassTotal::default() };
        for ms in (0..60_000).step_by(200) {
            let is_missed = ms == 5_000 || ms == 25_000 || ms >= 37_000;
            let cause = if is_missed { Some(MissCause::DecodeWait) } else { None };
            class.count(ms, Judgement { cause, ..Judgement::default() });
        }
        let [incident] = &class.incidents(&"chat".parse().unwrap())[..] else { panic!() };
        assert_eq!((incident.from_ms, incident.to_ms), (37_000, 60_000));
    }

    #[test]
    fn a_run_of_misses_is_one_incident_and_a_stray_miss_is_none() {
        let mut class = ClassTotal { target_share: Some(0.99), ..ClassTotal::default() };
        for interval in 0..60 {
            let misses = match interval {
                5 => 1,
                30 | 31 | 33 => 10,
                _ => 0,
            };
            for request in 0..50 {
                let cause = if request < misses { Some(MissCause::DecodeWait) } else { None };
                class.count(interval * INTERVAL_MS, Judgement { cause, ..Judgement::default() });
            }
        }
        let [incident] = &class.incidents(&"chat".parse().unwrap())[..] else { panic!() };
        assert_eq!((incident.from_ms, incident.to_ms), (300_000, 340_000));
        let start = "chat missed its targets in 30 of 200 requests (the cause was a wait for decode in 30): add ";
        assert!(incident.text.starts_with(start), "{}", incident.text);
    }
}
