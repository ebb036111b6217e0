//! Transfers: from a lease to the last attempt.

use super::*;

#[test]
fn a_transfer_uses_a_lease_once_and_within_its_size() {
    let mut harness = Harness::new();
    let (_, lease) = harness.leased("a");
    let start = |bytes| Input::TransferStart { key: 2, lease: lease.clone(), bytes };
    assert!(matches!(plan(&harness.step(start(101))), Err(TransferProblem::Size { found: 101, limit: 100, .. })));
    let first = plan(&harness.step(start(100))).unwrap();
    assert_eq!((first.lease.id, first.deadline_ms), (lease.clone(), 2_000));
    assert!(plan(&harness.step(start(100))).unwrap_err().to_string().contains("being used"));
    harness.step(Input::TransferEnded { lease: lease.clone(), delivered: true });
    assert!(plan(&harness.step(start(100))).unwrap_err().to_string().contains("were delivered"));
    let stranger = LeaseId { number: 99, ..lease.clone() };
    let out = harness.step(Input::TransferStart { key: 2, lease: stranger, bytes: 1 });
    assert!(matches!(plan(&out), Err(TransferProblem::Unknown(_))));
}

#[test]
fn an_expired_lease_cannot_be_used() {
    let mut harness = Harness::new();
    let (_, lease) = harness.leased("a");
    harness.advance_ms(10_000);
    let out = harness.step(Input::TransferStart { key: 2, lease, bytes: 1 });
    assert!(plan(&out).unwrap_err().to_string().contains("has expired"), "{out:?}");
}

#[test]
fn failed_attempt_is_retried_elsewhere_with_linked_records() {
    let mut harness = Harness::new();
    let (record, lease) = harness.leased("a");
    harness.step(Input::TransferStart { key: 2, lease: lease.clone(), bytes: 100 });
    harness.advance_ms(1_500);
    let out = harness.step(Input::TransferFailed { key: 2, lease: lease.clone(), detail: "d0 is gone".into() });
    assert!(gives_up(&out, &lease), "abandoned, not released: its bytes may have arrived");
    let (node, _) = ask_of(&out).unwrap();
    assert_ne!(node, lease.node);
    let out = harness.grant(&out);
    let next = plan(&out).unwrap();
    assert_eq!((next.deadline_ms, &next.lease.id.node), (2_500, &node));
    let second = out.iter().find_map(|o| if let Output::Decided(r) = o { Some(r.clone()) } else { None }).unwrap();
    assert_eq!((second.attempt, second.parent.as_ref()), (2, Some(&record.id)));
    let failed = second.candidates.iter().find(|c| c.target.node.as_ref() == Some(&lease.node)).unwrap();
    assert!(failed.detail.as_ref().unwrap().contains("attempt 1 of this request failed here: d0 is gone"));
    let out = harness.step(Input::TransferFailed { key: 2, lease: next.lease.id, detail: "again".into() });
    assert!(plan(&out).unwrap_err().to_string().contains("no attempt is left after attempt 2"));
}

#[test]
fn waiting_for_the_source_extends_the_budget_and_the_lease() {
    let mut harness = Harness::new();
    let (_, lease) = harness.leased("a");
    let waited = |ms| Input::TransferWaited { lease: lease.clone(), ms };
    assert!(harness.step(waited(500)).is_empty(), "waiting before the transfer starts extends nothing");
    harness.step(Input::TransferStart { key: 2, lease: lease.clone(), bytes: 100 });
    for _ in 0..60 {
        harness.advance_ms(500);
        let out = harness.step(waited(500));
        // Each time the whole budget of 4 s is left.
        let renewed = out.iter().filter(|output| matches!(output, Output::Renew { ttl_ms, .. } if *ttl_ms <= 5_000));
        assert!(renewed.count() <= 1);
    }
    harness.advance_ms(3_000);
    let out = harness.step(Input::TransferFailed { key: 2, lease: lease.clone(), detail: "slow".into() });
    let next = plan(&harness.grant(&out)).unwrap();
    assert_eq!(next.deadline_ms, 1_000);
    assert!(harness.step(waited(500)).is_empty(), "a finished attempt extends nothing");
}

#[test]
fn a_spent_budget_ends_a_transfer() {
    let mut harness = Harness::new();
    let (_, lease) = harness.leased("a");
    harness.step(Input::TransferStart { key: 2, lease: lease.clone(), bytes: 100 });
    harness.advance_ms(4_000);
    let out = harness.step(Input::TransferFailed { key: 2, lease, detail: "slow".into() });
    assert!(plan(&out).unwrap_err().to_string().contains("budget is spent"));
}

#[test]
fn stopping_a_retry_identifies_the_transfer_by_its_first_lease() {
    let mut harness = Harness::new();
    let (_, first) = harness.leased("a");
    harness.step(Input::TransferStart { key: 2, lease: first.clone(), bytes: 100 });
    let out = harness.step(Input::TransferFailed { key: 2, lease: first.clone(), detail: "x".into() });
    let second = plan(&harness.grant(&out)).unwrap().lease.id;
    let out = harness.step(Input::Cancel { key: 7, request_id: RequestId::new("a").unwrap() });
    assert!(out.contains(&Output::Stop { transfer: first, lease: second, cancelled: true }));
}

#[test]
fn lease_granted_after_the_budget_is_abandoned_unused() {
    let mut harness = Harness::new();
    let (_, first) = harness.leased("a");
    harness.step(Input::TransferStart { key: 2, lease: first.clone(), bytes: 100 });
    harness.advance_ms(3_900);
    let asked = harness.step(Input::TransferFailed { key: 2, lease: first, detail: "x".into() });
    harness.advance_ms(200);
    let out = harness.grant(&asked);
    assert!(plan(&out).unwrap_err().to_string().contains("budget is spent"));
    assert!(out.iter().any(|o| matches!(o, Output::GiveUp(_))));
}
