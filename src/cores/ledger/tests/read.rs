//! Tests of a host whose engine is polled, and moves the bytes itself.

use super::*;

fn desk() -> Desk {
    Desk::new(Settings { arena_bytes: None, ..settings() })
}

fn sessions(desk: &Desk) -> u32 {
    desk.ledger.quote().active_sessions
}

/// Feeds a polled status, with the leases whose requests began before the poll.
fn read(desk: &mut Desk, active_sessions: u32, contained: &[&Lease]) {
    let word = EngineWord { active_sessions, ..EngineWord::default() };
    desk.step(Input::Read { word, contained: contained.iter().map(|lease| lease.id.clone()).collect() });
}

#[test]
fn a_request_counts_once_from_its_lease_to_the_first_reading_that_contains_it() {
    let mut desk = desk();
    let lease = desk.grant(PAGE_BYTES);
    assert_eq!(sessions(&desk), 1);
    read(&mut desk, 0, &[]);
    assert_eq!(sessions(&desk), 1, "not with the engine yet");
    desk.step(Input::Begun(vec![lease.id.clone()]));
    assert_eq!((desk.stage(&lease), sessions(&desk)), (Some(Stage::Delivered), 1));
    desk.pass(60_000);
    desk.tick();
    assert_eq!(sessions(&desk), 1, "it no longer ends by itself");
    read(&mut desk, 0, &[]);
    assert_eq!(sessions(&desk), 1, "that reading had begun before it");
    read(&mut desk, 1, &[&lease]);
    assert_eq!((desk.stage(&lease), sessions(&desk)), (None, 1), "the engine counts it from now on");
    read(&mut desk, 0, &[]);
    assert_eq!(sessions(&desk), 0);
}

#[test]
fn dead_gateways_lease_is_freed_at_its_ttl_without_a_fence() {
    let mut desk = desk();
    let lease = desk.grant(PAGE_BYTES);
    desk.pass(1_000);
    desk.tick();
    assert_eq!((desk.stage(&lease), sessions(&desk)), (None, 0));
    desk.step(Input::Begun(vec![lease.id.clone()]));
    read(&mut desk, 1, &[&lease]);
    assert_eq!(sessions(&desk), 1, "a request that came too late is the engine's to count");
}

#[test]
fn a_reading_after_the_clock_was_set_back_counts_like_any_other() {
    let mut desk = desk();
    read(&mut desk, 2, &[]);
    desk.now.wall_ms -= 600_000;
    read(&mut desk, 0, &[]);
    assert_eq!(sessions(&desk), 0);
}

#[test]
fn the_first_reading_ends_a_recovery() {
    let mut desk = desk();
    desk.step(Input::Recover(LongestLease { ttl_ms: 1_024, fence_max_ms: 0 }));
    assert_eq!(desk.refusal(1), LeaseRefusal::Recovering);
    read(&mut desk, 1, &[]);
    desk.grant(1);
    assert_eq!(sessions(&desk), 2);
}
