//! Power of two choices (P2C) baselines, on a peak EWMA of request durations.
//!
//! Two pools are drawn at random and the cheaper one wins. That balances nearly as well as comparing all pools, without
//! herding every sender onto the best one (Mitzenmacher, "The Power of Two Choices in Randomized Load Balancing",
//! 2001). A pool's cost is
//!
//! `cost = peak · (requests in flight + 1)`
//!
//! where `peak` is the peak EWMA that Finagle introduced (`PeakEwma`, about 2015) and that Linkerd's proxy uses through
//! tower. A sample above the estimate replaces it at once. A sample below moves it `1 − exp(−age / τ)` of the way,
//! where `age` is the time since the last sample. Without samples, the estimate decays to its resting value with the
//! same τ, so that an avoided pool is tried again. As in the originals, a failed request counts with its duration.
//!
//! Requests in flight are all of a pool's sessions, whereas the originals count only their own. With one sender the two
//! counts are equal; with many, this baseline knows more than the originals do.

use rand::{RngExt, SeedableRng};
use rand_chacha::ChaCha8Rng;
use seam_types::lru::Lru;

use super::interface::{Ask, Finished, MAX_POOLS, Rival, Sight};
use super::simple::compare;

/// The time constant τ of the decay, which must be above 0. This value is Finagle's and Linkerd's default. With a much
/// shorter τ, a fault would be forgotten between two requests. With a much longer τ, a pool would be avoided for
/// minutes after it has recovered.
const TAU_MS: f64 = 10_000.0;

/// The initial estimate in milliseconds for a pool without samples. It exceeds a healthy path's latency, so that a new
/// pool is not flooded.
///
/// The value is the default RTT in Linkerd's proxy. The tower library has no default, and its documentation uses one
/// second. A higher value leaves a new pool unused for longer: if the other pools take 3 ms, the new pool loses every
/// draw for up to τ · ln(30 / 3) = 23 s with this value, and for 58 s with one second.
const UNSEEN_MS: f64 = 30.0;

/// The slowdown of an idle, healthy path. A slowdown estimate starts at this value and decays back to it.
const IDEAL_SLOWDOWN: f64 = 1.0;

/// P2C on elapsed milliseconds. The pool drawn first wins a tie.
pub(super) struct P2cEwma {
    rng: ChaCha8Rng,
    elapsed_ms: Estimates,
}

impl P2cEwma {
    pub(super) fn new(seed: u64) -> Self {
        Self { rng: ChaCha8Rng::seed_from_u64(seed), elapsed_ms: Estimates::new(0.0, UNSEEN_MS) }
    }
}

impl Rival for P2cEwma {
    fn choose(&mut self, request: &Ask<'_>, pools: &[Sight<'_>]) -> Option<usize> {
        let drawn = draw(&mut self.rng, &mut (0..pools.len()).collect(), 2);
        self.elapsed_ms.cheapest(request, pools, &drawn)
    }

    fn finished(&mut self, outcome: &Finished<'_>) {
        self.elapsed_ms.add_sample(outcome, outcome.elapsed_ms);
    }
}

/// P2C on slowdown, with leases. Slowdown is elapsed time divided by ideal time, so large requests do not make a pool
/// look slow.
///
/// Both drawn pools get a lease request, and a full pool refuses it. Of the pools that grant a lease, the cheaper one
/// wins, based on the session counts that they report. If both refuse, two others are drawn, so a pool with free
/// capacity is always found. If all pools refuse, the request queues at the cheapest pool.
///
/// This stands for a strong balancer with no notion of health. No known system implements exactly this.
pub(super) struct P2cSlowdownLease {
    rng: ChaCha8Rng,
    slowdown: Estimates,
}

impl P2cSlowdownLease {
    pub(super) fn new(seed: u64) -> Self {
        Self { rng: ChaCha8Rng::seed_from_u64(seed), slowdown: Estimates::new(IDEAL_SLOWDOWN, IDEAL_SLOWDOWN) }
    }
}

impl Rival for P2cSlowdownLease {
    fn choose(&mut self, request: &Ask<'_>, pools: &[Sight<'_>]) -> Option<usize> {
        let mut untried: Vec<usize> = (0..pools.len()).collect();
        let mut refused = Vec::new();
        while !untried.is_empty() {
            let drawn = draw(&mut self.rng, &mut untried, 2);
            let full = |index: &usize| pools.get(*index).is_none_or(|sight| sight.load.hard_saturated);
            let (refusing, granting): (Vec<usize>, Vec<usize>) = drawn.into_iter().partition(full);
            if let Some(chosen) = self.slowdown.cheapest(request, pools, &granting) {
                return Some(chosen);
            }
            refused.extend(refusing);
        }
        self.slowdown.cheapest(request, pools, &refused)
    }

    fn finished(&mut self, outcome: &Finished<'_>) {
        self.slowdown.add_sample(outcome, outcome.elapsed_ms / outcome.ideal_ms);
    }
}

/// Removes up to `count` random elements of `from`, and returns them in the order drawn.
pub(super) fn draw(rng: &mut ChaCha8Rng, from: &mut Vec<usize>, count: usize) -> Vec<usize> {
    let count = count.min(from.len());
    (0..count).map(|_| from.swap_remove(rng.random_range(0..from.len() as u64) as usize)).collect()
}

/// A peak-EWMA for each pool.
struct Estimates {
    /// The value that an estimate decays to.
    rest: f64,
    /// The initial estimate.
    unseen: f64,
    pools: Lru<String, Peak>,
}

#[derive(Clone, Copy)]
struct Peak {
    value: f64,
    at_ms: f64,
}

impl Peak {
    /// The fraction of the distance to the resting value that remains at `at_ms`, in [0, 1].
    fn decay_factor(&self, at_ms: f64) -> f64 {
        libm::exp(-(at_ms - self.at_ms).max(0.0) / TAU_MS)
    }

    fn decayed(&self, rest: f64, at_ms: f64) -> f64 {
        rest + (self.value - rest) * self.decay_factor(at_ms)
    }
}

impl Estimates {
    fn new(rest: f64, unseen: f64) -> Self {
        Self { rest, unseen, pools: Lru::new(MAX_POOLS) }
    }

    fn estimate(&mut self, name: &str, at_ms: f64) -> f64 {
        let unseen = Peak { value: self.unseen, at_ms };
        self.pools.touch(name, || unseen).decayed(self.rest, at_ms)
    }

    /// Returns the pool in `drawn` with the lowest cost; the first wins a tie.
    fn cheapest(&mut self, request: &Ask<'_>, pools: &[Sight<'_>], drawn: &[usize]) -> Option<usize> {
        let sights = drawn.iter().filter_map(|index| pools.get(*index).map(|sight| (*index, sight)));
        let mut cost = |sight: &Sight<'_>| {
            self.estimate(sight.name, request.at_ms) * (f64::from(sight.load.active_sessions) + 1.0)
        };
        let costs = sights.map(|(index, sight)| (index, [cost(sight)]));
        costs.min_by(|(_, left), (_, right)| compare(left, right)).map(|(index, _)| index)
    }

    /// Adds one sample. Negative and non-finite samples are ignored.
    fn add_sample(&mut self, outcome: &Finished<'_>, sample: f64) {
        if !sample.is_finite() || sample < 0.0 {
            return;
        }
        let at_ms = outcome.at_ms;
        let peak = self.pools.touch(outcome.name, || Peak { value: sample, at_ms });
        let left = peak.decay_factor(at_ms);
        let risen = sample > peak.decayed(self.rest, at_ms);
        let value = if risen { sample } else { peak.value * left + sample * (1.0 - left) };
        *peak = Peak { value, at_ms };
    }
}

#[cfg(test)]
mod tests {
    use super::super::tests::{finished, full, request, sight};
    use super::*;

    fn near(found: f64, wanted: f64) {
        assert!((found - wanted).abs() < 1e-9, "{found}, not {wanted}");
    }

    /// The number of times that each pool wins in 1,000 choices at `at_ms`.
    fn counts<const N: usize>(baseline: &mut impl Rival, at_ms: f64, pools: &[Sight<'_>; N]) -> [u32; N] {
        let mut counts = [0; N];
        for _ in 0..1_000 {
            counts[baseline.choose(&request(at_ms), pools).unwrap()] += 1;
        }
        counts
    }

    #[test]
    fn an_estimate_rises_at_once_and_decays_with_tau() {
        let mut estimates = Estimates::new(0.0, UNSEEN_MS);
        let mut learn = |at_ms: f64, sample: f64| {
            estimates.add_sample(&finished("a", at_ms, sample), sample);
            estimates.estimate("a", at_ms)
        };
        near(learn(0.0, 80.0), 80.0);
        near(learn(1.0, 900.0), 900.0);
        // After one τ, the old value has weight 1/e and the new one the rest.
        let left = 1.0 / std::f64::consts::E;
        near(learn(TAU_MS + 1.0, 90.0), 900.0 * left + 90.0 * (1.0 - left));
        let mut idle = Estimates::new(0.0, UNSEEN_MS);
        near(idle.estimate("new", 5.0), UNSEEN_MS);
        near(idle.estimate("new", 5.0 + TAU_MS), UNSEEN_MS * left);
    }

    #[test]
    fn an_unseen_pool_loses_to_fast_ones_until_its_estimate_decays() {
        let mut baseline = P2cEwma::new(1);
        let pools = [sight("known", 1.0, 0), sight("unseen", 1.0, 0)];
        let mut unseen_at = |at_ms: f64| {
            baseline.finished(&finished("known", at_ms, 3.0));
            counts(&mut baseline, at_ms, &pools)[1]
        };
        // τ · ln(30 / 3) is 23.03 s.
        assert_eq!([0.0, 23_000.0, 23_100.0].map(&mut unseen_at), [0, 0, 1_000]);
    }

    #[test]
    fn a_slowdown_decays_to_the_ideal() {
        let mut estimates = Estimates::new(IDEAL_SLOWDOWN, IDEAL_SLOWDOWN);
        near(estimates.estimate("a", 0.0), 1.0);
        estimates.add_sample(&finished("a", 0.0, 50.0), 5.0);
        near(estimates.estimate("a", TAU_MS), 1.0 + 4.0 / std::f64::consts::E);
        near(estimates.estimate("a", 100.0 * TAU_MS), 1.0);
    }

    #[test]
    fn invalid_samples_are_ignored() {
        let mut estimates = Estimates::new(0.0, UNSEEN_MS);
        for sample in [f64::NAN, f64::INFINITY, -1.0] {
            estimates.add_sample(&finished("a", 0.0, 1.0), sample);
        }
        near(estimates.estimate("a", 0.0), UNSEEN_MS);
    }

    #[test]
    fn the_lower_product_of_latency_and_requests_in_flight_wins() {
        let mut baseline = P2cEwma::new(1);
        baseline.finished(&finished("a", 0.0, 100.0));
        baseline.finished(&finished("b", 0.0, 60.0));
        // Pool a costs 100 · 3. Pool b costs 60 · 6 in the first case and 60 · 4 in the second.
        assert_eq!(counts(&mut baseline, 0.0, &[sight("a", 1.0, 2), sight("b", 1.0, 5)]), [1_000, 0]);
        assert_eq!(counts(&mut baseline, 0.0, &[sight("a", 1.0, 2), sight("b", 1.0, 3)]), [0, 1_000]);
    }

    #[test]
    fn the_worst_of_three_is_never_chosen_and_the_best_in_two_of_three_draws() {
        let mut baseline = P2cEwma::new(7);
        let pools = [sight("a", 1.0, 0), sight("b", 1.0, 1), sight("c", 1.0, 2)];
        let [best, middle, worst] = counts(&mut baseline, 0.0, &pools);
        assert_eq!(worst, 0);
        assert!((600..734).contains(&best) && best + middle == 1_000, "{best} and {middle}");
    }

    #[test]
    fn raw_time_penalises_large_requests_and_slowdown_does_not() {
        let pools = [sight("a", 1.0, 0), sight("b", 1.0, 0)];
        let large = Finished { elapsed_ms: 500.0, ideal_ms: 500.0, ..finished("a", 0.0, 0.0) };
        let small = Finished { elapsed_ms: 30.0, ideal_ms: 10.0, ..finished("b", 0.0, 0.0) };
        let mut raw = P2cEwma::new(1);
        let mut slowdown = P2cSlowdownLease::new(1);
        for outcome in [large, small] {
            raw.finished(&outcome);
            slowdown.finished(&outcome);
        }
        assert_eq!(counts(&mut raw, 0.0, &pools), [0, 1_000]);
        assert_eq!(counts(&mut slowdown, 0.0, &pools), [1_000, 0]);
    }

    #[test]
    fn a_full_pool_refuses_and_others_are_drawn_until_one_grants() {
        let mut baseline = P2cSlowdownLease::new(3);
        let pools = [full("a"), full("b"), sight("c", 1.0, 7), full("d"), full("e")];
        assert_eq!(counts(&mut baseline, 0.0, &pools), [0, 0, 1_000, 0, 0]);
        // Without leases, the policy cannot tell which pools are full.
        assert!(counts(&mut P2cEwma::new(3), 0.0, &pools)[0] > 0);
    }

    #[test]
    fn if_all_refuse_the_cheapest_pool_is_chosen() {
        let mut baseline = P2cSlowdownLease::new(3);
        for (name, elapsed_ms) in [("a", 30.0), ("b", 10.0), ("c", 20.0)] {
            baseline.finished(&finished(name, 0.0, elapsed_ms));
        }
        assert_eq!(counts(&mut baseline, 0.0, &[full("a"), full("b"), full("c")]), [0, 1_000, 0]);
    }

    #[test]
    fn remembered_pools_are_bounded() {
        let mut baseline = P2cEwma::new(1);
        for pool in 0..MAX_POOLS + 10 {
            baseline.finished(&finished(&format!("pool-{pool}"), pool as f64, 1.0));
        }
        assert_eq!(baseline.elapsed_ms.pools.len(), MAX_POOLS);
    }
}
