//! Routes that only one kind of engine serves.

use super::*;

fn generate() -> RequestProfile {
    demand(Route::Generate, &json!({"text": "a".repeat(4_000)}))
}

fn generate_tokens() -> RequestProfile {
    demand(Route::GenerateTokens, &json!({"token_ids": vec![7; 1_000], "sampling_params": {}}))
}

#[test]
fn a_native_route_goes_only_to_its_kind_of_engine() {
    let mut gateway = Gateway::direct([("v", worker()), ("s", sglang(worker()))]);
    assert_eq!([(); 5].map(|()| gateway.start(&generate()))[3..], ["aggregated s", "wait"]);
    assert_eq!([(); 5].map(|()| gateway.start(&generate_tokens()))[3..], ["aggregated v", "wait"]);
}

#[test]
fn both_legs_of_a_native_route_go_to_its_kind_and_select_their_ranks() {
    let engines = [("vp", prefill()), ("vd", decode()), ("sp", sglang(prefill())), ("sd", sglang(decode()))];
    let mut gateway = Gateway::direct(engines.map(|(engine, status)| (engine, ranked(status, 0..2))));
    assert_eq!(gateway.route(&generate()), "concurrent sp rank 0 and sd rank 0");
    let request = gateway.begin(&generate_tokens(), "prefill vp rank 0");
    assert_eq!(gateway.next(request, prefilled()), "decode vd rank 0 from vp rank 0");
}

#[test]
fn a_native_route_is_unknown_without_an_engine_of_its_kind() {
    for (status, demand) in [(worker(), generate()), (sglang(worker()), generate_tokens())] {
        let mut gateway = Gateway::direct([("w0", status)]);
        let request = gateway.begin(&demand, "404 unknown_url");
        assert!(gateway.message(request).starts_with(demand.route.path()));
    }
}

#[test]
fn a_native_route_does_not_fail_over_to_another_kind_of_engine() {
    let mut gateway = Gateway::direct([("v", worker()), ("s", sglang(worker()))]);
    gateway.change("s", |status| status.state = State::Dead);
    assert_eq!(gateway.route(&generate()), "503 no_engine");
}

#[test]
fn a_request_without_a_model_is_not_split_across_models() {
    let other = EngineStatus { models: vec![model("other")], ..decode() };
    let mut gateway = Gateway::direct([("p0", prefill()), ("d0", other), ("d1", decode())]);
    let request = gateway.begin(&generate_tokens(), "prefill p0");
    assert_eq!(gateway.next(request, prefilled()), "decode d1 from p0");
}
