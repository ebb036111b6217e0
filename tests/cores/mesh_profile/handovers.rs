//! KV handovers between engines are compared with their own path's history.

use seam_cores::health::Handover;

use super::*;

/// A 64 MiB handover, concurrent with `others` of the same size.
fn took(ms: f64, others: u64) -> Handover {
    Handover { least_ms: ms, most_ms: ms, bytes: 64 * MIB, new_bytes: 64 * MIB, beside_bytes: others * 64 * MIB }
}

impl Bench {
    /// Reports one handover per second, each with a healthy probe.
    fn hand_over(&mut self, times: usize, handover: Handover) -> PathState {
        for _ in 0..times {
            self.until(self.ms() + 1_000);
            self.sample(probe(0, 0.2));
            self.step(Input::Handover { path: path(0), handover });
        }
        self.state(0)
    }
}

/// A path whose handovers are known to take 100 ms, twenty times the time at line rate.
fn known(profile: Profile) -> Bench {
    let mut bench = Bench::new(profile, 2, 100.0);
    assert_eq!(bench.hand_over(12, took(100.0, 0)), PathState::Healthy);
    bench
}

#[test]
fn three_tenfold_slower_handovers_restrict_a_path_and_it_recovers_while_idle() {
    let mut bench = known(Profile::Mesh);
    assert_eq!(bench.hand_over(2, took(1_000.0, 0)), PathState::Healthy);
    assert_eq!(bench.hand_over(1, took(1_000.0, 0)), PathState::DegradedRestricted);
    assert_eq!(bench.newest.as_ref().unwrap().health.bandwidth_ratio, Some(0.2));
    assert_eq!(
        bench.hand_over(100, took(1_000.0, 0)),
        PathState::DegradedRestricted,
        "the slow time does not become the baseline"
    );
    for _ in 0..71 {
        bench.until(bench.ms() + 1_000);
        bench.sample(probe(0, 0.2));
    }
    assert_eq!(bench.states(0), [PathState::DegradedRestricted, PathState::DegradedUsable, PathState::Healthy]);
    assert_eq!(bench.states(1), []);
}

#[test]
fn load_size_and_uncertain_timing_do_not_count_against_a_path() {
    for (handover, why) in [
        (took(500.0, 3), "four at once"),
        (Handover { bytes: 640 * MIB, ..took(1_000.0, 0) }, "ten times the bytes"),
        (Handover { bytes: MIB, new_bytes: MIB, ..took(100.0, 0) }, "a small handover that takes the usual time"),
        (Handover { least_ms: 0.0, ..took(5_000.0, 0) }, "the delay may have been in the engine"),
    ] {
        let mut bench = known(Profile::Mesh);
        bench.hand_over(20, handover);
        assert_eq!(bench.states(0), [], "{why}");
    }
}

#[test]
fn a_backlog_on_a_slow_path_does_not_excuse_it() {
    assert_eq!(known(Profile::Mesh).hand_over(3, took(4_000.0, 3)), PathState::DegradedRestricted);
}

#[test]
fn cached_prompts_do_not_set_the_expected_time_for_uncached_ones() {
    let mut bench = known(Profile::Mesh);
    bench.hand_over(40, Handover { new_bytes: MIB, ..took(2.0, 0) });
    assert_eq!(bench.hand_over(5, took(100.0, 0)), PathState::Healthy);
}

#[test]
fn invalid_times_are_discarded_and_the_reference_profile_ignores_handovers() {
    let mut bench = known(Profile::Mesh);
    for handover in [took(f64::NAN, 0), took(-1.0, 0), took(1e12, 0), Handover { least_ms: 2.0, ..took(1.0, 0) }] {
        bench.hand_over(1, handover);
    }
    assert_eq!(bench.discarded, [Discard::Invalid; 4]);
    assert_eq!(known(Profile::Reference).hand_over(9, took(9_000.0, 0)), PathState::Healthy);
}

#[test]
fn gradual_congestion_does_not_become_the_norm() {
    let mut bench = known(Profile::Mesh);
    bench.hand_over(30, took(100.0, 0));
    assert_eq!(bench.hand_over(5, took(290.0, 0)), PathState::Healthy);
    assert_eq!(bench.hand_over(5, took(760.0, 0)), PathState::DegradedRestricted);
}
