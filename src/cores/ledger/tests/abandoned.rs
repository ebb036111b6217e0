//! Tests of leases whose holder or host stops partway.

use super::*;

/// Settings for an engine that moves its bytes itself, so that writes are not gated.
fn moves_itself() -> Settings {
    Settings { arena_bytes: None, writes_are_gated: false, ..settings() }
}

fn down() -> Input {
    Input::HolderDown { node: name("p0"), generation: 3 }
}

/// Advances the clock one millisecond at a time until the lease is freed, and returns the time that took.
fn gone_after_ms(harness: &mut Harness, lease: &Lease) -> u64 {
    for ms in 0..100_000 {
        harness.tick();
        if harness.stage(lease).is_none() {
            return ms;
        }
        harness.advance_ms(1);
    }
    panic!("{} is never free", lease.id);
}

#[test]
fn dead_holders_session_is_freed_at_its_ttl_if_the_death_goes_unreported() {
    let mut harness = Harness::new(settings());
    let lease = harness.grant(1);
    assert_eq!(gone_after_ms(&mut harness, &lease), 1_000);
}

#[test]
fn dead_holders_session_is_freed_as_soon_as_it_is_reported_down() {
    let mut harness = Harness::new(settings());
    let lease = harness.grant(1);
    harness.advance_ms(300);
    harness.step(down());
    assert_eq!(gone_after_ms(&mut harness, &lease), 0);
}

#[test]
fn fence_starts_at_expiry_or_holder_down_whichever_comes_first() {
    let mut by_notice = Harness::new(moves_itself());
    let lease = by_notice.grant(1);
    by_notice.advance_ms(300);
    by_notice.step(down());
    assert_eq!(by_notice.stage(&lease), Some(Stage::Fenced));
    assert_eq!(gone_after_ms(&mut by_notice, &lease), 5_000);

    let mut by_time = Harness::new(moves_itself());
    let lease = by_time.grant(1);
    by_time.advance_ms(1_000);
    by_time.tick();
    by_time.advance_ms(700);
    by_time.step(down());
    assert_eq!(gone_after_ms(&mut by_time, &lease), 4_300, "the notice does not restart the fence");
}

#[test]
fn a_fenced_session_is_not_granted_until_the_fence_expires() {
    let mut harness = Harness::new(Settings { max_sessions: 1, ..moves_itself() });
    harness.grant(1);
    harness.step(down());
    harness.advance_ms(4_999);
    assert_eq!(harness.refusal(1), LeaseRefusal::Sessions);
    harness.advance_ms(1);
    harness.grant(1);
}

#[test]
fn delivery_after_the_lease_has_ended_is_refused() {
    let ends: [fn(&mut Harness, &Lease); 5] = [
        |harness, _| {
            harness.advance_ms(1_000);
            harness.tick();
        },
        |harness, _| drop(harness.step(down())),
        |harness, lease| drop(harness.call("p0", LeaseCall::GiveUp(lease.id.clone()))),
        |harness, lease| drop(harness.call("p0", LeaseCall::Release(lease.id.clone()))),
        |harness, lease| assert!(harness.release(lease)),
    ];
    for end in ends {
        let mut harness = Harness::new(settings());
        let lease = harness.grant(1);
        harness.open(&lease, "p0", 1).unwrap();
        end(&mut harness, &lease);
        assert_eq!(harness.stage(&lease), Some(Stage::Fenced), "the stream has not stopped yet");
        assert!(matches!(harness.deliver(&lease), Err(OpenRefusal::Stage { stage: Stage::Fenced, .. })));
        harness.step(Input::Quiet { lease: lease.id.clone() });
        assert!(matches!(harness.deliver(&lease), Err(OpenRefusal::Unknown(_))));
    }
}

#[test]
fn bytes_that_come_after_their_lease_expired_are_refused() {
    let mut harness = Harness::new(settings());
    let lease = harness.grant(1);
    harness.advance_ms(1_000);
    assert!(matches!(harness.open(&lease, "p0", 1), Err(OpenRefusal::Unknown(_))));
    assert!(matches!(harness.deliver(&lease), Err(OpenRefusal::Unknown(_))));
}

#[test]
fn after_a_ten_second_stall_overdue_leases_end_first() {
    let mut harness = Harness::new(settings());
    let overdue = harness.grant(8 * PAGE_BYTES);
    harness.advance_ms(10_000);
    // Lease the whole arena again. The new lease gets the same pages, so the overdue one must have lost them.
    let next = harness.grant(8 * PAGE_BYTES);
    assert_eq!(next.extents, overdue.extents);
    assert!(matches!(harness.open(&overdue, "p0", 1), Err(OpenRefusal::Unknown(_))));
    assert_eq!(harness.open(&next, "p0", 1).unwrap(), next.extents);
}

#[test]
fn lease_can_be_renewed_during_its_transfer() {
    let mut harness = Harness::new(settings());
    let lease = harness.grant(1);
    harness.open(&lease, "p0", 1).unwrap();
    harness.advance_ms(900);
    let renew = LeaseCall::Renew { lease: lease.id.clone(), ttl_ms: 1_000 };
    assert_eq!(harness.call("p0", renew), LeaseCallReply::Changed(true));
    harness.advance_ms(999);
    assert!(harness.deliver(&lease).is_ok());
}

#[test]
fn a_renewal_that_comes_too_late_revives_nothing() {
    let mut harness = Harness::new(settings());
    let lease = harness.grant(1);
    harness.advance_ms(10_000);
    let renew = LeaseCall::Renew { lease: lease.id.clone(), ttl_ms: 1_000 };
    assert_eq!(harness.call("p0", renew), LeaseCallReply::Changed(false));
}

#[test]
fn lower_limit_applies_only_to_new_leases() {
    let mut harness = Harness::new(settings());
    let kept = [harness.grant(1), harness.grant(1)];
    harness.step(Input::Configure(Box::new(Settings { max_sessions: 1, ..settings() })));
    assert!(kept.iter().all(|lease| harness.stage(lease) == Some(Stage::Granted)));
    harness.release(&kept[0]);
    assert_eq!(harness.refusal(1), LeaseRefusal::Sessions);
    harness.release(&kept[1]);
    harness.grant(1);
}

#[test]
fn reload_does_not_resize_the_arena() {
    let mut harness = Harness::new(settings());
    let grown = Settings { arena_bytes: Some(80 * PAGE_BYTES), kv_bytes: 80 * PAGE_BYTES, ..settings() };
    harness.step(Input::Configure(Box::new(grown)));
    assert_eq!(harness.refusal(9 * PAGE_BYTES), LeaseRefusal::Size);
}
