//! Working sets: the cost of evicting conversations in progress, and the wait of new ones.

use super::*;

/// Engines with a cache of 10,000 tokens, of which conversations may fill 9,500. A pause lasts at most 330 ms.
fn small_caches<const N: usize>(names: [&str; N]) -> Gateway {
    let mut status = EngineStatus { is_pooled: true, ..worker() };
    (status.load.max_sessions, status.load.kv_tokens, status.load.kv_tokens_free) = (0, 10_000, 10_000);
    Gateway::direct(names.map(|engine| (engine, status.clone())))
}

/// Turn `turn` of a conversation that begins with `tokens`.
fn turn(letter: char, tokens: usize, turn: usize) -> Demand {
    runs(&[(letter, tokens + 128 * turn)])
}

/// Serves ten turns, which shows that conversations return, and leaves the eleventh running.
fn converse_as(gateway: &mut Gateway, (letter, tokens): (char, usize), client: u64, class: Class) -> u64 {
    let mut request = 0;
    for number in 0..=10 {
        (request, _) = gateway.begin_as(&Demand { client, ..turn(letter, tokens, number) }, class, None);
        gateway.send(Input::FirstByte(request));
        if number < 10 {
            gateway.end(request);
        }
    }
    request
}

fn converse(gateway: &mut Gateway, letter: char, tokens: usize) -> u64 {
    converse_as(gateway, (letter, tokens), 0, Class::FIRST)
}

/// One engine, whose running conversation leaves 860 tokens spare.
fn nearly_full() -> (Gateway, u64) {
    let mut gateway = small_caches(["w0"]);
    let running = converse(&mut gateway, 'a', 7_360);
    (gateway, running)
}

#[test]
fn a_new_conversation_waits_until_one_in_progress_has_ended() {
    let (mut gateway, running) = nearly_full();
    let (other, _) = gateway.stream(&short(), 0);
    let new = gateway.begin(&long('b'), "wait");
    gateway.end(running);
    assert_eq!(gateway.hand_off(), NOBODY, "the conversation may continue");
    assert_eq!(gateway.serve(&turn('a', 7_360, 11), 0), "aggregated w0", "its next turn passes the new one");
    assert_eq!(gateway.at(250).hand_off(), NOBODY);
    assert_eq!(gateway.at(500).hand_off(), [new]);
    let why = gateway.end(new).attempts.remove(0).decode_why;
    assert!(why.ends_with("500 ms in the gateway's queue, so that the conversations in progress stay cached"), "{why}");
    gateway.end(other);
    assert_eq!((gateway.fleet().deferred_requests(), gateway.fleet().is_idle()), (1, true));
}

#[test]
fn an_idle_engine_takes_a_new_conversation_at_once() {
    let (mut gateway, running) = nearly_full();
    let new = gateway.begin(&long('b'), "wait");
    gateway.end(running);
    assert_eq!(gateway.hand_off(), [new]);
}

#[test]
fn the_wait_is_bounded_and_leaves_half_of_every_limit() {
    let limited = |wait_ms, new_conversation_wait_ms| Rules { wait_ms, new_conversation_wait_ms, ..Rules::default() };
    for (rules, deadline_ms, expected_ms) in [
        (Rules::default(), None, 30_000),
        (Rules::default(), Some(5_000), 2_500),
        (limited(4_000, 30_000), None, 2_000),
        (limited(4_000, 700), None, 700),
    ] {
        let mut gateway = nearly_full().0.with_rules(rules);
        let (new, _) = gateway.begin_as(&long('b'), Class::FIRST, deadline_ms.map(|ms| NOW.plus_ms(ms)));
        assert_eq!(*gateway.step(new), Step::Wait(NOW.plus_ms(expected_ms)));
        assert_eq!(gateway.at(expected_ms).next(new, StepResult::Waited), "aggregated w0");
    }
    for rules in [limited(0, 30_000), limited(4_000, 0), Rules { policy: Policy::RoundRobin, ..Rules::default() }] {
        nearly_full().0.with_rules(rules).begin(&long('b'), "aggregated w0");
    }
}

#[test]
fn nothing_waits_unless_conversations_return() {
    let mut gateway = small_caches(["w0"]);
    for letter in 'a'..='z' {
        assert_eq!(gateway.serve(&turn(letter, 4_000, 0), 0), "aggregated w0");
        assert_eq!(gateway.stream(&turn(letter.to_ascii_uppercase(), 4_000, 0), 0).1, "aggregated w0");
    }
}

#[test]
fn turns_that_return_only_after_a_long_pause_are_no_working_set() {
    let mut gateway = small_caches(["w0"]);
    gateway.stream(&short(), 0);
    for number in 0..20 {
        gateway.after(1_000).serve(&turn('a', 7_360, number), 0);
    }
    gateway.begin(&turn('b', 7_360, 0), "aggregated w0");
}

#[test]
fn new_conversations_of_like_size_keep_their_order() {
    let (mut gateway, _) = nearly_full();
    gateway.begin(&turn('x', 5_000, 0), "wait");
    assert_eq!(gateway.clone().route(&turn('y', 600, 0)), "aggregated w0");
    gateway.begin(&long('b'), "wait");
    assert_eq!(gateway.route(&turn('c', 500, 0)), "aggregated w0");
    gateway.begin(&turn('d', 600, 0), "wait");
}

#[test]
fn a_new_conversation_waits_only_for_its_own_client_and_class() {
    let batch = Class { urgency: 10, leaves: 0.0 };
    let (mut gateway, _) = nearly_full();
    assert_eq!(gateway.route(&Demand { client: 7, ..long('b') }), "aggregated w0", "another client");

    let mut gateway = small_caches(["w0"]);
    converse_as(&mut gateway, ('a', 3_000), 0, batch);
    converse(&mut gateway, 'b', 3_000);
    assert_eq!(gateway.route(&long('c')), "aggregated w0", "a less urgent class fills the cache too");
    assert_eq!(gateway.begin_as(&long('d'), batch, None).1, "wait");

    let mut gateway = small_caches(["w0"]);
    converse_as(&mut gateway, ('a', 64), 7, Class::FIRST);
    converse(&mut gateway, 'b', 6_000);
    assert_eq!(gateway.route(&Demand { client: 7, ..long('c') }), "aggregated w0", "it has far less than its share");
    gateway.begin(&long('d'), "wait");
}

#[test]
fn a_prompt_goes_where_it_evicts_no_conversation() {
    let with = |evict_percent| {
        let weights = Weights { evict_percent, context_percent: 0, ..Weights::default() };
        let rules = Rules { weights, new_conversation_wait_ms: 0, ..Rules::default() };
        let mut gateway = small_caches(["w0", "w1"]).with_rules(rules);
        let paused = converse(&mut gateway, 'a', 7_360);
        assert_eq!(gateway.stream(&short(), 0).1, "aggregated w1");
        gateway.end(paused);
        gateway.start(&turn('b', 4_000, 0))
    };
    assert_eq!([with(200), with(0)], ["aggregated w1", "aggregated w0"]);
}

#[test]
fn a_new_conversation_takes_a_dearer_engine_with_spare_cache_rather_than_wait() {
    let mut gateway = small_caches(["w0", "w1"]);
    converse(&mut gateway, 'a', 7_360);
    assert_eq!(gateway.start(&turn('b', 6_000, 0)), "aggregated w1");
    gateway.begin(&long('c'), "aggregated w1");
}

#[test]
fn a_turn_that_returns_after_its_pause_does_not_wait_while_it_is_cached() {
    let mut gateway = small_caches(["w0"]);
    gateway.serve(&turn('b', 1_280, 0), 0);
    converse(gateway.at(1_000), 'a', 7_360);
    gateway.begin(&turn('b', 2_300, 0), "aggregated w0");
}

#[test]
fn samples_of_one_prompt_are_no_returning_conversations() {
    let mut gateway = small_caches(["w0"]);
    gateway.stream(&short(), 0);
    for letter in 'a'..='f' {
        (0..8).for_each(|_| assert_eq!(gateway.serve(&turn(letter, 4_000, 0), 0), "aggregated w0"));
    }
}

#[test]
fn nothing_waits_for_a_cache_that_is_off_or_of_unknown_size() {
    let changes: [fn(&mut EngineStatus); 2] = [
        |status| status.lacks_prefix_cache = true,
        |status| {
            *status = ranked(status.clone(), 0..1);
            status.ranks[0].offload_tokens = Some(0);
        },
    ];
    for change in changes {
        let mut gateway = small_caches(["w0"]);
        gateway.change("w0", change);
        converse(&mut gateway, 'a', 7_360);
        gateway.begin(&long('b'), "aggregated w0");
    }
}

#[test]
fn a_request_whose_wait_is_over_goes_ahead_of_later_ones() {
    let (mut gateway, running) = nearly_full();
    let new = gateway.begin(&long('b'), "wait");
    gateway.change("w0", |status| status.load.max_sessions = 1);
    gateway.begin(&short(), "wait");
    assert_eq!(gateway.at(30_000).next(new, StepResult::Waited), "wait");
    gateway.end(running);
    assert_eq!(gateway.hand_off(), [new]);
}

#[test]
fn a_conversation_counts_whole_after_a_turn_through_another_gateway() {
    let mut gateway = small_caches(["w0"]);
    gateway.send(peer_input(json!({"sent": [["w0", turn('a', 4_000, 0).blocks]]})));
    gateway.start(&turn('a', 4_000, 1));
    let update = serde_json::to_value(gateway.fleet().peer_update(&mut None).0).unwrap();
    assert_eq!(update["work"]["w0"]["working_set_tokens"], 4_128);
}

#[test]
fn a_shared_system_prompt_counts_once() {
    let mut gateway = small_caches(["w0"]);
    converse(&mut gateway, 'a', 4_000);
    for letter in 'b'..='g' {
        assert_eq!(gateway.stream(&runs(&[('a', 3_840), (letter, 640)]), 0).1, "aggregated w0");
    }
}

#[test]
fn the_conversations_of_other_gateways_count_too() {
    let mut gateway = small_caches(["w0"]);
    converse(&mut gateway, 'a', 600);
    gateway.send(peer_input(json!({"work": {"w0": {"working_set_tokens": 7_000}}})));
    let new = gateway.begin(&long('b'), "wait");
    gateway.send(peer_input(json!({})));
    assert_eq!(gateway.hand_off(), [new]);
}

#[test]
fn a_turn_that_fails_leaves_the_working_set() {
    let (mut gateway, running) = nearly_full();
    gateway.stream(&turn('b', 64, 0), 0);
    gateway.send(Input::Broken(running, Cause::Disconnected));
    gateway.end(running);
    assert_eq!(
        gateway.fleet().peer_update(&mut None).0,
        serde_json::from_value(json!({
            "check_ticket": 1,
            "hash_version": 1,
            "work": {"w0": {"answering": 1, "working_set_tokens": 64}}
        }))
        .unwrap()
    );
}
