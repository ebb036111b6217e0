//! Tests of reused request ids, and of callers that go away before the response.

use super::*;

fn unheard(harness: &mut Harness, lease: &LeaseId) -> Vec<Output> {
    harness.step(Input::Unheard { lease: lease.clone() })
}

#[test]
fn request_id_can_be_reused_once_its_lease_has_ended() {
    let mut harness = Harness::new();
    let asked = harness.route(1, "refused", request("batch"));
    let asked = harness.refuse(&asked);
    assert_eq!(answer(&harness.refuse(&asked), 1).unwrap().outcome, Outcome::NoAdmissiblePool);
    harness.load("d0", 1, 10, 0);
    let larger = RouteRequest { kv_bytes: 200, ..request("batch") };
    let asked = harness.route(2, "refused", larger);
    assert_eq!(answer(&harness.grant(&asked), 2).unwrap().outcome, Outcome::Admitted);

    let (_, released) = harness.leased("released");
    harness.step(Input::Release { key: 2, lease: released.clone() });
    let (_, second) = harness.leased("released");
    assert_ne!(second, released);
    assert!(
        harness.step(Input::Release { key: 2, lease: released }).contains(&Output::Done { key: 2, changed: false })
    );

    harness.advance_ms(10_000);
    let (_, third) = harness.leased("released");
    assert_ne!(third, second, "the second has expired");
}

#[test]
fn closed_request_keeps_no_record_and_uses_no_path() {
    let mut harness = Harness::with(settings(), &["d0"]);
    let counts =
        |harness: &Harness| (harness.policy.leases_held(), harness.policy.paths_in_use().map(|(_, n)| n).sum::<u32>());
    let (record, lease) = harness.leased("a");
    harness.route(2, "asks", request("batch"));
    assert_eq!((Arc::strong_count(&record), counts(&harness)), (2, (1, 2)));
    harness.step(Input::Release { key: 3, lease });
    assert_eq!((Arc::strong_count(&record), counts(&harness)), (1, (0, 1)));
}

#[test]
fn lease_that_no_caller_received_is_released_at_once() {
    let mut harness = Harness::new();
    let (_, lease) = harness.leased("a");
    assert!(gives_back(&unheard(&mut harness, &lease), &lease));
    assert_eq!(unheard(&mut harness, &lease), []);

    let (_, later) = harness.leased("a");
    assert_ne!(later, lease);
    assert_eq!(unheard(&mut harness, &lease), [], "the later lease under the same id is kept");
    assert!(gives_back(&unheard(&mut harness, &later), &later));
}

#[test]
fn lease_that_another_caller_received_or_uses_is_kept() {
    let mut harness = Harness::new();
    let (first, lease) = harness.leased("a");
    assert_eq!(answer(&harness.route(2, "a", request("batch")), 2).unwrap(), first);
    assert_eq!(unheard(&mut harness, &lease), [], "the repeated request received the lease");
    assert!(gives_back(&unheard(&mut harness, &lease), &lease), "the second caller disconnected too");

    let (_, lease) = harness.leased("used");
    harness.step(Input::TransferStart { key: 2, lease: lease.clone(), bytes: 100 });
    assert_eq!(unheard(&mut harness, &lease), []);
}

#[test]
fn host_with_a_silent_engine_is_a_last_resort() {
    for profile in [Profile::Mesh, Profile::Reference] {
        let mut harness = Harness::with(Settings { profile, ..settings() }, &["d0", "d1"]);
        for host in ["d0", "d1"] {
            harness.report(host, PathState::Healthy, 0.0, 0.0);
        }
        harness.load("d1", 1, 2, 5);
        let silent = HostRecord { engine_silent: true, ..HostRecord::default() };
        harness.step(Input::Host { node: name("d0"), generation: 1, record: silent });
        let asked = harness.route(1, "a", request("batch"));
        let record = answer(&harness.grant(&asked), 1).unwrap();
        let busier = if profile == Profile::Mesh { "d1" } else { "d0" };
        assert_eq!(chosen(&record), Some(busier));
        let others = RouteRequest { exclude: vec![name("d1")], ..request("batch") };
        let asked = harness.route(2, "b", others);
        let record = answer(&harness.grant(&asked), 2).unwrap();
        assert_eq!((chosen(&record), record.outcome), (Some("d0"), Outcome::Admitted));
        assert!(record.candidates.iter().any(|c| c.detail.as_ref().is_some_and(|why| why.contains("fallen silent"))));
    }
}
