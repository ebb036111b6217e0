//! Engines that serve different weights under one name.

use super::*;

fn with_weights(path: &str, mut status: EngineStatus) -> EngineStatus {
    status.models[0].root = Some(path.to_owned());
    status
}

fn with_revision(revision: &str, is_reported: bool, mut status: EngineStatus) -> EngineStatus {
    status.pairing.facts.insert("revision".to_owned(), revision.to_owned());
    EngineStatus { has_configured_revision: !is_reported, ..status }
}

fn first_step(prefill: EngineStatus, decode: EngineStatus) -> String {
    Gateway::direct([("p0", sglang(prefill)), ("d0", sglang(decode))]).route(&long('a'))
}

#[test]
fn engines_pair_only_within_one_checkpoint() {
    let [paired, refused] = ["concurrent p0 and d0", "503 no_way"];
    assert_eq!(first_step(with_weights("/v1", prefill()), with_weights("/v1/", decode())), paired);
    assert_eq!(first_step(with_weights("/v1", prefill()), decode()), paired);
    assert_eq!(first_step(with_weights("/v1", prefill()), with_weights("/v2", decode())), refused);
    let with_version = |version: &str, status| EngineStatus { weight_version: Some(version.to_owned()), ..status };
    assert_eq!(first_step(with_version("7", prefill()), with_version("7", decode())), paired);
    assert_eq!(first_step(with_version("7", prefill()), with_version("8", decode())), refused);
    for (is_reported, expected) in [(false, paired), (true, refused)] {
        let prefill = with_revision("main", is_reported, with_weights("/v1", prefill()));
        assert_eq!(first_step(prefill, with_revision("main", is_reported, with_weights("/v2", decode()))), expected);
    }
}

#[test]
fn an_engine_without_a_partner_is_reported_with_both_paths() {
    let gateway = Gateway::direct([("p0", with_weights("/v1", prefill())), ("d0", with_weights("/v2", decode()))]);
    let first = &gateway.fleet().engines.mismatches()[0];
    assert!(first.contains(r#"the weights "/v1" and "/v2""#) && first.contains("`revision`"), "{first}");
}

#[test]
fn an_engine_without_a_partner_is_reported_if_only_a_second_name_is_shared() {
    let named =
        |path: &str, status| with_weights(path, EngineStatus { models: vec![model(path), model("m")], ..status });
    let gateway = Gateway::direct([("p0", named("/v1", prefill())), ("d0", named("/v2", decode()))]);
    assert_eq!(gateway.fleet().engines.mismatches().len(), 2);
}

#[test]
fn an_adapter_pairs_only_with_the_same_adapter() {
    let with_adapter = |path: &str, mut status: EngineStatus| {
        status.models.push(Model { root: Some(path.to_owned()), parent: Some("m".to_owned()), ..model("lora") });
        sglang(status)
    };
    let engines = [
        ("p0", with_adapter("/a2", prefill())),
        ("d0", with_adapter("/a1", decode())),
        ("d1", with_adapter("/a2", decode())),
    ];
    let mut gateway = Gateway::direct(engines);
    let mut request = demand(Route::Completions, &json!({"model": "lora", "prompt": "a".repeat(4_000)}));
    gateway.fleet().prepare(&mut request);
    assert_eq!([(); 3].map(|()| gateway.start(&request)), ["concurrent p0 and d1"; 3]);
}

#[test]
fn requests_wait_while_a_trainer_updates_one_engine_after_the_other() {
    let mut gateway = Gateway::direct(
        [("p0", prefill()), ("d0", decode())].map(|(it, status)| (it, sglang(with_weights("/v1", status)))),
    );
    gateway.change("p0", |status| status.weights = Some("/v2".to_owned()));
    let request = gateway.begin(&long('a'), "wait");
    gateway.after(30_000).change("d0", |status| status.weights = Some("/v2".to_owned()));
    assert_eq!(gateway.hand_off(), [request]);
    assert_eq!(describe(gateway.step(request)), "concurrent p0 and d0");
}
