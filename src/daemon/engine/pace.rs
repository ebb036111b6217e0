//! Spaces the polls of an engine so that they take a fixed share of its CPU time.
//!
//! Engines render their metrics in the process that streams tokens, which takes from milliseconds to a quarter of a
//! second. This cost is estimated as the duration of the fastest recent poll minus that of the fastest health check.
//! Using the fastest samples excludes time spent waiting for other work, and the subtraction excludes the network.
//!
//! When KV fetches begin to fail, the polls get a larger share for a while. Gateways need several polls to find the
//! faulty sender, and they cannot ask an agent or another gateway to poll more often.

use std::collections::VecDeque;
use std::time::Duration;

use tokio::time::Instant;

use super::limits::POLL_INTERVAL;

/// The share of a CPU that polls may use on an engine with one rank. Each further rank adds `FURTHER_SHARE`.
const FIRST_SHARE: f64 = 0.01;
const FURTHER_SHARE: f64 = 0.009;
/// The longest interval between polls. It must stay below five seconds, after which the router forgets a report.
const MAX_INTERVAL: Duration = Duration::from_millis(4_500);
const MAX_SAMPLES: usize = 16;
/// After a KV fetch fails, polls may use this multiple of their normal CPU share until `URGENT_FOR` has passed.
const URGENCY: f64 = 8.0;
const URGENT_FOR: Duration = Duration::from_secs(15);
/// A failed KV fetch speeds up polling only if no other fetch has failed for this long. Test transfers on a path with a
/// known fault keep failing, and would otherwise keep polling fast all the time.
const NEW_FAILURE_AFTER: Duration = Duration::from_secs(30);

/// The newest durations of one kind of request.
#[derive(Default)]
struct Durations(VecDeque<Duration>);

impl Durations {
    fn add(&mut self, took: Duration) {
        self.0.push_front(took);
        self.0.truncate(MAX_SAMPLES);
    }

    fn shortest(&self) -> Duration {
        self.0.iter().min().copied().unwrap_or_default()
    }
}

pub(super) struct Pace {
    polls: Durations,
    checks: Durations,
    due_at: Instant,
    /// The engine's count of failed fetches at the last poll, and the last time that it rose.
    failed_fetches: Option<u64>,
    failed_at: Option<Instant>,
    urgent_until: Option<Instant>,
}

impl Default for Pace {
    fn default() -> Self {
        Self {
            polls: Durations::default(),
            checks: Durations::default(),
            due_at: Instant::now(),
            failed_fetches: None,
            failed_at: None,
            urgent_until: None,
        }
    }
}

impl Pace {
    /// The time of the next poll.
    pub(super) fn due_at(&self) -> Instant {
        self.due_at
    }

    /// Records the engine's count of failed fetches. Call it before [`record_poll`](Self::record_poll).
    pub(super) fn record_failed_fetches(&mut self, now: Instant, count: u64) {
        let has_risen = self.failed_fetches.replace(count).is_some_and(|before| count > before);
        if !has_risen {
            return;
        }
        if self.failed_at.replace(now).is_none_or(|before| now - before >= NEW_FAILURE_AFTER) {
            self.urgent_until = Some(now + URGENT_FOR);
        }
    }

    /// Records a poll that returned the metrics of `ranks` ranks, and schedules the next poll. If `ranks` is 0, the
    /// poll's cost is unknown, so the next poll follows after `POLL_INTERVAL`.
    pub(super) fn record_poll(&mut self, began: Instant, ended: Instant, ranks: usize) {
        let Some(further) = ranks.checked_sub(1) else { return self.due_at = began + POLL_INTERVAL };
        self.polls.add(ended - began);
        // Ignore the cost until there are several samples. The first polls are slow, because they also open connections
        // and make the engine import modules.
        let is_settled = self.polls.0.len() >= MAX_SAMPLES / 4;
        let cost = self.polls.shortest().saturating_sub(self.checks.shortest()) * u32::from(is_settled);
        let urgency = if self.urgent_until.is_some_and(|until| began < until) { URGENCY } else { 1.0 };
        let interval = cost.div_f64(urgency * (FIRST_SHARE + FURTHER_SHARE * further as f64));
        self.due_at = began + interval.clamp(POLL_INTERVAL, MAX_INTERVAL);
    }

    pub(super) fn record_check(&mut self, took: Duration) {
        self.checks.add(took);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The interval after polls and a health check of these durations, all in milliseconds.
    fn interval(polls: &[u64], check: u64, ranks: usize) -> u128 {
        let mut pace = Pace::default();
        let began = Instant::now();
        pace.record_check(Duration::from_millis(check));
        polls.iter().for_each(|ms| pace.record_poll(began, began + Duration::from_millis(*ms), ranks));
        (pace.due_at() - began + Duration::from_micros(500)).as_millis()
    }

    #[test]
    fn a_costly_engine_is_polled_less_often() {
        assert_eq!(interval(&[3; 4], 1, 1), 500);
        assert_eq!(interval(&[11; 4], 1, 1), 1_000);
        assert_eq!(interval(&[220; 4], 1, 8), 3_000);
        assert_eq!(interval(&[1_000; 4], 1, 1), 4_500);
    }

    #[test]
    fn new_failures_of_fetches_hasten_the_polls_but_lasting_ones_do_not() {
        let mut pace = Pace::default();
        let start = Instant::now();
        let mut interval_ms = |second: u64, failed_fetches: u64| {
            let began = start + Duration::from_secs(second);
            pace.record_failed_fetches(began, failed_fetches);
            pace.record_poll(began, began + Duration::from_millis(40), 1);
            (pace.due_at() - began + Duration::from_micros(500)).as_millis()
        };
        for second in 0..4 {
            interval_ms(second, 7);
        }
        assert_eq!(interval_ms(4, 7), 4_000, "failures before the first poll are no news");
        assert_eq!([interval_ms(10, 8), interval_ms(24, 20)], [500, 500]);
        assert_eq!([interval_ms(25, 21), interval_ms(50, 22)], [4_000, 4_000]);
        assert_eq!(interval_ms(60, 0), 4_000, "the engine has restarted");
        assert_eq!(interval_ms(80, 1), 500);
    }

    #[test]
    fn distance_waiting_and_a_cold_start_are_no_cost() {
        assert_eq!(interval(&[83; 4], 80, 1), 500);
        assert_eq!(interval(&[900, 3, 700, 400], 1, 1), 500);
        assert_eq!(interval(&[900], 1, 1), 500);
        assert_eq!(interval(&[1_400; 4], 1, 0), 500, "polls that fail");
    }
}
