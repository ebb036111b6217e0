//! Tests of a host whose engine is polled, and moves the bytes itself.

use super::*;

fn harness() -> Harness {
    Harness::new(Settings { arena_bytes: None, ..settings() })
}

fn sessions(harness: &Harness) -> u32 {
    harness.ledger.quote().active_sessions
}

/// Feeds a polled status, with the leases whose requests began before the poll.
fn read(harness: &mut Harness, active_sessions: u32, contained: &[&Lease]) {
    let word = EngineWord { active_sessions, ..EngineWord::default() };
    harness.step(Input::Read { word, contained: contained.iter().map(|lease| lease.id.clone()).collect() });
}

#[test]
fn request_is_counted_by_its_lease_until_a_poll_includes_it() {
    let mut harness = harness();
    let lease = harness.grant(PAGE_BYTES);
    assert_eq!(sessions(&harness), 1);
    read(&mut harness, 0, &[]);
    assert_eq!(sessions(&harness), 1, "not with the engine yet");
    harness.step(Input::Begun(vec![lease.id.clone()]));
    assert_eq!((harness.stage(&lease), sessions(&harness)), (Some(Stage::Delivered), 1));
    harness.advance_ms(60_000);
    harness.tick();
    assert_eq!(sessions(&harness), 1, "the lease no longer expires");
    read(&mut harness, 0, &[]);
    assert_eq!(sessions(&harness), 1, "that poll began before the request");
    read(&mut harness, 1, &[&lease]);
    assert_eq!((harness.stage(&lease), sessions(&harness)), (None, 1), "the engine counts it from now on");
    read(&mut harness, 0, &[]);
    assert_eq!(sessions(&harness), 0);
}

#[test]
fn dead_gateways_lease_is_freed_at_its_ttl_without_a_fence() {
    let mut harness = harness();
    let lease = harness.grant(PAGE_BYTES);
    harness.advance_ms(1_000);
    harness.tick();
    assert_eq!((harness.stage(&lease), sessions(&harness)), (None, 0));
    harness.step(Input::Begun(vec![lease.id.clone()]));
    read(&mut harness, 1, &[&lease]);
    assert_eq!(sessions(&harness), 1, "only the engine counts a request whose lease expired");
}

#[test]
fn a_reading_after_the_clock_was_set_back_counts_like_any_other() {
    let mut harness = harness();
    read(&mut harness, 2, &[]);
    harness.now.wall_ms -= 600_000;
    read(&mut harness, 0, &[]);
    assert_eq!(sessions(&harness), 0);
}

#[test]
fn the_first_reading_ends_a_recovery() {
    let mut harness = harness();
    harness.step(Input::Recover(LongestLease { ttl_ms: 1_024, fence_max_ms: 0 }));
    assert_eq!(harness.refusal(1), LeaseRefusal::Recovering);
    read(&mut harness, 1, &[]);
    harness.grant(1);
    assert_eq!(sessions(&harness), 2);
}
