//! Spaces the polls of an engine so that they take a fixed share of its CPU time.
//!
//! Engines render their metrics in the process that streams tokens, which takes from milliseconds to a quarter of a
//! second. That cost shows as the time by which the quickest recent poll exceeds the quickest health check: the quickest
//! did not wait for other work, and the difference leaves out the network.

use std::collections::VecDeque;
use std::time::Duration;

use tokio::time::Instant;

use super::POLL_INTERVAL;

/// The share of a CPU that the polls of one rank may take, and what each further rank adds.
const FIRST_SHARE: f64 = 0.01;
const FURTHER_SHARE: f64 = 0.009;
/// The router forgets a report after five seconds.
const MAX_INTERVAL: Duration = Duration::from_millis(4_500);
const MAX_SAMPLES: usize = 16;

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
}

impl Default for Pace {
    fn default() -> Self {
        Self { polls: Durations::default(), checks: Durations::default(), due_at: Instant::now() }
    }
}

impl Pace {
    /// The time of the next poll.
    pub(super) fn due_at(&self) -> Instant {
        self.due_at
    }

    /// Records a poll for which the engine rendered the metrics of this many ranks. Nothing is known to be costly about
    /// one with none.
    pub(super) fn record_poll(&mut self, began: Instant, ended: Instant, ranks: usize) {
        let Some(further) = ranks.checked_sub(1) else { return self.due_at = began + POLL_INTERVAL };
        self.polls.add(ended - began);
        // The first polls also open connections, and have the engine import its modules.
        let is_settled = self.polls.0.len() >= MAX_SAMPLES / 4;
        let cost = self.polls.shortest().saturating_sub(self.checks.shortest()) * u32::from(is_settled);
        let interval = cost.div_f64(FIRST_SHARE + FURTHER_SHARE * further as f64);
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
    fn distance_waiting_and_a_cold_start_are_no_cost() {
        assert_eq!(interval(&[83; 4], 80, 1), 500);
        assert_eq!(interval(&[900, 3, 700, 400], 1, 1), 500);
        assert_eq!(interval(&[900], 1, 1), 500);
        assert_eq!(interval(&[1_400; 4], 1, 0), 500, "polls that fail");
    }
}
