//! Tests of the rules that avoid delays: stale capacity reports, narrow neighbouring paths, and the second lease
//! request.

use seam_types::model::{Blame, ObservedPath, PathsRecord};

use super::lease_requests::{asks, harness};
use super::*;

fn serve(harness: &mut Harness, id: &str) -> Vec<Output> {
    harness.step(Input::Serve {
        key: 1,
        request_id: id.parse().unwrap(),
        request: request("interactive"),
        traceparent: None,
        forecast: None,
    })
}

#[test]
fn host_with_a_stale_full_report_is_asked_for_a_lease() {
    for full in [load_record(2, 8), LoadRecord { kv_bytes_free: 0, ..load_record(2, 0) }] {
        let mut harness = harness(&["d0"]);
        harness.step(Input::Load { node: name("d0"), generation: 1, record: full });
        assert_eq!(asks(&serve(&mut harness, "a")), [], "the report is fresh");
        harness.advance_ms(full::FULL_FOR_MS);
        assert_eq!(
            asks(&harness.route(1, "a", request("batch"))),
            [],
            "a class without least-bad still trusts the report"
        );
        let (_, ask) = asks(&serve(&mut harness, "a")).remove(0);
        assert_eq!(answer(&harness.refuse_ask(&ask, LeaseRefusal::Sessions), 1).unwrap().lease, None);

        harness.advance_ms(5_000);
        harness.healthy("d0");
        let dry = harness.route(1, "b", RouteRequest { dry_run: true, ..request("batch") });
        assert_eq!(answer(&dry, 1).unwrap().outcome, Outcome::NoAdmissiblePool, "a dry run trusts the report");
        let (host, ask) = asks(&harness.route(1, "b", request("batch"))).remove(0);
        assert!(answer(&harness.answer_ask(&host, &ask, 100), 1).unwrap().lease.is_some());
    }
}

#[test]
fn no_full_host_is_asked_while_a_degraded_one_has_capacity() {
    let mut harness = harness(&["spare", "full"]);
    harness.report("spare", PathState::DegradedRestricted, 0.5, 0.1);
    harness.load("full", 1, 2, 8);
    harness.advance_ms(1_000);
    assert_eq!(asks(&serve(&mut harness, "a")).into_iter().map(|(host, _)| host).collect::<Vec<_>>(), [name("spare")]);
}

#[test]
fn long_transfer_goes_to_a_busier_host_if_that_is_much_faster() {
    // 500 MB take 40 ms.
    for (there_bytes, taken) in [(400_000_000, "d0"), (100, "d1")] {
        let mut harness = harness(&["d0", "d1"]);
        harness.load("d1", 1, 2, 6);
        assert_eq!(asks(&serve(&mut harness, "short")).len(), 1);
        let record = LoadRecord { inbound_bytes: 500_000_000, ..load_record(2, 0) };
        harness.step(Input::Load { node: name("d0"), generation: 1, record });
        let asked = asks(&serve(&mut harness, "long"));
        harness.answer_ask(&asked[0].0, &asked[0].1, 500_000_000);
        let out = harness.answer_ask(&asked[1].0, &asked[1].1, there_bytes);
        assert_eq!(chosen(&answer(&out, 1).unwrap()), Some(taken));
    }
}

#[test]
fn two_equally_bad_hosts_are_both_asked_for_a_lease() {
    let mut harness = harness(&["d0", "d1"]);
    harness.report("d0", PathState::DegradedRestricted, 0.5, 0.1);
    harness.report("d1", PathState::DegradedRestricted, 0.5, 0.1);
    assert_eq!(asks(&serve(&mut harness, "b")).len(), 2);
}

#[test]
fn host_that_two_observers_find_narrow_ranks_last_despite_a_healthy_path() {
    let mut harness = harness(&["d0", "d1"]);
    harness.load("d1", 1, 2, 4);
    let [one, two] = ["p1", "p2"].map(|source| {
        let health =
            PathHealth { state: PathState::DegradedRestricted, bandwidth_ratio: Some(0.2), ..PathHealth::UNKNOWN };
        let paths = vec![ObservedPath { path: PathId { source: name(source), ..path("d0") }, health }];
        harness.step(Input::Paths { observer: name(source), record: PathsRecord { chunk: 0, paths } });
        answer(&harness.route(1, "x", RouteRequest { dry_run: true, ..request("batch") }), 1).unwrap()
    });
    assert_eq!((chosen(&one), chosen(&two)), (Some("d0"), Some("d1")));
    let left = &two.candidates[0];
    assert_eq!((left.blame, left.skipped_reason), (Some(Blame::Destination), Some(Skipped::LastResort)));
    assert!(explain::explain(&two).contains("transfers crawl or fail on other paths"));
}
