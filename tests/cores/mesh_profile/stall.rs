//! Stalls of the host that sends the probes must not be blamed on its paths.

use std::fs::File;
use std::io::{BufRead, BufReader};

use flate2::read::GzDecoder;
use serde_json::Value;

use super::*;

const PATHS: usize = 10;

/// Probes every path once a second, until `to_ms`; `late_ms` gives how late this host is at a given time.
fn run(bench: &mut Bench, to_ms: u64, late_ms: impl Fn(u64) -> f64) {
    let mut ms = bench.ms() + 100;
    while ms <= to_ms {
        bench.until(ms);
        let late_ms = late_ms(ms);
        bench.sample(Sample { late_ms, ..probe(ms as usize / 100 % PATHS, 2.0 + late_ms) });
        ms += 100;
    }
}

/// Probes one path twice a second until `to_ms`, with this host late by `late_ms`.
fn run_one(bench: &mut Bench, to_ms: u64, late_ms: f64) {
    while bench.ms() < to_ms {
        bench.until(bench.ms() + 500);
        bench.sample(Sample { late_ms, ..probe(0, 0.3 + late_ms) });
    }
}

#[test]
fn a_stall_of_the_observer_moves_no_path() {
    let mut bench = Bench::new(Profile::Mesh, PATHS, 10.0);
    let stalled = |ms: u64| if (20_000..20_500).contains(&ms) { 500.0 } else { 0.0 };
    run(&mut bench, 60_000, stalled);
    assert_eq!(bench.transitions, []);
    assert_eq!(bench.discarded, [Discard::Late; 5]);
    assert!(bench.frozen.is_empty(), "so short a stall only costs its own samples");
}

#[test]
fn a_long_observer_stall_freezes_states_keeps_reports_fresh_and_then_thaws() {
    let mut bench = Bench::new(Profile::Mesh, PATHS, 10.0);
    run(&mut bench, 20_000, |_| 0.0);
    // One path is gray, and its probes say so until this host stalls.
    for s in 0..15 {
        bench.until(20_000 + s * 1000);
        bench.sample(probe(0, 20.0));
    }
    assert_eq!(bench.state(0), PathState::DegradedUsable);
    bench.transitions.clear();

    let start = bench.ms();
    run(&mut bench, start + 60_000, |_| 300.0);
    assert_eq!(bench.frozen, [true]);
    assert!(bench.core.frozen());
    assert_eq!(bench.transitions, []);
    let report = bench.newest.clone().unwrap();
    assert_eq!(report.age_ms, 0, "paths do not go stale because this host is slow");
    assert!(report.health.sample_count >= 3, "{report:?}");

    let start = bench.ms();
    bench.discarded.clear();
    run(&mut bench, start + 60_000, |_| 0.0);
    assert_eq!(bench.frozen, [true, false]);
    assert!(!bench.discarded.is_empty() && bench.discarded.len() <= 15, "{:?}", bench.discarded);
    assert!(bench.discarded.iter().all(|reason| *reason == Discard::Frozen));
    assert_eq!(bench.states(0), [PathState::Restored, PathState::Healthy]);
    assert_eq!(bench.transitions.len(), 2, "{:?}", bench.transitions);
}

#[test]
fn an_engines_reports_neither_keep_a_stalled_host_from_freezing_nor_thaw_it() {
    let mut bench = Bench::new(Profile::Mesh, PATHS, 10.0);
    let busy = |bench: &mut Bench, from_ms: u64, to_ms: u64| {
        for ms in (from_ms..to_ms).step_by(100) {
            bench.until(ms);
            bench.sample(Sample { late_ms: 300.0, ..probe(ms as usize / 100 % PATHS, 302.0) });
            for _ in 0..5 {
                bench.sample(moved(1, SampleKind::Reported, 64 * MIB, 54.0));
            }
        }
    };
    busy(&mut bench, 0, 200);
    assert!(bench.frozen.is_empty(), "two late probes are too few to freeze the host");
    busy(&mut bench, 200, 300);
    assert_eq!(bench.frozen, [true]);
    busy(&mut bench, 300, 10_000);
    assert_eq!(bench.frozen, [true]);
    // Seam's own samples of every kind do thaw it.
    for (ms, kind) in [(14_000, SampleKind::Transfer), (14_001, SampleKind::Bulk)] {
        bench.until(ms);
        bench.sample(moved(1, kind, 64 * MIB, 54.0));
    }
    assert_eq!(bench.frozen, [true, false]);
}

/// A busy host's timers always fire a little late, which adds up over the second that a lost probe takes.
#[test]
fn a_path_that_is_cut_goes_down_on_a_busy_host_too() {
    let mut bench = Bench::new(Profile::Mesh, 1, 10.0);
    for ms in (0..20_000).step_by(500) {
        bench.until(ms);
        let lost = Sample { outcome: SampleOutcome::Lost, late_ms: 400.0, ..probe(0, 1_000.0) };
        bench.sample(if ms < 3_000 { probe(0, 1.0) } else { lost });
    }
    assert_eq!(bench.discarded, []);
    assert_eq!(bench.states(0).last(), Some(&PathState::Quarantined), "{:?}", bench.transitions);
}

#[test]
fn a_brief_stall_late_in_a_long_wait_does_not_excuse_a_lost_probe() {
    let mut bench = Bench::new(Profile::Mesh, PATHS, 10.0);
    run(&mut bench, 20_000, |ms| if ms == 19_900 { 8.0 } else { 0.0 });
    assert_eq!(bench.sample(Sample { late_ms: 8.0, ..lost(0) }).state, PathState::DegradedRestricted);
    assert_eq!(bench.discarded, [Discard::Late], "only the probe that the stall delayed is discarded");
}

/// The fixture holds the health core inputs of a prefill agent, as `seamctl journal cat --part
/// health` prints them. The host was paused for 5 s with 50 requests waiting; no other host found its paths slow.
#[test]
fn a_host_that_clears_its_backlog_after_a_pause_blames_no_path() {
    let file = format!("{}/tests/data/paused-prefill-host.jsonl.gz", env!("CARGO_MANIFEST_DIR"));
    let lines = BufReader::new(GzDecoder::new(File::open(file).unwrap())).lines();
    let entries: Vec<Value> =
        lines.map(|line| serde_json::from_str::<Value>(&line.unwrap()).unwrap()["entry"].take()).collect();
    let transitions = |max_late_ms: f64| {
        let mut bench = Bench::new(Profile::Mesh, 0, 10.0);
        bench.step(Input::Configure(Settings { profile: Profile::Mesh, max_late_ms, ..Settings::default() }));
        for turn in entries.iter().filter(|entry| entry["kind"] == "turn") {
            bench.now = serde_json::from_value(turn["now"]["mono"].clone()).unwrap();
            bench.step(serde_json::from_value(turn["input"].clone()).unwrap());
        }
        bench.transitions
    };
    assert_eq!(transitions(5.0), []);
    assert!(!transitions(1e9).is_empty(), "without the lateness check, paths are blamed");
}

#[test]
fn a_late_success_clears_a_failure_but_gives_no_measurement() {
    let mut bench = Bench::new(Profile::Mesh, 1, 10.0);
    run_one(&mut bench, 10_000, 0.0);
    let refused = Sample { outcome: SampleOutcome::Failed, ..stuck(0, SampleKind::Bulk, MIB, 1.0) };
    assert_eq!(bench.sample(refused).state, PathState::DegradedRestricted);
    let before = bench.health(&path(0));
    // This host is stalled for most of the bulk probe.
    let late = |late_ms| Sample { late_ms, ..moved(0, SampleKind::Bulk, MIB, 90.0) };
    assert_eq!(bench.sample(late(60.0)).state, PathState::Restored);
    assert_eq!(bench.discarded, [Discard::Late]);
    let after = bench.health(&path(0));
    assert_eq!((after.failed_bytes, after.bandwidth_ratio), (0, None));
    assert_eq!((after.sample_count, after.p99_latency_ms), (before.sample_count, before.p99_latency_ms));

    // The same holds when the host is late most of the time.
    let refused = Sample { outcome: SampleOutcome::Failed, ..stuck(0, SampleKind::Bulk, MIB, 1.0) };
    assert_eq!(bench.sample(refused.clone()).state, PathState::DegradedRestricted);
    run_one(&mut bench, 20_000, 300.0);
    assert_eq!(bench.frozen, [true]);
    assert_eq!(bench.state(0), PathState::DegradedRestricted);
    assert_eq!(
        bench.sample(refused).state,
        PathState::DegradedRestricted,
        "a failure on a frozen host changes nothing"
    );
    assert_eq!(bench.sample(late(60.0)).state, PathState::Restored);
}

#[test]
fn the_reference_profile_never_freezes() {
    let mut bench = Bench::new(Profile::Reference, PATHS, 10.0);
    run(&mut bench, 20_000, |_| 300.0);
    assert!(bench.frozen.is_empty());
}
