//! Transfers and probes are judged against what healthy paths achieve, whatever bandwidth is declared.

use rand::{RngExt as _, SeedableRng};
use rand_chacha::ChaCha8Rng;
use seam_cores::health::Handover;
use seam_types::sweep::sweep;

use super::*;

const DECLARED_GBPS: [f64; 3] = [1.0, 10.0, 400.0];

/// A backend that needs a fixed time and moves about 2 Gb/s, on a machine that is sometimes busy.
struct Backend {
    rng: ChaCha8Rng,
    kind: SampleKind,
    fixed_ms: f64,
}

impl Backend {
    fn new(seed: u64, kind: SampleKind) -> Self {
        // An engine notices a finished transfer only at its next step.
        let fixed_ms = if kind == SampleKind::Reported { 25.0 } else { 0.7 };
        Self { rng: ChaCha8Rng::seed_from_u64(seed), kind, fixed_ms }
    }

    /// A transfer of 10 KB to 30 MB, which takes `slowdown` times as long per byte as usual, plus `delay_ms`.
    fn transfer(&mut self, number: usize, slowdown: f64, delay_ms: f64) -> Sample {
        let bytes = 10_000.0 * 3_000_f64.powf(self.rng.random());
        let moving_ms = bytes / 250_000.0 * self.rng.random_range(0.7..1.6) * slowdown;
        let hiccup_ms = if self.rng.random_bool(0.02) { self.rng.random_range(5.0..60.0) } else { 0.0 };
        moved(number, self.kind, bytes as u64, self.fixed_ms + moving_ms + hiccup_ms + delay_ms)
    }

    /// Gives each path a clean probe and four transfers a second. `fault` returns a path's slowdown and delay.
    fn run(&mut self, bench: &mut Bench, paths: usize, seconds: u64, fault: impl Fn(usize) -> (f64, f64)) {
        for turn in 0..seconds * 4 {
            bench.until(bench.ms() + 250);
            for number in 0..paths {
                if turn % 4 == 0 {
                    bench.sample(probe(number, 0.4));
                }
                let (slowdown, delay_ms) = fault(number);
                bench.sample(self.transfer(number, slowdown, delay_ms));
            }
        }
    }
}

const NO_FAULT: (f64, f64) = (1.0, 0.0);

/// A bench whose paths have been up for long enough that a slow first sample began after them.
fn started(paths: usize, gbps: f64) -> Bench {
    let mut bench = Bench::new(Profile::Mesh, paths, gbps);
    bench.until(10_000);
    bench
}

#[test]
fn healthy_transfers_of_any_size_move_no_path_whatever_is_declared() {
    for seed in 0..sweep(1, 6) {
        for (gbps, paths) in DECLARED_GBPS.into_iter().flat_map(|gbps| [(gbps, 1), (gbps, 3)]) {
            for kind in [SampleKind::Transfer, SampleKind::Reported] {
                let mut bench = started(paths, gbps);
                Backend::new(seed, kind).run(&mut bench, paths, 120, |_| NO_FAULT);
                assert_eq!(bench.transitions, [], "seed {seed}, {gbps} Gb/s, {paths} paths, {kind:?}");
                assert_eq!(bench.discarded, []);
                assert!(bench.health(&path(0)).jitter_ms < 0.1);
            }
        }
    }
}

#[test]
fn a_path_whose_transfers_alone_get_slower_is_degraded_within_five_seconds() {
    for (gbps, paths) in DECLARED_GBPS.into_iter().flat_map(|gbps| [(gbps, 1), (gbps, 3)]) {
        for kind in [SampleKind::Transfer, SampleKind::Reported] {
            for fault in [(30.0, 0.0), (1.0, 200.0)] {
                let mut bench = started(paths, gbps);
                let mut backend = Backend::new(1, kind);
                backend.run(&mut bench, paths, 30, |_| NO_FAULT);
                backend.run(&mut bench, paths, 5, |number| if number == 0 { fault } else { NO_FAULT });
                let case = format!("{gbps} Gb/s, {paths} paths, {kind:?}, {fault:?}: {:?}", bench.transitions);
                assert!(bench.state(0).is_degraded(), "{case}");
                assert!(bench.transitions.iter().all(|(_, id, _)| *id == path(0)), "{case}");
            }
        }
    }
}

#[test]
fn paths_that_are_slow_from_the_start_stand_out_against_one_healthy_peer() {
    let mut bench = started(3, 400.0);
    Backend::new(1, SampleKind::Transfer).run(
        &mut bench,
        3,
        40,
        |number| if number < 2 { (10.0, 0.0) } else { NO_FAULT },
    );
    assert_eq!([0, 1, 2].map(|number| bench.state(number).is_degraded()), [true, true, false]);
}

#[test]
fn a_transfer_that_shares_its_rail_fully_is_no_slower_than_those_that_hardly_did() {
    let mut bench = started(1, 8.0);
    bench.sample(moved(0, SampleKind::Transfer, 100_000_000, 100.0));
    let beside_others =
        |ms| Sample { inflight_bytes: 3_000_000_000, ..moved(0, SampleKind::Transfer, 500_000_000, ms) };
    for ms in [600.0; 16].into_iter().chain([3_500.0; 5]) {
        bench.until(bench.ms() + 4_000);
        bench.sample(beside_others(ms));
    }
    assert_eq!(bench.transitions, []);
}

#[test]
fn a_fault_does_not_become_the_norm_when_reports_are_rare() {
    let mut bench = started(1, 10.0);
    for ms in [100.0; 20].into_iter().chain([1_000.0; 3]) {
        bench.until(bench.ms() + 12_000);
        bench.sample(moved(0, SampleKind::Reported, 64 * MIB, ms));
    }
    assert!(bench.state(0).is_degraded());
}

#[test]
fn frequent_good_transfers_do_not_hide_delayed_ones() {
    let mut bench = started(1, 10.0);
    let mut rng = ChaCha8Rng::seed_from_u64(1);
    for turn in 0..600 {
        bench.until(bench.ms() + 25);
        let is_delayed = turn >= 400 && rng.random_bool(0.5);
        bench.sample(moved(0, SampleKind::Transfer, 20_000, if is_delayed { 40.0 } else { 1.0 }));
    }
    assert!(bench.state(0).is_degraded());
}

#[test]
fn a_path_with_a_slower_nic_has_no_peers_among_the_faster_ones() {
    let mut bench = Bench::new(Profile::Mesh, 3, 100.0);
    bench.step(Input::PathUp(PathSpec { id: path(0), address: "127.0.0.1:1".into(), bandwidth_gbps: 10.0 }));
    bench.until(10_000);
    Backend::new(1, SampleKind::Transfer).run(
        &mut bench,
        3,
        40,
        |number| if number == 0 { (10.0, 0.0) } else { NO_FAULT },
    );
    assert_eq!(bench.transitions, []);
}

#[test]
fn handovers_that_are_slow_from_the_start_stand_out_against_peers() {
    let mut bench = started(2, 100.0);
    for _ in 0..20 {
        bench.until(bench.ms() + 1_000);
        for (number, ms) in [(0, 1_000.0), (1, 100.0)] {
            let handover = Handover { least_ms: ms, most_ms: ms, bytes: MIB, new_bytes: MIB, beside_bytes: 0 };
            bench.step(Input::Handover { path: path(number), handover });
        }
    }
    assert_eq!([0, 1].map(|number| bench.state(number)), [PathState::DegradedRestricted, PathState::Healthy]);
}

#[test]
fn a_suspect_transfer_is_followed_by_bulk_probes_within_a_budget() {
    const PATHS: usize = 4;
    let mut bench = started(PATHS, 10.0);
    for _ in 0..8 {
        bench.until(bench.ms() + 1_000);
        for number in 0..PATHS {
            bench.sample(moved(number, SampleKind::Bulk, 8 * MIB, 50.0));
            bench.sample(moved(number, SampleKind::Transfer, 2 * MIB, 10.0));
        }
    }
    bench.sample(moved(0, SampleKind::Transfer, 2 * MIB, 200.0));
    for sent in 1..=2 {
        assert_eq!((bench.state(0), bench.canaries.len()), (PathState::Healthy, sent));
        assert_eq!(bench.canaries[sent - 1].1.bytes, 8 * MIB);
        bench.until(bench.ms() + 1_000);
        bench.sample(moved(0, SampleKind::Bulk, 8 * MIB, 1_000.0));
    }
    assert!(bench.state(0).is_degraded());
    assert_eq!(bench.canaries.len(), 2, "a degraded path needs no further test");
    for _ in 0..2 {
        for number in 1..PATHS {
            bench.sample(moved(number, SampleKind::Transfer, 2 * MIB, 200.0));
        }
    }
    assert_eq!(bench.canaries.len(), 5, "all paths share one budget");
}

/// Probes each path once a second, with a latency of `mean_ms` plus or minus `spread_ms`. Returns the highest jitter.
fn probe_all(bench: &mut Bench, rng: &mut ChaCha8Rng, seconds: u64, networks: &[(f64, f64)]) -> f64 {
    let mut jitter_ms = 0.0_f64;
    for _ in 0..seconds {
        bench.until(bench.ms() + 1_000);
        for (number, (mean_ms, spread_ms)) in networks.iter().enumerate() {
            let health = bench.sample(probe(number, mean_ms + spread_ms * rng.random_range(-1.0..1.0)));
            jitter_ms = jitter_ms.max(health.jitter_ms);
        }
    }
    jitter_ms
}

const NOISY: (f64, f64) = (12.0, 10.0);
const QUIET: (f64, f64) = (0.5, 0.1);

#[test]
fn steady_noise_that_all_paths_share_counts_against_none() {
    for seed in 0..10 {
        let mut rng = ChaCha8Rng::seed_from_u64(seed);
        let mut bench = started(3, 10.0);
        probe_all(&mut bench, &mut rng, 40, &[NOISY; 3]);
        bench.transitions.clear();
        let jitter_ms = probe_all(&mut bench, &mut rng, 600, &[NOISY; 3]);
        assert_eq!(bench.transitions, [], "seed {seed}");
        assert_eq!(bench.state(0), PathState::Healthy);
        assert!(jitter_ms < 3.5, "seed {seed}: a strict class would refuse {jitter_ms} ms");
        assert!(bench.health(&path(0)).p99_latency_ms > 12.0, "a class still feels the whole latency");

        bench.step(Input::PathUp(PathSpec { id: path(3), address: "127.0.0.1:1".into(), bandwidth_gbps: 10.0 }));
        bench.until(bench.ms() + 10);
        bench.sample(probe(3, 2.0));
        probe_all(&mut bench, &mut rng, 5, &[NOISY; 3]);
        assert_eq!(bench.transitions, [], "seed {seed}: one lucky probe of a new path changes nothing");

        probe_all(&mut bench, &mut rng, 5, &[(60.0, 10.0), NOISY, NOISY]);
        assert_eq!([0, 1, 2].map(|number| bench.state(number).is_degraded()), [true, false, false]);
    }
}

#[test]
fn noise_counts_if_one_path_is_quiet_or_if_it_is_new_or_severe() {
    let degraded = |before: &[(f64, f64)], after: &[(f64, f64)]| {
        let mut rng = ChaCha8Rng::seed_from_u64(1);
        let mut bench = started(3, 10.0);
        probe_all(&mut bench, &mut rng, 20, before);
        probe_all(&mut bench, &mut rng, 300, after);
        [0, 1, 2].map(|number| bench.state(number).is_degraded())
    };
    assert_eq!(degraded(&[NOISY, NOISY, QUIET], &[NOISY, NOISY, QUIET]), [true, true, false]);
    assert_eq!(degraded(&[QUIET; 3], &[NOISY; 3]), [true; 3]);
    assert_eq!(degraded(&[(80.0, 1.0); 3], &[(80.0, 1.0); 3]), [true; 3]);
}

#[test]
fn transfers_that_keep_their_host_busy_do_not_freeze_it() {
    let mut bench = started(1, 10.0);
    for turn in 0..60 {
        bench.until(bench.ms() + 250);
        let busy = Sample { late_ms: 120.0, ..moved(0, SampleKind::Transfer, 30 * MIB, 200.0) };
        bench.sample(if turn % 4 == 0 { probe(0, 0.4) } else { busy });
    }
    assert!(bench.frozen.is_empty());
}

#[test]
fn the_first_large_transfer_of_a_rail_may_take_its_time_on_the_wire() {
    let mut bench = started(1, 100.0);
    bench.sample(Sample { inflight_bytes: 9_000_000_000, ..moved(0, SampleKind::Transfer, 412_000_000, 66.0) });
    bench.until(bench.ms() + 700);
    bench.sample(Sample { inflight_bytes: 412_000_000, ..moved(0, SampleKind::Transfer, 9_000_000_000, 752.0) });
    assert_eq!(bench.transitions, []);
}

#[test]
fn a_short_bulk_probe_that_has_collapsed_is_repeated_until_the_path_is_degraded() {
    let mut bench = started(2, 10.0);
    for number in [0, 1] {
        bench.sample(moved(number, SampleKind::Transfer, 20_000, 0.5));
    }
    bench.sample(moved(1, SampleKind::Bulk, 1_000_000, 2.0));
    for probes in 1..=3 {
        assert!(!bench.state(0).is_degraded());
        bench.until(bench.ms() + 200);
        bench.sample(moved(0, SampleKind::Bulk, 1_000_000, 160.0));
        assert_eq!(bench.canaries.len(), probes.min(2));
    }
    assert!(bench.health(&path(0)).bandwidth_ratio < Some(0.1) && bench.state(0).is_degraded());
}
