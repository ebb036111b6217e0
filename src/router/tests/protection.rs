//! Tests the protection of young (recently used) tokens in a cache: what evicting them costs, and how long uncached
//! prompts wait.

use super::*;

const BATCH: Class = Class { urgency: 10, leaves: 0.0, ..Class::FIRST };

/// An engine with a cache of 10,000 tokens, which it would compute in a second.
fn small_cache(mut status: EngineStatus) -> EngineStatus {
    status.load.max_sessions = 0;
    status.load.kv_tokens = 10_000;
    status.load.kv_tokens_free = 10_000;
    EngineStatus { is_pooled: status.aggregated_only, ..status }
}

fn one_engine() -> Gateway {
    Gateway::direct([("w0", small_cache(worker()))])
}

fn turn(letter: char, number: usize) -> RequestProfile {
    runs(&[(letter, 4_096 + 64 * number)])
}

/// Serves six turns of each of the conversations `a` and `b`, with `pause_ms` between turns. Returns the last turn of
/// each, which is still running.
fn serve_turns(
    gateway: &mut Gateway,
    pause_ms: u64,
    class: Class,
    turn: fn(char, usize) -> RequestProfile,
) -> [u64; 2] {
    let mut running = None::<[u64; 2]>;
    for number in 0..6 {
        running.into_iter().flatten().for_each(|request| _ = gateway.end(request));
        gateway.after(pause_ms);
        running = Some(['a', 'b'].map(|letter| {
            let (request, _) = gateway.begin_as(&turn(letter, number), class, None);
            gateway.send(Input::FirstByte(request));
            request
        }));
    }
    gateway.after(250);
    running.unwrap()
}

/// Makes the gateway believe that recomputation has cost so much time that any wait is justified.
fn assume_thrashing(gateway: &mut Gateway) {
    for endpoint in gateway.router.fleet_mut().engines.endpoints_mut() {
        endpoint.young.lost_ms = 1e300;
    }
}

/// Like `serve_turns`, on engines that thrash.
fn converse_with(
    gateway: &mut Gateway,
    pause_ms: u64,
    class: Class,
    turn: fn(char, usize) -> RequestProfile,
) -> [u64; 2] {
    assume_thrashing(gateway);
    serve_turns(gateway, pause_ms, class, turn)
}

/// How long a cold prompt of 1,000 tokens waits if nothing else happens, in milliseconds. Computing it takes 100 ms.
fn wait_of_cold_prompt(mut gateway: Gateway) -> u64 {
    let began = gateway.now;
    let cold = gateway.begin(&long('z'), "wait");
    while matches!(gateway.step(cold), Step::Wait(_)) {
        gateway.after(50).next(cold, StepResult::Waited);
    }
    assert_eq!(describe(gateway.step(cold)), "aggregated w0");
    gateway.now.ms_since(began)
}

/// Runs two conversations. Afterwards, tokens count as young for 500 ms after their use. A small cache can protect
/// 8,500 young tokens, and the conversations use 8,192 of them.
fn converse(gateway: &mut Gateway) -> [u64; 2] {
    converse_with(gateway, 400, Class::FIRST, turn)
}

fn nearly_full() -> (Gateway, [u64; 2]) {
    let mut gateway = one_engine();
    let running = converse(&mut gateway);
    (gateway, running)
}

#[test]
fn a_cold_prompt_waits_until_what_it_evicts_is_old() {
    let (mut gateway, [a, b]) = nearly_full();
    let cold = gateway.begin(&long('c'), "wait");
    gateway.end(a);
    assert_eq!(gateway.hand_off(), NOBODY, "the conversation may continue");
    assert_eq!(gateway.serve(&turn('a', 6), 0), "aggregated w0", "its next turn passes the cold prompt");
    assert_eq!(gateway.after(250).hand_off(), NOBODY);
    assert_eq!(gateway.after(250).hand_off(), [cold]);
    let why = gateway.end(cold).attempts.remove(0).decode_why;
    assert!(
        why.ends_with("after a wait in the gateway's queue, so that prompts that are about to return stay cached"),
        "{why}"
    );
    gateway.end(b);
    assert_eq!((gateway.fleet().waits(WaitReason::Cache), gateway.fleet().is_idle()), (1, true));
}

#[test]
fn a_cold_prompt_waits_only_as_long_as_recomputation_justifies() {
    let mut gateway = one_engine();
    let [_, b] = serve_turns(&mut gateway, 400, Class::FIRST, turn);
    assert_eq!(wait_of_cold_prompt(gateway.clone()), 100, "nothing has been recomputed");

    gateway.end(b);
    gateway.after(500).serve(&runs(&[('c', 4_096)]), 0);
    assert_eq!(gateway.after(1_000).stream(&turn('b', 6), 0).1, "aggregated w0");
    let waited_ms = wait_of_cold_prompt(gateway.clone());
    assert!((500..1_000).contains(&waited_ms), "two requests have lost 0.4 s each, but it waited {waited_ms} ms");

    gateway.after(20_000);
    assert_eq!(wait_of_cold_prompt(gateway), 100, "the recomputation is long past");
}

#[test]
fn the_protected_age_follows_the_pauses_while_keeping_tokens_pays() {
    for (pause_ms, expected_ms) in [(200, 250), (400, 500), (900, 1_000), (5_000, 0)] {
        let mut gateway = one_engine();
        let [a, _] = converse_with(&mut gateway, pause_ms, Class::FIRST, turn);
        gateway.end(a);
        let mut waited_ms = 0;
        while gateway.route(&long('c')) == "wait" {
            gateway.after(250);
            waited_ms += 250;
        }
        assert_eq!(waited_ms, expected_ms, "with pauses of {pause_ms} ms");
    }
}

#[test]
fn turns_that_rewrite_their_end_are_protected_and_do_not_wait() {
    let rewritten = |letter, number| runs(&[(letter, 3_584), (char::from(b'0' + number as u8), 512)]);
    let mut gateway = one_engine();
    let [a, _] = converse_with(&mut gateway, 400, Class::FIRST, rewritten);
    gateway.end(a);
    gateway.begin(&long('c'), "wait");
    gateway.begin(&runs(&[('a', 3_000), ('x', 1_000)]), "aggregated w0");
}

#[test]
fn sub_agents_share_the_tokens_of_their_parent() {
    let (mut gateway, [_, b]) = nearly_full();
    gateway.end(b);
    gateway.after(500);
    for letter in 'c'..='f' {
        assert_eq!(gateway.stream(&runs(&[('a', 3_072), (letter, 1_024)]), 0).1, "aggregated w0");
    }
    gateway.begin(&runs(&[('a', 3_072), ('g', 1_024)]), "wait");
}

#[test]
fn a_system_prompt_that_is_always_in_use_does_not_hide_the_returns_behind_it() {
    let mut gateway = one_engine();
    gateway.stream(&runs(&[('s', 512)]), 0);
    converse_with(&mut gateway, 400, Class::FIRST, |letter, number| runs(&[('s', 512), (letter, 3_584 + 64 * number)]));
    gateway.begin(&long('c'), "wait");
}

#[test]
fn an_idle_engine_takes_a_cold_prompt_at_once() {
    let (mut gateway, running) = nearly_full();
    let cold = gateway.begin(&long('c'), "wait");
    running.into_iter().for_each(|request| _ = gateway.end(request));
    assert_eq!(gateway.hand_off(), [cold]);
}

#[test]
fn the_wait_is_bounded_and_leaves_half_of_every_limit() {
    let limited = |wait_ms, new_conversation_wait_ms| Rules { wait_ms, new_conversation_wait_ms, ..Rules::default() };
    for (rules, deadline_ms, expected_ms) in [
        (Rules::default(), None, 120_000),
        (Rules::default(), Some(5_000), 2_500),
        (limited(4_000, 30_000), None, 2_000),
        (limited(4_000, 700), None, 700),
    ] {
        let mut gateway = nearly_full().0.with_rules(rules);
        let now = gateway.now;
        let (cold, _) = gateway.begin_as(&long('c'), Class::FIRST, deadline_ms.map(|ms| now.plus_ms(ms)));
        while let Step::Wait(until) = *gateway.step(cold) {
            gateway.at(until.ms_since(NOW)).next(cold, StepResult::Waited);
        }
        assert_eq!((gateway.now.ms_since(now), &*describe(gateway.step(cold))), (expected_ms, "aggregated w0"));
    }
    for rules in [limited(0, 30_000), limited(4_000, 0), Rules { policy: Policy::RoundRobin, ..Rules::default() }] {
        nearly_full().0.with_rules(rules).begin(&long('c'), "aggregated w0");
    }
}

#[test]
fn a_request_whose_wait_is_over_goes_ahead_of_later_ones() {
    let (mut gateway, [a, _]) = nearly_full();
    let cold = gateway.begin(&long('c'), "wait");
    gateway.change("w0", |status| status.load.max_sessions = 2);
    gateway.begin(&short(), "wait");
    assert_eq!(gateway.after(120_000).next(cold, StepResult::Waited), "wait");
    gateway.end(a);
    assert_eq!(gateway.hand_off(), [cold]);
}

#[test]
fn nothing_waits_where_prompts_only_share_a_system_prompt_or_are_samples_of_one() {
    let mut gateway = one_engine();
    for letter in 'a'..='r' {
        let samples = [(); 4].map(|()| gateway.stream(&runs(&[('s', 3_000), (letter, 1_000)]), 0));
        assert!(samples.iter().all(|(_, step)| step == "aggregated w0"));
        samples.iter().skip(letter as usize % 2).for_each(|(request, _)| _ = gateway.after(100).end(*request));
    }
}

#[test]
fn nothing_waits_for_a_cache_that_is_off_or_large_or_of_unknown_size() {
    let offloading = |tokens| {
        let mut status = ranked(small_cache(worker()), 0..1);
        status.ranks[0].offload_tokens = Some(tokens);
        status
    };
    for (status, expected) in [
        (EngineStatus { lacks_prefix_cache: true, ..small_cache(worker()) }, "aggregated w0"),
        (offloading(0), "aggregated w0"),
        (offloading(40_000), "aggregated w0"),
        (offloading(12_000), "wait"),
    ] {
        let mut gateway = Gateway::direct([("w0", status)]);
        converse(&mut gateway);
        gateway.begin(&turn('c', 0), expected);
    }
}

#[test]
fn a_short_prompt_waits_neither_for_room_nor_behind_long_ones() {
    let (mut gateway, [a, _]) = nearly_full();
    gateway.begin(&runs(&[('x', 5_000)]), "wait");
    assert_eq!(gateway.route(&runs(&[('y', 500)])), "aggregated w0");
    gateway.end(a);
    assert_eq!(gateway.after(500).hand_off(), NOBODY);
    assert_eq!(gateway.route(&long('c')), "aggregated w0");
    assert_eq!(gateway.route(&turn('d', 0)), "wait", "it would fit, but one of its size came first");
}

#[test]
fn clients_take_turns_at_the_room_that_frees() {
    let (mut gateway, [a, _]) = nearly_full();
    let waiting = [(1, 'c'), (1, 'd'), (1, 'e'), (2, 'f')]
        .map(|(client, letter)| gateway.begin(&RequestProfile { client, ..runs(&[(letter, 2_048)]) }, "wait"));
    gateway.end(a);
    assert_eq!(gateway.after(500).hand_off(), [waiting[0], waiting[3]]);
}

#[test]
fn no_class_waits_for_the_cache_of_a_less_urgent_one() {
    let mut gateway = one_engine();
    converse_with(&mut gateway, 400, BATCH, turn);
    assert_eq!(gateway.begin_as(&long('c'), BATCH, None).1, "wait");
    gateway.begin(&long('d'), "aggregated w0");
    assert_eq!(nearly_full().0.begin_as(&long('c'), BATCH, None).1, "wait");
}

#[test]
fn a_prompt_goes_where_fewer_tokens_are_young() {
    let with = |evict_percent| {
        let weights = Weights { evict_percent, context_percent: 0, ..Weights::default() };
        let (gateway, running) = nearly_full();
        let mut gateway = gateway.with_rules(Rules { weights, new_conversation_wait_ms: 0, ..Rules::default() });
        gateway.poll("w1", small_cache(worker()));
        assert_eq!(gateway.stream(&short(), 0).1, "aggregated w1");
        running.into_iter().for_each(|request| _ = gateway.end(request));
        gateway.start(&turn('c', 0))
    };
    assert_eq!([with(200), with(0)], ["aggregated w1", "aggregated w0"]);
}

#[test]
fn a_cold_prompt_takes_a_dearer_engine_with_room_rather_than_wait() {
    let (mut gateway, _) = nearly_full();
    gateway.poll("w1", small_cache(worker()));
    gateway.begin(&runs(&[('c', 6_000)]), "aggregated w1");
    gateway.begin(&long('d'), "aggregated w1");
}

#[test]
fn a_cold_prompt_waits_for_room_on_a_prefill_engine() {
    let mut gateway = Gateway::direct([("p0", small_cache(prefill())), ("d0", unlimited(decode()))]);
    assume_thrashing(&mut gateway);
    for (number, letter) in (0..6).flat_map(|number| [(number, 'a'), (number, 'b')]) {
        let (request, _) = gateway.after(200).begin_as(&turn(letter, number), Class::FIRST, None);
        gateway.next(request, prefilled());
        gateway.end(request);
    }
    assert_ne!(gateway.start(&turn('a', 6)), "wait");
    gateway.begin(&long('c'), "wait");
    assert!(
        gateway
            .after(1)
            .fleet()
            .demand
            .gauges()
            .all(|(_, role, engines)| (engines > 0.0) == (role == EngineRole::Prefill))
    );
}

#[test]
fn the_young_tokens_of_other_gateways_count_unless_they_are_less_urgent() {
    let (mut gateway, [a, _]) = nearly_full();
    gateway.end(a);
    for (work, expected) in [
        (json!({"working_set_tokens": 4_096}), "wait"),
        (json!({"working_set_tokens": 4_096, "least_urgency": 100}), "wait"),
        (json!({"working_set_tokens": 4_096, "least_urgency": 10}), "aggregated w0"),
        (json!({}), "aggregated w0"),
    ] {
        let mut gateway = gateway.clone();
        gateway
            .send(peer_input(json!({"sent": [["w0", turn('a', 6).blocks]], "sent_ranks": [0], "work": {"w0": work}})));
        gateway.begin(&long('c'), expected);
    }
}

#[test]
fn a_cancelled_request_leaves_only_the_tokens_that_were_cached_before() {
    let (mut gateway, [a, _]) = nearly_full();
    gateway.end(a);
    gateway.after(500);
    for (letter, expected) in [('c', "aggregated w0"), ('a', "wait")] {
        let mut gateway = gateway.clone();
        let request = gateway.begin(&turn(letter, 1), "aggregated w0");
        gateway.send(Input::Cancel(request));
        gateway.begin(&long('d'), expected);
    }
}

#[test]
fn a_waiting_prompt_leaves_the_line_once_another_has_computed_it() {
    let (mut gateway, [a, _]) = nearly_full();
    let [first, other, sibling] = ['c', 'd', 'c'].map(|letter| gateway.begin(&turn(letter, 0), "wait"));
    gateway.end(a);
    assert_eq!(gateway.after(1_000).hand_off(), [first]);
    assert_eq!([other, sibling].map(|request| gateway.next(request, StepResult::Waited)), ["wait", "aggregated w0"]);
}

#[test]
fn the_index_keeps_a_running_prompt_and_operators_see_the_evictions() {
    let (mut gateway, [_, b]) = nearly_full();
    gateway.end(b);
    gateway.after(500).serve(&runs(&[('c', 4_096)]), 0);
    let [view] = &gateway.after(250).fleet().cache_views()[..] else { panic!("there is one model") };
    assert_eq!((view.lifetime_s, view.recomputed_share, view.waiting), (Some(0.75), 0.0, 0));

    let evicted = gateway.begin(&turn('b', 6), "wait");
    assert_eq!(gateway.after(0).fleet().cache_views()[0].waiting, 1);
    assert_eq!(gateway.after(1_000).hand_off(), [evicted]);
    let share = gateway.fleet().cache_views()[0].recomputed_share;
    assert!((0.3..0.5).contains(&share), "{share}");
}

#[test]
fn young_tokens_and_cold_prompts_count_as_demand() {
    let (mut gateway, _) = nearly_full();
    gateway.begin(&runs(&[('c', 5_000)]), "wait");
    (0..400).for_each(|_| _ = gateway.after(250));
    let engines: f64 = gateway.fleet().demand.gauges().map(|(.., engines)| engines).sum();
    assert!((engines - (8_192.0 / 8_500.0 + 0.5)).abs() < 0.01, "{engines}");
}

#[test]
fn a_conversation_whose_turns_add_no_block_is_no_hot_prefix() {
    let mut gateway = pool();
    gateway.serve(&turn('a', 0), 0);
    gateway.change("w0", |status| status.load.running = 10);
    (0..20).for_each(|_| assert_eq!(gateway.serve(&turn('a', 0), 0), "aggregated w0"));
}

#[test]
fn a_turn_is_cold_if_the_prompts_that_wait_in_its_engine_have_evicted_it() {
    let (gateway, [a, _]) = nearly_full();
    let mut gateway = gateway.with_rules(Rules { new_conversation_wait_ms: 0, ..Rules::default() });
    ('c'..='e').for_each(|letter| _ = gateway.begin(&turn(letter, 0), "aggregated w0"));
    let mut gateway = gateway.with_rules(Rules::default());
    gateway.after(250).end(a);
    gateway.begin(&turn('a', 6), "wait");
    assert_eq!(gateway.fleet().cache_views()[0].lifetime_s, Some(0.0));
}

#[test]
fn a_gateway_that_stops_starts_the_prompts_that_wait_only_for_a_cache() {
    let (mut gateway, _) = nearly_full();
    let cold = gateway.begin(&long('c'), "wait");
    gateway.send(Input::Stop);
    assert_eq!(gateway.hand_off(), [cold]);
    assert_eq!(describe(gateway.step(cold)), "aggregated w0");
}

#[test]
fn requests_whose_wait_is_over_still_take_turns_with_other_clients() {
    let (mut gateway, [a, _]) = nearly_full();
    let cold = gateway.begin(&long('c'), "wait");
    gateway.change("w0", |status| status.load.max_sessions = 2);
    let other = gateway.begin(&RequestProfile { client: 7, ..short() }, "wait");
    assert_eq!(gateway.after(120_000).next(cold, StepResult::Waited), "wait");
    gateway.end(a);
    assert_eq!(gateway.hand_off(), [other]);
}
