//! Models that no engine lists.

use super::*;

fn named(gateway: &Gateway, model: &str) -> RequestProfile {
    let mut demand = RequestProfile { model: Some(model.into()), ..long('a') };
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
fn a_server_without_a_model_list_does_not_stand_in_for_an_engine_that_has_left() {
    let unlisted = EngineStatus { models: Vec::new(), lacks_model_list: true, ..worker() };
    let mut gateway =
        Gateway::direct([("w0", unlisted), ("w1", EngineStatus { models: vec![model("gone")], ..worker() })]);
    gateway.send(Input::EngineRemoved(name("w1")));
    assert_eq!(gateway.route(&named(&gateway, "gone")), "503 model_unavailable");
    assert_eq!(gateway.route(&named(&gateway, "other")), "aggregated w0");
}

#[test]
fn an_engine_with_hidden_models_stands_in_for_one_that_has_left_only_if_it_checks_the_name() {
    let hidden = || EngineStatus { models: Vec::new(), hides_models: true, ..worker() };
    for (hidden, expected) in [(hidden(), "aggregated w0"), (sglang(hidden()), "503 model_unavailable")] {
        let mut gateway =
            Gateway::direct([("w0", hidden), ("w1", EngineStatus { models: vec![model("gone")], ..worker() })]);
        gateway.send(Input::EngineRemoved(name("w1")));
        assert_eq!(gateway.route(&named(&gateway, "gone")), expected);
    }
}

#[test]
fn a_model_is_not_unknown_while_an_engine_is_loading() {
    let loading = EngineStatus { models: Vec::new(), state: State::Dead, ..worker() };
    let mut gateway = Gateway::direct([("w0", worker()), ("w1", loading)]);
    let request = gateway.begin(&named(&gateway, "new"), "aggregated w0");
    assert_eq!(gateway.next(request, failed(Cause::NoModel)), "503 model_unavailable");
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
    assert_eq!(gateway.route(&named(&gateway, "other")), "503 model_unavailable", "the new engine may have it");
}

#[test]
fn lora_path_selects_the_engines_that_have_the_adapter() {
    let with = |base: &str, adapter: &str| {
        let adapter = Model { parent: Some(base.to_owned()), ..model(&format!("{base}:{adapter}")) };
        EngineStatus { models: vec![model(base), adapter], ..sglang(worker()) }
    };
    let mut gateway = Gateway::direct([("w0", with("m", "a")), ("w1", with("m", "b")), ("w2", with("other", "a"))]);
    for (model, lora_path, expected) in [
        (json!("m"), json!("a"), "w0"),
        (json!("m"), json!("b"), "w1"),
        (json!("other"), json!("a"), "w2"),
        (json!("m"), json!([null, "b"]), "w1"),
        (json!("default"), json!("b"), "w1"),
        (Value::Null, json!("b"), "w1"),
        (json!("m:a"), json!("b"), "w0"),
        (json!("other"), json!("unlisted"), "w2"),
    ] {
        let mut demand = demand(Route::Completions, &json!({"model": model, "prompt": "a", "lora_path": lora_path}));
        gateway.fleet().prepare(&mut demand);
        let steps = [(); 3].map(|()| gateway.route(&demand));
        assert_eq!(steps, [(); 3].map(|()| format!("aggregated {expected}")), "{model}, {lora_path}");
    }
}

/// The model `m` on w0, and `small` on w1, whose pod has this address.
fn two_models() -> (Gateway, std::net::SocketAddr) {
    let mut gateway = Gateway::direct([("w0", worker())]);
    let socket = std::net::SocketAddr::from(([10, 0, 0, 1], 8000));
    gateway.poll("w1", EngineStatus { models: vec![model("small")], ..worker() });
    let mut update = gateway.reports[&name("w1")].clone();
    update.address.ips = vec![socket.ip()];
    gateway.send(Input::Status(Box::new(update)));
    (gateway, socket)
}

fn is_small_up(gateway: &Gateway) -> Option<bool> {
    gateway.fleet().model_availability().into_iter().find(|(model, _)| model == "small").map(|(_, is_up)| is_up)
}

#[test]
fn a_model_is_down_without_any_request_while_its_engine_is_dead_and_not_drained() {
    let (mut gateway, _) = two_models();
    assert_eq!(is_small_up(&gateway), Some(true));
    gateway.change("w1", |status| status.state = State::Dead);
    assert_eq!(is_small_up(&gateway), Some(false));
    gateway.send(Input::Restrictions(Restrictions { drained: [name("w1")].into(), ..Restrictions::default() }));
    assert_eq!(is_small_up(&gateway), None);
}

#[test]
fn a_model_is_down_and_names_its_pod_for_as_long_as_that_crashes() {
    let (mut gateway, socket) = two_models();
    for input in [Input::UnreadyPods([socket].into()), Input::EngineRemoved(name("w1")), Input::PodGone(socket)] {
        gateway.send(input);
    }
    assert_eq!(is_small_up(gateway.at(3_600_000)), Some(false));
    let findings = gateway.fleet().diagnoses();
    let text = findings[0].to_string();
    assert!(text.contains("the model small has no engine that can serve it (not ready: w1)"), "{text}");
    gateway.send(Input::UnreadyPods([].into()));
    assert_eq!(is_small_up(&gateway), None);
}

#[test]
fn a_model_that_was_removed_is_down_only_while_clients_ask_for_it() {
    let (mut gateway, _) = two_models();
    gateway.send(Input::EngineRemoved(name("w1")));
    assert_eq!(is_small_up(gateway.at(20_000)), None);
    assert_eq!(gateway.route(&RequestProfile { model: Some("small".into()), ..short() }), "503 model_unavailable");
    assert_eq!(is_small_up(gateway.after(599_000)), Some(false));
    assert_eq!(is_small_up(gateway.after(1_000)), None);
}

#[test]
fn a_model_is_down_while_its_requests_wait_for_an_engine_to_start() {
    let (mut gateway, _) = two_models();
    gateway.send(Input::ConfiguredModels(["small".to_owned()].into()));
    gateway.send(Input::EngineRemoved(name("w1")));
    assert_eq!(is_small_up(gateway.at(20_000)), None);
    // The class's own wait is enough, without `gateway.wait`.
    gateway.terms.wait_ms = Some(3_600_000);
    gateway.begin(&RequestProfile { model: Some("small".into()), ..short() }, "wait");
    assert_eq!(is_small_up(&gateway), Some(false));
}

#[test]
fn a_rejected_name_is_not_down_once_an_engine_serves_it_as_a_second_name() {
    let (mut gateway, _) = two_models();
    gateway.send(Input::EngineRemoved(name("w1")));
    gateway.at(20_000).route(&RequestProfile { model: Some("small".into()), ..short() });
    gateway.poll("w2", EngineStatus { models: vec![model("first"), model("small")], ..worker() });
    let availability = gateway.fleet().model_availability();
    assert!(availability.iter().all(|(_, is_up)| *is_up), "{availability:?}");
}

#[test]
fn an_engine_without_a_model_list_hides_no_outage_of_another_engines_model() {
    let (mut gateway, _) = two_models();
    gateway.poll("w2", EngineStatus { models: Vec::new(), lacks_model_list: true, ..worker() });
    gateway.change("w1", |status| status.state = State::Dead);
    assert_eq!(is_small_up(&gateway), Some(false));
}

/// An SGLang engine with the model `m`, and these adapters before it in its list.
fn with_adapters(numbers: std::ops::Range<u32>) -> EngineStatus {
    let mut models = Vec::new();
    for number in numbers {
        models.push(Model { parent: Some("m".to_owned()), ..model(&format!("m:a{number}")) });
    }
    models.push(model("m"));
    EngineStatus { models, ..sglang(worker()) }
}

#[test]
fn requests_follow_every_change_to_a_long_list_of_adapters() {
    let mut gateway = Gateway::direct([("w0", with_adapters(0..1_500)), ("w1", with_adapters(1_500..3_000))]);
    for expected in [["w0", "w1"], ["w1", "w0"]] {
        for (adapter, engine) in ["a1499", "a1500"].into_iter().zip(expected) {
            let by_name = named(&gateway, &format!("m:{adapter}"));
            let mut by_path = demand(Route::Completions, &json!({"model": "m", "prompt": "a", "lora_path": adapter}));
            gateway.fleet().prepare(&mut by_path);
            assert!(by_name.adapter.is_some() && by_name.adapter == by_path.adapter);
            assert_eq!(gateway.route(&by_name), format!("aggregated {engine}"));
            assert_eq!(gateway.route(&by_path), format!("aggregated {engine}"));
        }
        gateway.poll("w0", with_adapters(1_500..3_000));
        gateway.poll("w1", with_adapters(0..1_500));
    }
}

#[test]
fn lookups_agree_with_the_whole_list_of_models() {
    let mut longer = with_adapters(5..30);
    longer.models[0].max_model_len = Some(1 << 40);
    longer.models.push(model("other"));
    let gateway = Gateway::direct([("w0", with_adapters(0..10)), ("w1", longer)]);
    let Fleet { engines, now, .. } = gateway.fleet();
    let all = all_models(&gateway);
    assert_eq!(all.len(), 32);
    for entry in &all {
        assert_eq!(engines.model(*now, &entry.id).as_ref(), Some(entry));
    }
    assert_eq!(engines.model(*now, "m:a30"), None);
    assert_eq!(engines.first_model_names(*now, 20), Vec::from_iter(all[..20].iter().map(|it| it.id.as_str())));
    assert!(engines.iter().all(|engine| engine.base_model() == Some("m")));
}
