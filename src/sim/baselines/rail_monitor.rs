//! Round robin with a per-rail circuit breaker and exponential backoff.
//!
//! Follows Mooncake's transfer engine (TENT, `RailMonitor`, 2025): 3 errors within 10 s pause a rail for 30 s, and each
//! further pause doubles, up to 300 s. This is what a transport does on its own: it sees errors, but neither slowness
//! nor load.
//!
//! Where Mooncake's versions differ, this one behaves as follows. A success at or after the end of a pause resets the
//! backoff to 30 s. Successes and errors during a pause are ignored. A success between errors does not clear them, so a
//! rail that loses every third request is noticed. After a pause the rail gets its full share at once, and the error
//! count starts from zero. If all rails are paused, the one whose pause ends first is chosen; the first in order wins a
//! tie.

use seam_types::lru::Lru;

use super::interface::{Ask, Finished, MAX_POOLS, Rival, Sight};
use super::round_robin::Rotation;

/// The number of errors that pause a rail.
const ERRORS: usize = 3;
/// The window in which those errors must occur.
const WINDOW_MS: f64 = 10_000.0;
/// The duration of a rail's first pause.
const PAUSE_MS: f64 = 30_000.0;
/// The longest pause.
const MAX_PAUSE_MS: f64 = 300_000.0;

pub(super) struct RailMonitor {
    rotation: Rotation,
    /// The rails that have had an error.
    rails: Lru<String, Rail>,
}

struct Rail {
    /// The times of recent errors since the last pause; fewer than [`ERRORS`].
    errors: Vec<f64>,
    paused_until_ms: f64,
    next_pause_ms: f64,
}

impl RailMonitor {
    pub(super) fn new() -> Self {
        Self { rotation: Rotation::default(), rails: Lru::new(MAX_POOLS) }
    }

    fn paused_until_ms(&self, name: &str) -> f64 {
        self.rails.get(name).map_or(f64::NEG_INFINITY, |rail| rail.paused_until_ms)
    }
}

impl Rival for RailMonitor {
    fn choose(&mut self, request: &Ask<'_>, pools: &[Sight<'_>]) -> Option<usize> {
        let ends: Vec<f64> = pools.iter().map(|sight| self.paused_until_ms(sight.name)).collect();
        let unpaused = pools.iter().enumerate().zip(&ends).filter(|(_, end)| **end <= request.at_ms);
        let next = self.rotation.next(unpaused.map(|(pool, _)| pool));
        next.or_else(|| {
            let first = ends.iter().enumerate().min_by(|(_, left), (_, right)| left.total_cmp(right));
            first.map(|(index, _)| index)
        })
    }

    fn finished(&mut self, outcome: &Finished<'_>) {
        let at_ms = outcome.at_ms;
        if at_ms < self.paused_until_ms(outcome.name) {
            return;
        }
        if outcome.ok {
            if let Some(rail) = self.rails.get_mut(outcome.name) {
                rail.next_pause_ms = PAUSE_MS;
            }
            return;
        }
        let rail = self.rails.touch(outcome.name, || Rail {
            errors: Vec::new(),
            paused_until_ms: f64::NEG_INFINITY,
            next_pause_ms: PAUSE_MS,
        });
        rail.errors.retain(|error_ms| at_ms - error_ms <= WINDOW_MS);
        rail.errors.push(at_ms);
        if rail.errors.len() >= ERRORS {
            rail.errors.clear();
            rail.paused_until_ms = at_ms + rail.next_pause_ms;
            rail.next_pause_ms = (2.0 * rail.next_pause_ms).min(MAX_PAUSE_MS);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::super::tests::{finished, request, sight};
    use super::*;

    fn fail(baseline: &mut RailMonitor, name: &str, times_ms: &[f64]) {
        for at_ms in times_ms {
            baseline.finished(&Finished { ok: false, ..finished(name, *at_ms, 1.0) });
        }
    }

    /// The length of the pause that three errors at `at_ms` start, if any.
    fn pause_from(baseline: &mut RailMonitor, at_ms: f64) -> Option<f64> {
        fail(baseline, "a", &[at_ms; 3]);
        Some(baseline.paused_until_ms("a") - at_ms).filter(|pause_ms| *pause_ms > 0.0)
    }

    #[test]
    fn the_third_error_within_ten_seconds_pauses_for_thirty() {
        let pools = [sight("a", 1.0, 0), sight("b", 1.0, 0)];
        let mut baseline = RailMonitor::new();
        fail(&mut baseline, "a", &[0.0, 9_000.0]);
        assert_eq!(baseline.choose(&request(9_000.0), &pools), Some(0));
        fail(&mut baseline, "a", &[10_000.0]);
        let chosen =
            [10_000.0, 20_000.0, 39_999.0, 40_000.0].map(|at_ms| baseline.choose(&request(at_ms), &pools).unwrap());
        assert_eq!(chosen, [1, 1, 1, 0]);
    }

    #[test]
    fn three_errors_over_more_than_ten_seconds_pause_nothing() {
        let mut baseline = RailMonitor::new();
        fail(&mut baseline, "a", &[0.0, 5_000.0, 10_001.0]);
        assert_eq!(baseline.paused_until_ms("a"), f64::NEG_INFINITY);
        // A success between errors does not clear them.
        baseline.finished(&finished("a", 11_000.0, 1.0));
        fail(&mut baseline, "a", &[12_000.0]);
        assert_eq!(baseline.paused_until_ms("a"), 42_000.0);
    }

    #[test]
    fn pauses_double_to_three_hundred_seconds() {
        let mut baseline = RailMonitor::new();
        let pauses = [0.0, 1e6, 2e6, 3e6, 4e6, 5e6].map(|at_ms| pause_from(&mut baseline, at_ms).unwrap());
        assert_eq!(pauses, [30e3, 60e3, 120e3, 240e3, 300e3, 300e3]);
    }

    #[test]
    fn only_a_success_after_the_pause_resets_the_backoff() {
        let mut baseline = RailMonitor::new();
        assert_eq!(pause_from(&mut baseline, 0.0), Some(30e3));
        baseline.finished(&finished("a", 29_999.0, 1.0));
        assert_eq!(pause_from(&mut baseline, 30e3), Some(60e3));
        baseline.finished(&finished("a", 90e3, 1.0));
        assert_eq!(pause_from(&mut baseline, 91e3), Some(30e3));
    }

    #[test]
    fn errors_during_a_pause_change_nothing() {
        let mut baseline = RailMonitor::new();
        assert_eq!(pause_from(&mut baseline, 0.0), Some(30e3));
        fail(&mut baseline, "a", &[29e3, 29.5e3, 29.9e3, 30e3, 30.1e3]);
        assert_eq!(baseline.paused_until_ms("a"), 30e3);
        fail(&mut baseline, "a", &[30.2e3]);
        assert_eq!(baseline.paused_until_ms("a"), 90.2e3);
    }

    #[test]
    fn if_all_are_paused_the_one_that_ends_first_is_taken() {
        let mut baseline = RailMonitor::new();
        fail(&mut baseline, "a", &[2_000.0; 3]);
        fail(&mut baseline, "b", &[1_000.0; 3]);
        fail(&mut baseline, "c", &[3_000.0; 3]);
        let pools = [sight("a", 1.0, 0), sight("b", 1.0, 0), sight("c", 1.0, 0)];
        assert_eq!(baseline.choose(&request(4_000.0), &pools), Some(1));
    }

    #[test]
    fn unpaused_rails_are_chosen_round_robin() {
        let mut baseline = RailMonitor::new();
        fail(&mut baseline, "b", &[0.0; 3]);
        let pools = ["a", "b", "c"].map(|name| sight(name, 1.0, 0));
        let chosen = [1.0; 4].map(|at_ms| baseline.choose(&request(at_ms), &pools).unwrap());
        assert_eq!(chosen, [0, 2, 0, 2]);
    }

    #[test]
    fn only_failed_rails_are_remembered_up_to_the_bound() {
        let mut baseline = RailMonitor::new();
        baseline.finished(&finished("sound", 0.0, 1.0));
        assert_eq!(baseline.rails.len(), 0);
        for rail in 0..MAX_POOLS + 10 {
            fail(&mut baseline, &format!("rail-{rail}"), &[0.0]);
        }
        assert_eq!(baseline.rails.len(), MAX_POOLS);
        fail(&mut baseline, "a", &[0.0, 1.0]);
        assert_eq!(baseline.rails.get("a").unwrap().errors.len(), 2);
    }
}
