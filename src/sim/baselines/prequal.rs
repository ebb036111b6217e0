//! The Prequal baseline: avoids pools with many requests in flight, then picks the lowest latency.
//!
//! From Wydrowski et al., "Load is not what you should balance: Introducing Prequal" (NSDI 2024). A probe returns a
//! pool's requests in flight (RIF) and its latency. Each request probes a few random pools and adds the results to a
//! small cache, which the paper calls the probe pool. A probe is *hot* if its RIF is above the `Q_RIF` quantile of
//! recent RIF values, and *cold* otherwise. The cold probe with the lowest latency wins. If all probes are hot, the one
//! with the lowest RIF wins. The winner's RIF is then incremented, and one probe is evicted, alternating between the
//! oldest and the worst.
//!
//! This version is simpler than the paper's in four ways. Probes return at once, whereas the paper's are asynchronous
//! and serve later requests. Latency is the p99 of a pool's path, not a server's median at a similar RIF. A newer probe
//! replaces an older probe of the same pool. Finally, probes have no reuse budget, since each use already raises a
//! probe's RIF.

use std::collections::VecDeque;

use rand::SeedableRng;
use rand_chacha::ChaCha8Rng;

use super::interface::{Ask, Rival, Sight};
use super::p2c::draw;
use super::simple::compare;

/// The quantile of RIF above which a probe is hot, in [0, 1]: the paper's 2^(−1/4). At 0, RIF decides nearly every
/// choice; at 1, latency decides them all.
const Q_RIF: f64 = 0.84;
/// The number of pools probed per request, as in the paper.
const PROBES_PER_REQUEST: usize = 3;
/// The size of the probe pool, as in the paper.
const MAX_PROBES: usize = 16;
/// Probes older than this are dropped, as in the paper.
const MAX_AGE_MS: f64 = 1_000.0;
/// The number of recent probe results from which the RIF quantile is computed. They cover about 43 requests. With
/// fewer, the quantile would be noisy, and with many more it would lag behind the load.
const RIF_WINDOW: usize = 128;

pub(super) struct Prequal {
    rng: ChaCha8Rng,
    /// The probe pool, oldest first.
    probes: Vec<Probe>,
    rifs: VecDeque<u32>,
    /// Whether the next eviction takes the oldest probe instead of the worst.
    evict_oldest: bool,
}

struct Probe {
    name: String,
    rif: u32,
    latency_ms: f64,
    at_ms: f64,
}

impl Prequal {
    pub(super) fn new(seed: u64) -> Self {
        Self { rng: ChaCha8Rng::seed_from_u64(seed), probes: Vec::new(), rifs: VecDeque::new(), evict_oldest: false }
    }

    /// Probes one pool.
    fn probe(&mut self, at_ms: f64, sight: &Sight<'_>) {
        let rif = sight.load.active_sessions;
        self.probes.retain(|probe| probe.name != sight.name);
        self.probes.push(Probe { name: sight.name.to_owned(), rif, latency_ms: sight.latency_ms, at_ms });
        if self.probes.len() > MAX_PROBES {
            self.probes.remove(0);
        }
        self.rifs.push_back(rif);
        if self.rifs.len() > RIF_WINDOW {
            self.rifs.pop_front();
        }
    }

    /// The RIF above which a probe is hot: the quantile by nearest rank.
    fn threshold(&self) -> u32 {
        let mut rifs: Vec<u32> = self.rifs.iter().copied().collect();
        rifs.sort_unstable();
        let rank = libm::ceil(Q_RIF * rifs.len() as f64) as usize;
        rifs.get(rank.saturating_sub(1)).copied().unwrap_or(u32::MAX)
    }

    fn evict_one(&mut self, threshold: u32) {
        let worst = || {
            let ranks = self.probes.iter().map(|probe| probe.rank(threshold)).enumerate();
            ranks.max_by(|(_, left), (_, right)| compare(left, right)).map(|(index, _)| index)
        };
        let victim = if self.evict_oldest { Some(0) } else { worst() };
        self.evict_oldest = !self.evict_oldest;
        if let Some(index) = victim.filter(|index| *index < self.probes.len()) {
            self.probes.remove(index);
        }
    }
}

impl Probe {
    /// The probe's sort key, where lower is better. Cold probes come first, ordered by latency, and hot probes follow,
    /// ordered by RIF.
    fn rank(&self, threshold: u32) -> [f64; 3] {
        let rif = f64::from(self.rif);
        if self.rif > threshold { [1.0, rif, self.latency_ms] } else { [0.0, self.latency_ms, rif] }
    }
}

impl Rival for Prequal {
    fn choose(&mut self, request: &Ask<'_>, pools: &[Sight<'_>]) -> Option<usize> {
        self.probes.retain(|probe| request.at_ms - probe.at_ms <= MAX_AGE_MS);
        let probed = draw(&mut self.rng, &mut (0..pools.len()).collect(), PROBES_PER_REQUEST);
        for sight in probed.into_iter().filter_map(|index| pools.get(index)) {
            self.probe(request.at_ms, sight);
        }
        let threshold = self.threshold();
        // Probes of pools that are not candidates for this request are kept, but not used.
        let known = self.probes.iter_mut().filter_map(|probe| {
            let index = pools.iter().position(|sight| sight.name == probe.name)?;
            Some((index, probe))
        });
        let (index, best) =
            known.min_by(|(_, left), (_, right)| compare(&left.rank(threshold), &right.rank(threshold)))?;
        best.rif = best.rif.saturating_add(1);
        self.evict_one(threshold);
        Some(index)
    }
}

#[cfg(test)]
mod tests {
    use super::super::tests::{request, sight};
    use super::*;

    /// A policy whose RIF window already contains `rifs`.
    fn after(rifs: &[u32]) -> Prequal {
        Prequal { rifs: rifs.iter().copied().collect(), ..Prequal::new(1) }
    }

    #[test]
    fn the_threshold_is_the_quantile_of_recent_requests_in_flight() {
        let rifs: Vec<u32> = (1..=100).rev().collect();
        assert_eq!(after(&rifs).threshold(), 84);
        assert_eq!(after(&[5]).threshold(), 5);
        assert_eq!(after(&[9, 1, 1, 1, 1]).threshold(), 9);
        assert_eq!(after(&[9, 1, 1, 1, 1, 1, 1]).threshold(), 1);
    }

    #[test]
    fn among_cold_pools_the_lowest_latency_wins_however_loaded() {
        let pools = [sight("a", 4.0, 1), sight("b", 3.0, 6), sight("c", 5.0, 0)];
        assert_eq!(after(&[7; 100]).choose(&request(0.0), &pools), Some(1));
    }

    #[test]
    fn a_hot_pool_loses_to_a_slower_cold_one() {
        let pools = [sight("a", 9.0, 2), sight("b", 1.0, 3)];
        assert_eq!(after(&[2; 100]).choose(&request(0.0), &pools), Some(0));
    }

    #[test]
    fn if_all_are_hot_the_fewest_requests_in_flight_win() {
        let pools = [sight("a", 1.0, 7), sight("b", 9.0, 5), sight("c", 2.0, 6)];
        assert_eq!(after(&[1; 100]).choose(&request(0.0), &pools), Some(1));
    }

    #[test]
    fn a_placement_increments_the_rif_of_its_probe() {
        let mut baseline = after(&[9; 100]);
        let pools = [sight("a", 5.0, 0), sight("b", 1.0, 3), sight("c", 5.0, 0)];
        assert_eq!(baseline.choose(&request(0.0), &pools), Some(1));
        assert_eq!(baseline.probes.iter().find(|probe| probe.name == "b").unwrap().rif, 4);
    }

    #[test]
    fn a_probe_is_kept_for_a_second() {
        let mut baseline = after(&[9; 100]);
        for name in ["a", "b", "c", "d"] {
            baseline.probe(0.0, &sight(name, 1.0, 0));
        }
        let mut old_after = |at_ms: f64| {
            baseline.choose(&request(at_ms), &[sight("e", 5.0, 0)]);
            baseline.probes.iter().filter(|probe| probe.at_ms == 0.0).count()
        };
        // At 1,000 ms all four old probes survive, because the eviction takes the slowest probe, which is pool e's.
        assert_eq!([old_after(1_000.0), old_after(1_000.1)], [4, 0]);
    }

    #[test]
    fn a_kept_probe_wins_unless_its_pool_cannot_be_chosen() {
        let pools: Vec<Sight<'_>> = ["a", "b", "c", "d", "e", "f"].map(|name| sight(name, 5.0, 0)).to_vec();
        let kept = |seed| {
            let mut baseline = Prequal { rng: ChaCha8Rng::seed_from_u64(seed), ..after(&[9; 100]) };
            baseline.probe(0.0, &sight("f", 1.0, 0));
            baseline
        };
        // Pool f is now as slow as the others. It still wins as long as its earlier, fast probe has not been replaced.
        let mut unprobed = 0;
        for seed in 0..20 {
            let mut baseline = kept(seed);
            let chosen = baseline.choose(&request(1.0), &pools);
            if baseline.probes.iter().any(|probe| probe.name == "f" && probe.at_ms == 0.0) {
                unprobed += 1;
                assert_eq!(chosen, Some(5));
            }
        }
        assert!((4..17).contains(&unprobed), "about 10 of 20 requests should not probe f, found {unprobed}");
        assert!(kept(1).choose(&request(1.0), &pools[..5]).unwrap() < 5);
    }

    #[test]
    fn eviction_alternates_between_the_worst_and_the_oldest_probe() {
        let mut baseline = Prequal::new(1);
        for (name, latency_ms, active) in [("old", 1.0, 0), ("slow", 9.0, 0), ("hot", 2.0, 5), ("new", 3.0, 0)] {
            baseline.probe(0.0, &sight(name, latency_ms, active));
        }
        let mut gone = |threshold: u32| {
            let before: Vec<String> = baseline.probes.iter().map(|probe| probe.name.clone()).collect();
            baseline.evict_one(threshold);
            before.into_iter().find(|name| baseline.probes.iter().all(|probe| probe.name != *name)).unwrap()
        };
        assert_eq!([gone(4), gone(4), gone(4), gone(4)], ["hot", "old", "slow", "new"]);
    }

    #[test]
    fn probes_and_the_rif_window_are_bounded() {
        let names: Vec<String> = (0..200).map(|pool| format!("pool-{pool}")).collect();
        let pools: Vec<Sight<'_>> = names.iter().map(|name| sight(name, 1.0, 0)).collect();
        let mut baseline = Prequal::new(1);
        for _ in 0..200 {
            baseline.choose(&request(0.0), &pools);
        }
        assert_eq!((baseline.probes.len(), baseline.rifs.len()), (MAX_PROBES - 1, RIF_WINDOW));
    }
}
