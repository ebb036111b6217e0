//! Models that no engine lists.

use super::*;

fn named(gateway: &Gateway, model: &str) -> Demand {
    let mut demand = Demand { model: Some(model.into()), ..long('a') };
    gateway.fleet().prepare(&mut demand);
    demand
}

#[test]
fn a_model_that_is_expected_is_unavailable_rather_than_unknown() {
    let mut gateway =
        Gateway::direct([("w0", worker()), ("w1", EngineStatus { models: vec![model("gone")], ..worker() })]);
    gateway.send(Input::ConfiguredModels(["configured".to_owned()].into()));
    gateway.send(Input::MemberModels(["loading".to_owned()].into()));
    gateway.send(Input::EngineRemoved(name("w1")));
    for model in ["configured", "loading", "gone"] {
        assert_eq!(gateway.route(&named(&gateway, model)), "503 model_unavailable", "{model}");
    }
}

#[test]
fn an_unknown_model_is_tried_on_one_engine_of_each_base_model() {
    let other = EngineStatus { models: vec![model("other")], ..worker() };
    let mut gateway = Gateway::direct([("w0", worker()), ("w1", worker()), ("w2", other)]);
    let request = gateway.begin(&named(&gateway, "typo"), "aggregated w0");
    assert_eq!(
        [(); 2].map(|()| gateway.next(request, failed(Cause::NoModel))),
        ["aggregated w2", "404 model_not_found"]
    );
    assert_eq!(gateway.conditions(), ["up"; 3]);
}

#[test]
fn an_adapter_that_one_engine_has_loaded_is_served_by_all_with_its_base_model() {
    let mut gateway = pool();
    gateway.poll("other", EngineStatus { models: vec![model("other")], ..worker() });
    assert_eq!(gateway.serve(&named(&gateway, "tuned"), 10), "aggregated w0");
    gateway.change("w0", |status| status.draining = true);
    let request = gateway.begin(&named(&gateway, "tuned"), "aggregated w1");
    assert_eq!(gateway.next(request, failed(Cause::NoModel)), "404 model_not_found");
    gateway.end(request);
    assert_eq!(named(&gateway, "tuned").lookup, Lookup::Unknown);
}

#[test]
fn an_engine_that_serves_any_name_gets_unknown_names_only_in_a_pool_of_one_model() {
    let mut gateway = Gateway::direct([("p0", sglang(prefill())), ("d0", sglang(decode()))]);
    assert_eq!(gateway.route(&named(&gateway, "alias")), "concurrent p0 and d0");
    gateway.poll("p1", sglang(EngineStatus { models: vec![model("other")], ..prefill() }));
    assert_eq!(gateway.route(&named(&gateway, "alias")), "404 model_not_found");
    assert_eq!(gateway.route(&named(&gateway, "default")), "concurrent p0 and d0");
}

#[test]
fn an_engine_that_is_loading_takes_nothing_from_an_alias_that_was_served() {
    let mut gateway = Gateway::direct([("w0", sglang(worker()))]);
    assert_eq!(gateway.serve(&named(&gateway, "alias"), 10), "aggregated w0");
    gateway.after(20_000).poll("w1", EngineStatus { state: State::Dead, ..EngineStatus::default() });
    assert_eq!(gateway.route(&named(&gateway, "alias")), "aggregated w0");
    assert_eq!(gateway.route(&named(&gateway, "other")), "404 model_not_found", "the new engine may have it");
}
