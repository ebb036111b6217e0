//! Sessions, stored responses and hot prefixes.

use super::*;

fn in_session(key: &str, client: u64) -> RequestProfile {
    let mut demand = short();
    demand.identify(client, Some(key.as_bytes()));
    demand
}

#[test]
fn a_session_stays_on_its_endpoint_within_a_bound_on_load() {
    let mut gateway = pool();
    assert_eq!([(); 3].map(|()| gateway.route(&in_session("s", 0))), ["aggregated w0"; 3]);
    assert_eq!(gateway.route(&in_session("s", 1)), "aggregated w1", "another client's session of the same name");
    gateway.change("w0", |status| status.load.running = 14);
    assert_eq!(gateway.route(&in_session("s", 0)), "aggregated w0");
    gateway.change("w0", |status| status.load.running = 16);
    assert_eq!(gateway.route(&in_session("s", 0)), "aggregated w1");
    gateway.change("w0", |status| status.load.running = 0);
    assert_eq!(gateway.route(&in_session("s", 0)), "aggregated w1", "it has moved");
}

#[test]
fn a_session_has_an_endpoint_for_each_leg() {
    let mut gateway = Gateway::direct(two_pairs()).with_rules(always_split());
    let session = demand(Route::Completions, &json!({"prompt": "a", "prompt_cache_key": "s"}));
    for _ in 0..3 {
        let request = gateway.begin(&session, "prefill p0");
        assert_eq!(gateway.next(request, prefilled()), "decode d0 from p0");
        gateway.end(request);
    }
}

#[test]
fn round_robin_ignores_sessions() {
    let mut gateway = pool().with_rules(Rules { policy: Policy::RoundRobin, ..Rules::default() });
    assert_eq!([(); 2].map(|()| gateway.route(&in_session("s", 0))), ["aggregated w0", "aggregated w1"]);
}

fn continuing(id: &str) -> RequestProfile {
    demand(Route::Responses, &json!({"model": "m", "input": "a".repeat(4_000), "previous_response_id": id}))
}

#[test]
fn a_stored_response_is_continued_on_its_engine_even_if_that_means_waiting() {
    let mut gateway = Gateway::direct(two_pairs());
    let (first, _) = gateway.stream(&short(), 0);
    gateway.send(Input::Stored(first, response_key(br#"{"id":"resp_1"}"#).unwrap()));
    assert_eq!([(); 4].map(|()| gateway.stream(&continuing("resp_1"), 0).1)[2..], ["aggregated d0", "wait"]);
}

#[test]
fn an_unknown_response_is_looked_for_on_each_engine_once() {
    let mut gateway = pool();
    let request = gateway.begin(&continuing("resp_2"), "aggregated w0");
    assert_eq!(gateway.next(request, failed(Cause::Unsupported)), "aggregated w1");
    assert_eq!(gateway.next(request, failed(Cause::Unsupported)), "503 no_engine");
}

#[test]
fn a_shared_prefix_spreads_once_waiting_has_cost_as_much_as_computing_it() {
    let engines = [("p0", prefill()), ("p1", prefill()), ("d0", decode())];
    let mut gateway = Gateway::direct(engines.map(|(engine, status)| (engine, unlimited(status))));
    let question = |letter| runs(&[('s', 24_000), (letter, 2_000)]);
    for letter in 'A'..='D' {
        let request = gateway.begin(&question(letter), "prefill p0");
        gateway.after(if letter == 'A' { 2_600 } else { 200 }).next(request, prefilled());
    }
    let steps =
        ['a', 'b', 'c', 'd', 'e', 'f', 'g'].map(|letter| gateway.begin_as(&question(letter), Class::FIRST, None));
    let on_p1 = Vec::from_iter(steps.iter().map(|(_, step)| step == "prefill p1"));
    assert_eq!(on_p1, [false, false, false, false, false, false, true], "0.2 + 0.4 + … + 1 s is more than 2.4 s");
    assert!(gateway.end(steps[6].0).attempts[0].prefill_why.ends_with("a hot prefix, which is computed here too"));
}

#[test]
fn a_conversation_does_not_spread_however_long_its_turns_wait() {
    let mut gateway = pool();
    assert_eq!(gateway.serve(&runs(&[('a', 2_000)]), 200), "aggregated w0");
    gateway.change("w0", |status| status.load.running = 30);
    for turn in 3..20 {
        assert_eq!(gateway.serve(&runs(&[('a', turn * 1_000)]), 100), "aggregated w0");
    }
}
