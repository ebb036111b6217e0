//! Requests that a gateway routes: the least bad path as a fallback, and engines that move the bytes themselves.

use super::*;

#[test]
fn serve_takes_the_least_bad_path_for_any_class() {
    let mut harness = Harness::with(Settings { profile: Profile::Mesh, ..settings() }, &["d0", "d1"]);
    for (host, gfs) in [("d0", 0.6), ("d1", 0.5)] {
        harness.report(host, PathState::DegradedRestricted, gfs, 9.0);
    }
    let asked = harness.route(1, "refused", request("interactive"));
    assert_eq!(answer(&asked, 1).unwrap().outcome, Outcome::NoAdmissiblePool);
    let serve = Input::Serve {
        key: 2,
        request_id: RequestId::new("served").unwrap(),
        request: request("interactive"),
        traceparent: None,
        forecast: None,
    };
    let asked = harness.step(serve);
    let record = answer(&harness.grant(&asked), 2).unwrap();
    assert_eq!((record.outcome, chosen(&record)), (Outcome::AdmittedLeastBad, Some("d1")));
    assert!(record.lease.is_some());
}

#[test]
fn slight_jitter_does_not_rule_out_a_second_host_where_engines_move_the_bytes() {
    for (mover, state, hosts) in [
        (Mover::Engine, PathState::Healthy, 2),
        (Mover::Engine, PathState::DegradedUsable, 1),
        (Mover::Seam, PathState::Healthy, 1),
    ] {
        let mut harness = Harness::with(Settings { profile: Profile::Mesh, mover, ..settings() }, &["d0", "d1"]);
        harness.report("d0", PathState::Healthy, 0.01, 0.2);
        harness.report("d1", state, 0.08, 1.5);
        let out = harness.route(1, "a", request("interactive"));
        assert_eq!(out.iter().filter(|one| matches!(one, Output::Ask { .. })).count(), hosts, "{mover:?} {state:?}");
    }
}
