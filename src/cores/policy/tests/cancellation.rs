//! Requests that end early: cancelled by their caller, or cut off by the death or restart of their decode host.

use super::*;

#[test]
fn cancel_releases_the_lease_and_stops_the_transfer() {
    let mut harness = Harness::new();
    let cancel = |harness: &mut Harness, id: &str| {
        harness.step(Input::Cancel { key: 7, request_id: RequestId::new(id).unwrap() })
    };
    let asked = harness.route(1, "asking", request("batch"));
    let out = cancel(&mut harness, "asking");
    assert_eq!(answer(&out, 1), Err(RouteProblem::Cancelled(RequestId::new("asking").unwrap())));
    assert!(matches!(harness.grant(&asked).as_slice(), [Output::GiveUp(_)]));

    let (_, lease) = harness.leased("held");
    assert!(gives_back(&cancel(&mut harness, "held"), &lease));
    assert!(cancel(&mut harness, "held").contains(&Output::Done { key: 7, changed: false }));

    let (_, lease) = harness.leased("moving");
    harness.step(Input::TransferStart { key: 2, lease: lease.clone(), bytes: 100 });
    let out = cancel(&mut harness, "moving");
    let stop = Output::Stop { transfer: lease.clone(), lease: lease.clone(), cancelled: true };
    assert!(out.contains(&stop));
    assert!(gives_up(&harness.step(Input::TransferEnded { lease: lease.clone(), delivered: false }), &lease));
}

#[test]
fn a_dead_host_voids_its_leases_and_fails_its_requests_and_transfers() {
    let mut harness = Harness::with(settings(), &["d0"]);
    let (_, held) = harness.leased("held");
    let (_, moving) = harness.leased("moving");
    harness.step(Input::TransferStart { key: 2, lease: moving.clone(), bytes: 100 });
    harness.route(3, "asking", request("batch"));
    let out = harness.step(Input::PeerGone { node: name("d0"), generation: 1 });
    assert!(out.contains(&Output::Stop { transfer: moving.clone(), lease: moving, cancelled: false }));
    assert_eq!(answer(&out, 3).unwrap().outcome, Outcome::NoAdmissiblePool);
    let out = harness.step(Input::TransferStart { key: 4, lease: held, bytes: 1 });
    assert!(plan(&out).unwrap_err().to_string().contains("is gone"));
    assert_eq!(harness.policy.view().paths(harness.now).count(), 0);
}

#[test]
fn a_restarted_host_is_used_again_and_its_old_records_are_ignored() {
    let mut harness = Harness::with(settings(), &["d0"]);
    harness.report("d0", PathState::QuarantineCandidate, 0.9, 20.0);
    harness.peer("d0", 2);
    harness.step(Input::PeerGone { node: name("d0"), generation: 1 });
    let out = harness.route(1, "a", request("release"));
    assert!(ask_of(&out).is_some(), "{out:?}");
}
