//! A path that stops responding while its host is too delayed to time its probes.

use PathState::{DegradedRestricted, Healthy, QuarantineCandidate, Quarantined, Restored};

use super::*;

const PATHS: usize = 4;

/// Probes every path twice a second until `to_ms`, with this host late by `late_ms` in each. `first` gives the first
/// path's sample at a given time, if there is one.
fn run(bench: &mut Bench, to_ms: u64, late_ms: f64, first: impl Fn(u64) -> Option<Sample>) {
    while bench.ms() < to_ms {
        bench.until(bench.ms() + 500);
        if let Some(sample) = first(bench.ms()) {
            bench.sample(sample);
        }
        for number in 1..PATHS {
            bench.sample(answered(number, 2.0, late_ms));
        }
    }
}

fn answered(number: usize, latency_ms: f64, late_ms: f64) -> Sample {
    Sample { late_ms, ..probe(number, latency_ms + late_ms) }
}

/// A frozen host: it runs on time for 20 s and is late from then until 30 s. The first path has `latency_ms`.
fn frozen(latency_ms: f64) -> Bench {
    let mut bench = Bench::new(Profile::Mesh, PATHS, 10.0);
    run(&mut bench, 20_000, 0.0, |_| Some(answered(0, latency_ms, 0.0)));
    run(&mut bench, 30_000, 30.0, |_| Some(answered(0, latency_ms, 30.0)));
    assert_eq!(bench.frozen, [true]);
    bench.transitions.clear();
    bench
}

/// Consecutive probes each time out after 2 s, during which this host is late by `late_ms`.
fn cut(late_ms: f64) -> impl Fn(u64) -> Option<Sample> {
    move |ms| (ms % 2_000 == 0).then(|| Sample { late_ms, ..lost(0) })
}

#[test]
fn a_cut_path_goes_down_and_recovers_while_its_host_stays_frozen() {
    for (late_ms, first_ms) in [(800.0, 32_000), (1_400.0, 34_000)] {
        let mut bench = frozen(2.0);
        let before = bench.health(&path(0));
        // Run until its window holds no successful probe.
        run(&mut bench, 200_000, 30.0, cut(late_ms));
        let down = [(0, DegradedRestricted), (4_000, QuarantineCandidate), (14_000, Quarantined)];
        assert_eq!(bench.transitions, down.map(|(ms, to)| (first_ms + ms, path(0), to)));

        run(&mut bench, 260_000, 30.0, |_| Some(answered(0, 2.0, 300.0)));
        assert_eq!(bench.states(0)[3..], [Restored, Healthy]);
        assert_eq!(bench.health(&path(0)), before, "the latency of late probes is ignored");
        assert_eq!((bench.transitions.len(), &bench.frozen[..]), (5, &[true][..]));

        bench.discarded.clear();
        bench.sample(answered(0, 2.0, 300.0));
        assert_eq!(bench.discarded, [Discard::Late], "the recovered path's late samples are discarded again");
    }
}

#[test]
fn paths_cut_together_go_down_on_a_host_that_runs_a_third_of_the_time() {
    let mut bench = frozen(2.0);
    for ms in (32_000..50_000).step_by(500) {
        bench.until(ms);
        bench.sample(Sample { late_ms: 1_350.0, ..lost(ms as usize / 500 % PATHS) });
    }
    assert_eq!((0..PATHS).map(|number| bench.state(number)).collect::<Vec<_>>(), [Quarantined; PATHS]);
    assert_eq!(bench.frozen, [true]);
}

#[test]
fn a_refusing_path_goes_down_on_a_frozen_host_and_stays_down_at_half_refusals() {
    let mut bench = frozen(2.0);
    let refused = Sample { outcome: SampleOutcome::Failed, bytes: 0, ..answered(0, 1.0, 30.0) };
    run(&mut bench, 30_500, 30.0, |_| Some(refused.clone()));
    assert_eq!(bench.transitions, [], "one refusal does not change the state");
    run(&mut bench, 32_000, 30.0, |_| Some(refused.clone()));
    assert_eq!(bench.state(0), Quarantined);
    run(&mut bench, 200_000, 30.0, |ms| Some(if ms % 1_000 == 0 { refused.clone() } else { answered(0, 2.0, 30.0) }));
    assert_eq!((bench.states(0).last(), &bench.frozen[..]), (Some(&Quarantined), &[true][..]));
}

#[test]
fn a_path_that_went_down_before_its_host_froze_still_recovers() {
    let mut bench = Bench::new(Profile::Mesh, PATHS, 10.0);
    run(&mut bench, 20_000, 0.0, |_| Some(probe(0, 2.0)));
    run(&mut bench, 40_000, 0.0, cut(0.0));
    bench.sample(stuck(0, SampleKind::Bulk, MIB, 2_000.0));
    run(&mut bench, 100_000, 30.0, |_| Some(answered(0, 2.0, 30.0)));
    assert_eq!(bench.state(0), Quarantined, "the path stays down until as many bytes arrive as were lost");
    bench.sample(Sample { late_ms: 30.0, ..moved(0, SampleKind::Bulk, MIB, 90.0) });
    run(&mut bench, 110_000, 30.0, |_| Some(answered(0, 2.0, 30.0)));
    assert_eq!((bench.state(0), &bench.frozen[..]), (Healthy, &[true][..]));
}

#[test]
fn an_outlier_before_the_freeze_keeps_no_path_down() {
    let mut bench = Bench::new(Profile::Mesh, PATHS, 10.0);
    run(&mut bench, 20_000, 0.0, |ms| Some(probe(0, if ms == 19_000 { 30.0 } else { 2.0 })));
    run(&mut bench, 50_000, 30.0, cut(800.0));
    assert_eq!(bench.state(0), Quarantined);
    run(&mut bench, 100_000, 30.0, |_| Some(answered(0, 2.0, 30.0)));
    assert_eq!((bench.state(0), &bench.frozen[..]), (Healthy, &[true][..]));
}

#[test]
fn a_lossy_or_slow_path_stays_down_on_a_frozen_host_until_it_is_healthy() {
    for bad in [Sample { late_ms: 1_400.0, ..lost(0) }, answered(0, 900.0, 30.0)] {
        let mut bench = frozen(2.0);
        run(&mut bench, 50_000, 30.0, cut(800.0));
        run(&mut bench, 200_000, 30.0, |ms| Some(if ms % 2_000 == 0 { bad.clone() } else { answered(0, 2.0, 30.0) }));
        assert_eq!(bench.states(0).last(), Some(&Quarantined), "{bad:?}");
        run(&mut bench, 260_000, 30.0, |_| Some(answered(0, 2.0, 30.0)));
        assert_eq!((bench.state(0), &bench.frozen[..]), (Healthy, &[true][..]));
    }
}

#[test]
fn late_responses_do_not_restore_bandwidth() {
    let mut bench = Bench::new(Profile::Mesh, PATHS, 10.0);
    for (from_ms, elapsed_ms) in [(0, 54.0), (10_000, 1_000.0)] {
        for ms in (from_ms..from_ms + 10_000).step_by(1_000) {
            run(&mut bench, ms + 1_000, 0.0, |_| Some(probe(0, 2.0)));
            bench.sample(moved(0, SampleKind::Bulk, 64 * MIB, elapsed_ms));
        }
    }
    let before = bench.health(&path(0));
    assert_ne!(before.state, Healthy);
    run(&mut bench, 120_000, 30.0, cut(800.0));
    run(&mut bench, 300_000, 30.0, |_| Some(answered(0, 2.0, 30.0)));
    assert_eq!(bench.health(&path(0)), before);
}

#[test]
fn late_responses_do_not_improve_a_path_that_was_slow_before_its_silence() {
    let mut bench = frozen(25.0);
    let before = bench.health(&path(0));
    assert_ne!(before.state, Healthy);
    run(&mut bench, 32_000, 30.0, cut(800.0));
    assert_eq!(bench.state(0), QuarantineCandidate);
    run(&mut bench, 100_000, 30.0, |_| Some(answered(0, 2.0, 30.0)));
    assert_eq!(bench.health(&path(0)), before);
}

#[test]
fn late_responses_do_not_restore_a_path_that_was_unsteady_before_its_silence() {
    let mut bench = Bench::new(Profile::Mesh, PATHS, 10.0);
    run(&mut bench, 20_000, 0.0, |ms| Some(probe(0, if ms % 1_500 == 0 { 39.0 } else { 2.0 })));
    run(&mut bench, 22_000, 0.0, cut(0.0));
    run(&mut bench, 200_000, 30.0, |_| Some(answered(0, 2.0, 30.0)));
    assert_eq!((bench.states(0).last(), &bench.frozen[..]), (Some(&Quarantined), &[true][..]));
}

#[test]
fn late_responses_do_not_restore_a_path_that_was_slow_after_its_silence() {
    let mut bench = frozen(2.0);
    run(&mut bench, 50_000, 30.0, cut(800.0));
    run(&mut bench, 60_000, 0.0, |_| Some(probe(0, 90.0)));
    run(&mut bench, 200_000, 30.0, |_| Some(answered(0, 90.0, 30.0)));
    assert_eq!((bench.states(0).last(), &bench.frozen[..]), (Some(&Quarantined), &[true, false, true][..]));
    assert_eq!(bench.health(&path(0)).p99_latency_ms.round(), 90.0);
}

#[test]
fn a_frozen_host_blames_no_path_for_losses_it_may_have_caused() {
    let mut bench = frozen(2.0);
    // Short deadlines that the host sometimes misses.
    let missed = Sample { elapsed_ms: 250.0, late_ms: 100.0, ..lost(0) };
    run(&mut bench, 60_000, 30.0, |ms| Some(if ms % 1_000 == 0 { missed.clone() } else { answered(0, 2.0, 30.0) }));
    // Lost transfers, which depend on this host's CPU.
    let hung = Sample { late_ms: 700.0, ..stuck(1, SampleKind::Transfer, 64 * MIB, 2_000.0) };
    run(&mut bench, 90_000, 30.0, |ms| Some(if ms % 2_000 == 0 { hung.clone() } else { answered(0, 2.0, 30.0) }));
    // A sample older than the newest response.
    bench.sample(Sample { taken: Some(Mono(0).plus_ms(70_000)), ..lost(2) });
    // The host stalls repeatedly, and runs just long enough in between for another path to respond.
    for ms in (93_000..120_000).step_by(3_000) {
        bench.until(ms);
        bench.sample(Sample { elapsed_ms: 2_980.0, late_ms: 2_970.0, ..lost(0) });
        bench.sample(answered(1, 2.0, 8.0));
        bench.sample(answered(2, 2.0, 8.0));
    }
    assert_eq!((&bench.transitions[..], &bench.frozen[..]), (&[][..], &[true][..]));
}
