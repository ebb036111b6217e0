//! Detection of bandwidth collapse.

use super::*;

/// Simulates second `s`: one probe and, every fifth second, one large sample at `gbps`.
fn second(bench: &mut Bench, s: u64, kind: SampleKind, bytes: u64, gbps: f64) {
    bench.until(s * 1000);
    bench.sample(probe(0, 0.3));
    if s.is_multiple_of(5) {
        let moving_ms = bytes as f64 * 8.0 / (gbps * 1e6);
        bench.sample(moved(0, kind, bytes, 0.3 + moving_ms));
    }
}

#[test]
fn an_rdma_to_tcp_fallback_is_detected_by_bandwidth_and_recovers_in_stages() {
    let mut bench = Bench::new(Profile::Mesh, 1, 100.0);
    for s in 0..60 {
        second(&mut bench, s, SampleKind::Transfer, 256 * MIB, 98.0);
    }
    assert_eq!(bench.transitions, []);
    let ratio = bench.health(&path(0)).bandwidth_ratio.unwrap();
    assert!((0.95..=1.0).contains(&ratio), "{ratio}");

    for s in 60..120 {
        second(&mut bench, s, SampleKind::Transfer, 256 * MIB, 12.0);
        let health = bench.health(&path(0));
        assert!(health.p99_latency_ms < 1.0 && health.gfs < 0.18, "{health:?}");
    }
    assert_eq!(bench.state(0), PathState::QuarantineCandidate, "{:?}", bench.transitions);
    let caught = bench.transitions[0].0;
    assert!(caught <= 75_000, "{caught} ms: three slow samples move the median of five");

    // The path carries no traffic, so bulk probes supply the evidence.
    bench.transitions.clear();
    for s in 120..240 {
        second(&mut bench, s, SampleKind::Bulk, 64 * MIB, 98.0);
    }
    let stages = [PathState::DegradedRestricted, PathState::DegradedUsable, PathState::Healthy];
    assert_eq!(bench.states(0), stages, "{:?}", bench.transitions);
    for pair in bench.transitions.windows(2) {
        assert!(pair[1].0 - pair[0].0 >= 10_000, "{:?}", bench.transitions);
    }
}

#[test]
fn paths_are_compared_with_the_rails_measured_bandwidth_not_the_nic_rating() {
    // The backend achieves 20 of 100 Gb/s, which is no path's fault.
    let mut bench = Bench::new(Profile::Mesh, 2, 100.0);
    let turn = |bench: &mut Bench, s: u64, gbps: [f64; 2]| {
        bench.until(s * 1000);
        for (number, gbps) in gbps.into_iter().enumerate() {
            bench.sample(probe(number, 0.3));
            if s.is_multiple_of(5) {
                let moving_ms = (256 * MIB) as f64 * 8.0 / (gbps * 1e6);
                bench.sample(moved(number, SampleKind::Transfer, 256 * MIB, 0.3 + moving_ms));
            }
        }
    };
    (0..60).for_each(|s| turn(&mut bench, s, [20.0, 18.0]));
    assert_eq!(bench.transitions, []);
    let ratio = |bench: &Bench, number| bench.health(&path(number)).bandwidth_ratio.unwrap();
    assert_eq!([0, 1].map(|number| ratio(&bench, number)), [1.0; 2], "both speeds are ordinary");
    // A path that falls behind the other is at fault.
    (60..120).for_each(|s| turn(&mut bench, s, [20.0, 6.0]));
    assert_eq!((bench.state(0), bench.state(1)), (PathState::Healthy, PathState::DegradedRestricted));
    // After two hours, the lower rate is the rail's normal bandwidth.
    (120..7_500).for_each(|s| turn(&mut bench, s, [6.0, 6.0]));
    assert_eq!((bench.state(0), bench.state(1)), (PathState::Healthy, PathState::Healthy));
}

#[test]
fn large_samples_do_not_measure_latency_nor_small_ones_bandwidth() {
    let mut bench = Bench::new(Profile::Mesh, 1, 10.0);
    // 1 GiB takes 5 % more than its wire time. Those 43 ms must not count as latency.
    let wire_ms = (1024 * MIB) as f64 * 8.0 / 10e6;
    for s in 0..10 {
        bench.until(s * 1000);
        bench.sample(moved(0, SampleKind::Transfer, 1024 * MIB, wire_ms * 1.05));
    }
    let health = bench.health(&path(0));
    assert_eq!((health.state, health.sample_count, health.gfs), (PathState::Healthy, 0, 0.0));
    bench.sample(moved(0, SampleKind::Transfer, 4 * MIB, 3.5));
    let health = bench.health(&path(0));
    assert_eq!(health.sample_count, 1);
    assert!(health.bandwidth_ratio.unwrap() > 0.95, "4 MiB are too few to measure bandwidth on this link");
}

#[test]
fn a_quic_bulk_probe_on_a_much_faster_link_does_not_count_as_jitter() {
    let mut bench = Bench::new(Profile::Mesh, 1, 100.0);
    for second in 1..=60 {
        bench.until(second * 1_000);
        let bulk = Sample { kind: SampleKind::Bulk, bytes: 8 * MIB, attempted_bytes: 8 * MIB, ..probe(0, 22.0) };
        let health = bench.sample(if second % 10 == 0 { bulk } else { probe(0, 0.5) });
        assert!(health.jitter_ms < 0.01, "{health:?}");
    }
    assert_eq!((bench.states(0), bench.health(&path(0)).bandwidth_ratio), (Vec::new(), Some(1.0)));
}

#[test]
fn one_long_transfer_shows_a_collapse_if_it_takes_half_a_second() {
    let after = |earlier: usize, (mib, gbps): (u64, f64)| {
        let mut bench = Bench::new(Profile::Mesh, 1, 100.0);
        let transfer = |gbps: f64| moved(0, SampleKind::Transfer, mib * MIB, (mib * MIB) as f64 * 8.0 / (gbps * 1e6));
        bench.until(10_000);
        for _ in 0..earlier {
            bench.sample(transfer(98.0));
        }
        // The earlier transfers are too old to be in the same median as the last.
        bench.until(80_000);
        bench.sample(transfer(gbps)).state
    };
    assert_eq!(after(16, (2_048, 30.0)), PathState::DegradedUsable);
    assert_eq!(after(16, (32, 0.4)), PathState::Healthy, "a short, slow transfer may just have hit a pause");
    assert_eq!(after(16, (1_024, 30.0)), PathState::Healthy, "286 ms may be a hiccup");
    assert_eq!(after(1, (2_048, 30.0)), PathState::Healthy, "one earlier transfer does not show how much they vary");
    assert_eq!(after(1, (2_048, 5.0)), PathState::DegradedUsable);
}
