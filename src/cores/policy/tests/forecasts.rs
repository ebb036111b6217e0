//! An agent decides from a gateway's figures, for a class that only the gateway defines.

use seam_types::model::Workload;

use super::lease_requests::{asks, harness};
use super::*;
use crate::policy::forecast::{Forecast, PathEstimate, Unavailable};

/// d0 is healthy and busy, d1 is jittery, and the gateway finds d2 full.
fn serve(harness: &mut Harness, transfer_sla_ms: f64, jitter_tolerance: f64) -> Vec<Output> {
    let health = PathHealth {
        state: PathState::DegradedRestricted,
        gfs: 0.5,
        p99_latency_ms: 1_500.0,
        jitter_ms: 600.0,
        sample_count: 30,
        ..PathHealth::UNKNOWN
    };
    let healthy = PathEstimate { cost_ms: Some(800), predicted_ms: 20, ..PathEstimate::default() };
    let jittery = PathEstimate {
        cost_ms: Some(40),
        refused_cost_ms: Some(6_540),
        predicted_ms: 320,
        health: Some(health),
        ..healthy
    };
    let full = PathEstimate { unavailable: Some(Unavailable::Full), ..PathEstimate::default() };
    let workload =
        Arc::new(Workload { name: "own".parse().unwrap(), jitter_tolerance, ..builtin_workloads().remove(0) });
    let hosts = vec![(name("d0"), healthy), (name("d1"), jittery), (name("d2"), full)];
    let request = RouteRequest { exclude: vec![name("d1"), name("d2")], ..request("own") };
    let forecast = Forecast { workload, transfer_sla_ms, hosts, preferred: None };
    let input = Input::Serve {
        key: 1,
        request_id: "a".parse().unwrap(),
        request,
        traceparent: None,
        forecast: Some(forecast.into()),
    };
    let mut out = Vec::new();
    harness.policy.step(harness.now, input, &mut out);
    out
}

#[test]
fn the_limits_of_the_class_decide_and_the_record_has_the_true_reason() {
    for (sla_ms, tolerance, host, expected) in [
        (100.0, 1.0, "d0", "d1: refused, p99 1500.00 ms > 100.00 ms allowed for own"),
        (5_000.0, 0.2, "d0", "d1: refused, jitter 600.00 ms > 125.00 ms allowed for own"),
        (5_000.0, 1.0, "d1", "d1 was chosen: d0 is the healthiest, but ranks behind it: gateway cost 800 ms > 40 ms"),
    ] {
        let mut harness = harness(&["d0", "d1", "d2"]);
        harness.load("d0", 1, 2, 6);
        harness.policy.settings.mover = seam_types::model::Mover::Engine;
        let out = serve(&mut harness, sla_ms, tolerance);
        let record = answer(&harness.grant(&out), 1).unwrap();
        let text = Vec::from_iter(explain::explain(&record).split_whitespace()).join(" ");
        assert!(chosen(&record) == Some(host) && text.contains(expected), "{text}");
        assert!(text.contains("d2: refused, its engine is full") && !text.contains("override"), "{text}");
        assert_eq!(Vec::from_iter(record.candidates.iter().map(|it| it.predicted_ms)), [Some(20.0), Some(320.0), None]);
    }
}

#[test]
fn a_path_beyond_the_limits_is_the_last_resort_of_a_request_that_others_refuse() {
    let mut harness = harness(&["d0", "d1", "d2"]);
    let out = serve(&mut harness, 100.0, 1.0);
    let out = harness.refuse_ask(&asks(&out)[0].1, LeaseRefusal::Sessions);
    let record = answer(&harness.grant(&out), 1).unwrap();
    assert_eq!((chosen(&record), record.outcome), (Some("d1"), Outcome::AdmittedLeastBad));
}
