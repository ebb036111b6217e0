//! KV that engines hand each other is held to what its own path gave before.

use seam::health::Handover;

use super::*;

/// 64 MiB beside so many others of that size.
fn took(ms: f64, others: u64) -> Handover {
    Handover { least_ms: ms, most_ms: ms, bytes: 64 * MIB, new_bytes: 64 * MIB, beside_bytes: others * 64 * MIB }
}

impl Bench {
    /// One a second, with a probe that finds nothing wrong.
    fn hand_over(&mut self, times: usize, handover: Handover) -> PathState {
        for _ in 0..times {
            self.until(self.ms() + 1_000);
            self.sample(probe(0, 0.2));
            self.step(Input::Handover { path: path(0), handover });
        }
        self.state(0)
    }
}

/// A path that takes 100 ms, twenty times what the wire would.
fn known(profile: Profile) -> Bench {
    let mut bench = Bench::new(profile, 2, 100.0);
    assert_eq!(bench.hand_over(12, took(100.0, 0)), PathState::Healthy);
    bench
}

#[test]
fn a_path_whose_handovers_take_ten_times_as_long_is_left_after_three_and_comes_back_without_work() {
    let mut bench = known(Profile::Mesh);
    assert_eq!(bench.hand_over(2, took(1_000.0, 0)), PathState::Healthy);
    assert_eq!(bench.hand_over(1, took(1_000.0, 0)), PathState::DegradedRestricted);
    assert_eq!(bench.newest.as_ref().unwrap().health.bandwidth_ratio, Some(0.175));
    assert_eq!(bench.hand_over(100, took(1_000.0, 0)), PathState::DegradedRestricted, "it does not become usual");
    for _ in 0..71 {
        bench.until(bench.ms() + 1_000);
        bench.sample(probe(0, 0.2));
    }
    assert_eq!(bench.states(0), [PathState::DegradedRestricted, PathState::DegradedUsable, PathState::Healthy]);
    assert_eq!(bench.states(1), []);
}

#[test]
fn load_size_and_doubt_are_no_fault_of_a_path() {
    for (handover, why) in [
        (took(500.0, 3), "four at once"),
        (Handover { bytes: 640 * MIB, ..took(1_000.0, 0) }, "ten times the bytes"),
        (Handover { bytes: MIB, new_bytes: MIB, ..took(100.0, 0) }, "few bytes take as long"),
        (Handover { least_ms: 0.0, ..took(5_000.0, 0) }, "it may have been the engine"),
    ] {
        let mut bench = known(Profile::Mesh);
        bench.hand_over(20, handover);
        assert_eq!(bench.states(0), [], "{why}");
    }
}

#[test]
fn what_piles_up_on_a_slow_path_does_not_excuse_it() {
    assert_eq!(known(Profile::Mesh).hand_over(3, took(4_000.0, 3)), PathState::DegradedRestricted);
}

#[test]
fn prompts_that_were_cached_set_no_pace_for_those_that_are_not() {
    let mut bench = known(Profile::Mesh);
    bench.hand_over(40, Handover { new_bytes: MIB, ..took(2.0, 0) });
    assert_eq!(bench.hand_over(5, took(100.0, 0)), PathState::Healthy);
}

#[test]
fn times_that_cannot_be_are_discarded_and_the_reference_knows_no_handovers() {
    let mut bench = known(Profile::Mesh);
    for handover in [took(f64::NAN, 0), took(-1.0, 0), took(1e12, 0), Handover { least_ms: 2.0, ..took(1.0, 0) }] {
        bench.hand_over(1, handover);
    }
    assert_eq!(bench.discarded, [Discard::Invalid; 4]);
    assert_eq!(known(Profile::Reference).hand_over(9, took(9_000.0, 0)), PathState::Healthy);
}

#[test]
fn congestion_that_builds_up_over_seconds_does_not_become_usual() {
    let mut bench = known(Profile::Mesh);
    bench.hand_over(30, took(100.0, 0));
    assert_eq!(bench.hand_over(5, took(290.0, 0)), PathState::Healthy);
    assert_eq!(bench.hand_over(5, took(760.0, 0)), PathState::DegradedRestricted);
}
