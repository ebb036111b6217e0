//! Tests of crash recovery.

use super::*;

/// Creates a recovering ledger whose previous incarnation had this longest TTL.
fn restarted(settings: Settings, longest_ttl_ms: u64) -> Harness {
    let mut harness = Harness::new(settings);
    harness.step(Input::Recover(LongestLease { ttl_ms: longest_ttl_ms, fence_max_ms: 0 }));
    harness
}

fn earlier_incarnation(number: u64) -> LeaseId {
    LeaseId { node: name("d0"), generation: 6, number }
}

#[test]
fn nothing_is_granted_until_the_longest_lease_and_its_fence_are_over() {
    let mut harness = restarted(settings(), 1_024);
    assert_eq!(harness.ledger.deadline(), Some(harness.now.mono.plus_ms(1_024 + 5_000)));
    harness.advance_ms(6_023);
    assert_eq!(harness.refusal(1), LeaseRefusal::Recovering);
    harness.advance_ms(1);
    harness.grant(1);
}

#[test]
fn implausibly_long_recovery_wait_is_capped() {
    let mut harness = restarted(settings(), u64::MAX);
    harness.advance_ms(65_536 + 5_000);
    harness.grant(1);
}

#[test]
fn recovery_waits_for_the_longer_of_the_old_and_new_fence() {
    for (noted_ms, waited_ms) in [(0, 5_000), (4_000, 5_000), (30_000, 30_000), (u64::MAX, 3_600_000)] {
        let mut harness = Harness::new(Settings { arena_bytes: None, writes_are_gated: false, ..settings() });
        harness.step(Input::Recover(LongestLease { ttl_ms: 1_024, fence_max_ms: noted_ms }));
        harness.advance_ms(1_024 + waited_ms - 1);
        assert_eq!(harness.refusal(1), LeaseRefusal::Recovering, "{noted_ms}");
        harness.advance_ms(1);
        harness.grant(1);
    }
}

#[test]
fn longer_fence_is_persisted_for_existing_leases_but_a_shorter_one_is_not() {
    let mut harness = Harness::new(settings());
    let set = |fence_max_ms| Input::Configure(Box::new(Settings { fence_max_ms, ..settings() }));
    let noted =
        |out: Vec<Output>| out.into_iter().find_map(|o| if let Output::Longest(it) = o { Some(it) } else { None });
    assert_eq!(noted(harness.step(set(6_000))), None, "nothing was granted");
    harness.grant(1);
    assert_eq!(noted(harness.step(set(4_000))), None);
    let longest = LongestLease { ttl_ms: 1_024, fence_max_ms: 9_000 };
    assert_eq!(noted(harness.step(set(9_000))), Some(longest));
    assert_eq!(noted(harness.step(set(9_000))), None, "already persisted");
}

#[test]
fn recovering_host_reports_itself_full() {
    let mut harness = Harness::new(settings());
    let published =
        |out: Vec<Output>| out.into_iter().find_map(|o| if let Output::Load(load) = o { Some(load) } else { None });
    let load = published(harness.step(Input::Recover(LongestLease { ttl_ms: 1_000, fence_max_ms: 5_000 }))).unwrap();
    assert_eq!((load.active_sessions, load.max_sessions, load.kv_bytes_free), (2, 2, 0));
    let LeaseReply::Refused { quote: Some(quote), .. } = harness.ask(1) else { panic!("granted, or no quote") };
    assert_eq!((quote.active_sessions, quote.max_sessions, quote.kv_bytes_free), (2, 2, 0));
    harness.advance_ms(6_000);
    let load = published(harness.tick()).unwrap();
    assert_eq!((load.active_sessions, load.kv_bytes_free), (0, 8 * PAGE_BYTES), "published as soon as recovery ends");
}

#[test]
fn the_engines_report_ends_the_wait_and_its_sessions_count() {
    let mut harness = restarted(settings(), 60_000);
    let word = EngineWord { active_sessions: 1, as_of_ms: Some(harness.now.wall_ms), ..EngineWord::default() };
    assert!(harness.engine(word));
    assert!(!harness.ledger.is_recovering());
    harness.grant(1);
    assert_eq!(harness.refusal(1), LeaseRefusal::Sessions);
}

#[test]
fn a_reading_that_the_engine_took_before_the_restart_does_not_end_the_wait() {
    let mut harness = restarted(settings(), 60_000);
    assert!(harness.engine(EngineWord { as_of_ms: Some(harness.now.wall_ms - 1), ..EngineWord::default() }));
    assert_eq!(harness.refusal(1), LeaseRefusal::Recovering);
    assert!(harness.engine(EngineWord::default()), "a report without a timestamp counts as current");
    harness.grant(1);
}

#[test]
fn pages_of_old_leases_that_the_engine_still_names_are_not_reallocated() {
    let mut harness = restarted(settings(), 1_024);
    let names =
        |leases: Vec<LeaseId>| EngineWord { active_sessions: 1, adopted: Some(leases), ..EngineWord::default() };
    harness.advance_ms(6_000);
    assert!(harness.engine(names(vec![earlier_incarnation(3)])));
    harness.advance_ms(6_000);
    assert_eq!(harness.refusal(1), LeaseRefusal::Recovering, "each such report restarts the wait");
    assert!(harness.engine(names(vec![])));
    harness.grant(1);
}

#[test]
fn without_an_arena_a_report_that_lists_old_leases_ends_the_wait() {
    let own_memory = Settings { arena_bytes: None, writes_are_gated: false, ..settings() };
    let mut harness = restarted(own_memory, 1_024);
    let word = EngineWord { active_sessions: 1, adopted: Some(vec![earlier_incarnation(3)]), ..EngineWord::default() };
    assert!(harness.engine(word));
    harness.grant(1);
    assert_eq!(harness.refusal(1), LeaseRefusal::Sessions);
}

#[test]
fn longest_ttl_is_persisted_before_its_lease_is_returned() {
    let mut harness = Harness::new(settings());
    let ask = |ask, ttl_ms| LeaseAsk {
        holder: name("p0"),
        holder_generation: 3,
        ask,
        request_id: RequestId::new("r").unwrap(),
        kv_bytes: 1,
        ttl_ms,
        model: None,
    };
    let mut noted = |call| {
        let out = harness.step(Input::Call { key: 1, from: name("p0"), call });
        let note = out.iter().position(|o| matches!(o, Output::Longest(_)));
        let reply = out.iter().position(|o| matches!(o, Output::Reply { .. })).unwrap();
        assert!(note.is_none_or(|note| note < reply));
        note.map(|note| out[note].clone())
    };
    let longest = |ttl_ms| Some(Output::Longest(LongestLease { ttl_ms, fence_max_ms: 5_000 }));
    assert_eq!(noted(LeaseCall::Ask(ask(1, 900))), longest(1_024));
    assert_eq!(noted(LeaseCall::Ask(ask(2, 1_024))), None, "within the persisted TTL");
    let lease = LeaseId { node: name("d0"), generation: 7, number: 2 };
    let longer = LeaseCall::Renew { lease, ttl_ms: 50_000 };
    assert_eq!(noted(longer), longest(65_536));
}

#[test]
fn recovery_is_needed_only_after_deliveries_or_possible_writes() {
    let mut harness = Harness::new(settings());
    let lease = harness.grant(1);
    assert!(harness.ledger.leaves_nothing(), "with the agent gone, nothing can be written into it");
    harness.deliver(&lease).unwrap();
    assert!(!harness.ledger.leaves_nothing(), "the engine still has it");
    harness.release(&lease);
    assert!(harness.ledger.leaves_nothing());

    let mut moves_itself = Harness::new(Settings { arena_bytes: None, writes_are_gated: false, ..settings() });
    moves_itself.grant(1);
    assert!(!moves_itself.ledger.leaves_nothing(), "its holder's engine may still write");
    assert!(!restarted(settings(), 1).ledger.leaves_nothing(), "the previous incarnation's leases are unknown");
}
