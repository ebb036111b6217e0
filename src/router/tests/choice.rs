//! The choice among engines with one rank: by cached prefixes, load and health.

use super::*;

#[test]
fn a_prompt_goes_where_it_is_cached_unless_too_much_is_queued_there() {
    let mut gateway = mesh();
    assert_eq!(gateway.start(&long('a')), "prefill p0");
    assert_eq!(gateway.start(&long('b')), "prefill p1", "1,000 tokens are queued on p0");
    assert_eq!(gateway.start(&long('a')), "prefill p0");
    gateway.send(peer_input(json!({"work": {"p0": {"tokens": 9_000}}})));
    assert_eq!(gateway.start(&long('a')), "place p1");
}

#[test]
fn equal_engines_take_turns_and_a_blamed_one_comes_last() {
    let mut gateway = mesh().with_rules(always_split());
    assert_eq!([(); 4].map(|()| gateway.route(&short())), ["prefill p0", "prefill p1", "prefill p0", "prefill p1"]);
    gateway.send(Input::Blamed(vec![name("p0")]));
    assert_eq!([(); 2].map(|()| gateway.route(&short())), ["prefill p1"; 2]);
    gateway.send(Input::Blamed(vec![name("p0"), name("p1")]));
    assert_eq!(gateway.route(&short()), "prefill p0");
}

#[test]
fn dead_and_ejected_engines_get_no_prefill_legs() {
    let mut gateway = mesh();
    gateway.change("p0", |status| status.state = State::Dead);
    let request = gateway.begin(&long('a'), "prefill p1");
    assert_eq!(gateway.next(request, prefill_failed(Cause::Connect)), "aggregated d0");
    assert_eq!(gateway.at(999).route(&long('b')), "aggregated d1");
    assert_eq!(gateway.at(1_000).route(&long('c')), "prefill p1");
}

#[test]
fn a_query_excludes_hosts_that_lack_the_model_or_are_ejected() {
    let mut gateway = mesh();
    assert_eq!(gateway.excluded_hosts(), []);
    gateway.change("d0", |status| status.models.clear());
    gateway.report("d2", decode());
    let request = gateway.begin(&short(), "aggregated d1");
    gateway.next(request, failed(Cause::Connect));
    assert_eq!(gateway.excluded_hosts(), [name("d0"), name("d1")]);
}

#[test]
fn decode_is_full_when_no_engine_has_a_session_whatever_its_kv_cache() {
    let mut gateway = mesh();
    gateway.change("d0", |status| status.load.running = 4);
    gateway.change("d1", |status| (status.load.running, status.load.kv_tokens_free) = (1, 999));
    assert!(!gateway.is_decode_full(&long('a')), "the prompt may be cached there");
    gateway.change("d1", |status| status.load.running = 4);
    assert!(gateway.is_decode_full(&long('a')));
    assert_eq!(gateway.route(&long('a')), "wait");
}

#[test]
fn running_prefills_claim_the_free_decode_sessions() {
    let mut gateway = mesh();
    gateway.change("d0", |status| status.load.running = 4);
    gateway.change("d1", |status| status.load.running = 2);
    let first = gateway.begin(&long('a'), "place p0");
    assert_eq!(gateway.next(first, placed("d1")), "prefill p0");
    gateway.begin(&long('b'), "place p1");
    assert_eq!(gateway.route(&long('a')), "wait");
    gateway.end(first);
    assert_eq!(gateway.route(&long('a')), "place p0");
}

#[test]
fn aggregated_requests_weigh_load_by_token_time() {
    for (token_time_ms, expected) in [(10.0, "aggregated d0"), (19.0, "aggregated d1"), (30.0, "aggregated d1")] {
        let mut gateway = mesh();
        gateway
            .change_speed("d0", |status| (status.load.running, status.load.token_time_ms) = (1, Some(token_time_ms)));
        gateway.change_speed("d1", |status| (status.load.running, status.load.token_time_ms) = (2, Some(10.0)));
        assert_eq!(gateway.route(&short()), expected, "{token_time_ms} ms");
    }
}

/// Two decode engines whose prefill engine is down.
fn without_prefill() -> Gateway {
    Gateway::with_agents([("p0", EngineStatus { state: State::Dead, ..prefill() }), ("d0", decode()), ("d1", decode())])
}

#[test]
fn decode_engines_share_the_long_prompts_while_no_prefill_engine_is_up() {
    let mut gateway = without_prefill();
    let steps = ['a', 'b', 'c', 'd', 'e', 'f'].map(|letter| gateway.start(&long(letter)));
    assert_eq!(steps[..], ["aggregated d0", "aggregated d1"].repeat(3));
}

#[test]
fn a_fleet_without_prefill_engines_has_no_limit_on_long_prompts() {
    for status in [worker(), decode()] {
        let mut gateway = Gateway::direct([("w0", status)]);
        assert_eq!(['a', 'b', 'c', 'd'].map(|letter| gateway.start(&long(letter))), ["aggregated w0"; 4]);
        assert_eq!(gateway.start(&long('e')), "wait");
    }
}

#[test]
fn prefill_engines_serve_aggregated_requests_when_no_decode_engine_is_up() {
    let mut gateway = mesh();
    for engine in ["d0", "d1"] {
        gateway.change(engine, |status| status.state = State::Stuck);
    }
    assert_eq!(gateway.route(&short()), "aggregated p0");
}
