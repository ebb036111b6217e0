//! The requests that each kind and version of engine can split.

use super::*;

fn request(route: Route, mut options: Value) -> RequestProfile {
    options[route.prompt_fields()[0]] = "a".repeat(4_000).into();
    demand(route, &options)
}

fn vllm(version: &str) -> Gateway {
    Gateway::direct(
        two_pairs().map(|(engine, status)| (engine, EngineStatus { version: version.to_owned(), ..status })),
    )
}

#[test]
fn vllm_splits_by_its_version() {
    for (route, options, old, new) in [
        (Route::Chat, json!({"top_logprobs": 200}), "prefill p0", "prefill p0"),
        (Route::Completions, json!({"echo": true, "logprobs": 1}), "aggregated d0", "aggregated d0"),
        (Route::Chat, json!({"tool_choice": "required"}), "aggregated d0", "prefill p0"),
        (Route::Messages, json!({}), "aggregated d0", "prefill p0"),
        (Route::Responses, json!({}), "aggregated d0", "prefill p0"),
    ] {
        let demand = request(route, options);
        assert_eq!(["0.17.1", "0.32.0"].map(|version| vllm(version).route(&demand)), [old, new], "{demand:?}");
    }
}

#[test]
fn a_route_without_kv_parameters_is_learned_and_tried_again_later() {
    let mut gateway = vllm("dev");
    let messages = request(Route::Messages, json!({}));
    let first = gateway.begin(&messages, "prefill p0");
    let steps = [(); 2].map(|()| gateway.next(first, StepResult::PrefillFailed(Failure::no_kv())));
    assert_eq!(steps, ["prefill p1", "aggregated d0"]);
    gateway.end(first);
    assert!(gateway.at(599_000).route(&messages).starts_with("aggregated"));
    assert!(gateway.route(&long('b')).starts_with("prefill"), "other routes are still split");
    assert!(gateway.at(600_000).route(&messages).starts_with("prefill"));
}

#[test]
fn an_sglang_pair_gets_every_request_except_those_that_would_crash_it() {
    let pair = || Gateway::direct([("p0", sglang(prefill())), ("d0", sglang(decode()))]);
    for (route, options, of_pair, with_single) in [
        (Route::Messages, json!({"tool_choice": {"type": "tool"}}), "concurrent p0 and d0", "concurrent p0 and d0"),
        (Route::Completions, json!({"best_of": 2}), "concurrent p0 and d0", "concurrent p0 and d0"),
        (Route::Completions, json!({"echo": true, "logprobs": 1}), "concurrent p0 and d0", "aggregated w0"),
        (Route::Chat, json!({"top_logprobs": 129}), "400 cannot_split", "aggregated w0"),
        (Route::Auxiliary("/tokenize"), json!({}), "aggregated d0", "aggregated d0"),
    ] {
        let mut gateway = pair();
        let demand = request(route, options);
        assert_eq!(gateway.clone().route(&demand), of_pair, "{demand:?}");
        gateway.poll("w0", sglang(worker()));
        assert_eq!(gateway.route(&demand), with_single, "{demand:?}");
    }
}

#[test]
fn a_fleet_that_splits_no_prompt_is_a_finding_until_it_splits_one() {
    let mut gateway = Gateway::direct([("p0", prefill()), ("d0", decode())]);
    let finding = |gateway: &Gateway| {
        let all = gateway.fleet().diagnoses();
        all.into_iter().find(|it| it.line == "no prompt of m is split").map(|it| it.evidence)
    };
    let request = gateway.begin(&long('a'), "prefill p0");
    assert_eq!(gateway.next(request, prefill_failed(Cause::NoKv)), "aggregated d0");
    gateway.send(Input::FirstByte(request));
    (0..20).for_each(|_| _ = gateway.serve(&short(), 10));
    assert_eq!(finding(&gateway), None, "short prompts do not count");
    ('b'..='h').for_each(|letter| _ = gateway.serve(&long(letter), 10));
    assert_eq!(finding(&gateway).unwrap(), "the last 8 long ones were served without a prefill leg: p0: test failure");

    let request = gateway.after(30_000).begin(&long('z'), "prefill p0");
    gateway.next(request, prefilled());
    gateway.send(Input::FirstByte(request));
    assert_eq!(finding(&gateway), None);
}
