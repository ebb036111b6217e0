//! A gateway is ready exactly while it can route a request.

use super::*;

#[track_caller]
fn assert_ready(gateway: &mut Gateway, is_ready: bool) {
    let step = gateway.route(&long('a'));
    assert_eq!((gateway.router.is_ready(), !step.starts_with("50")), (is_ready, is_ready), "{step}");
}

#[test]
fn a_gateway_is_not_ready_once_all_engines_have_left_drain_or_are_removed() {
    assert_ready(&mut Gateway::empty(), false);
    let mut gateway = mesh();
    for (engine, _) in two_pairs() {
        assert_ready(&mut gateway, true);
        gateway.send(Input::AgentLeft(name(engine)));
    }
    assert!(!gateway.router.is_ready(), "their last reports said that they were up");
    assert_ready(gateway.at(10_000), false);

    let mut gateway = Gateway::direct([("a", worker()), ("b", worker())]);
    gateway.begin(&short(), "aggregated a");
    gateway.send(Input::EngineRemoved(name("a")));
    assert_ready(&mut gateway, true);
    gateway.change("b", |status| status.draining = true);
    assert_ready(&mut gateway, false);
}

#[test]
fn half_of_a_pair_is_enough_only_if_it_may_serve_aggregated() {
    for half in [prefill(), decode()] {
        assert_ready(&mut Gateway::direct([("a", half.clone())]), true);
        assert_ready(&mut Gateway::direct([("a", half.clone())]).with_rules(always_split()), false);
        assert_ready(&mut Gateway::direct([("a", sglang(half))]), false);
    }
    assert_ready(&mut Gateway::direct([("p", prefill()), ("d", decode())]).with_rules(always_split()), true);
    assert_ready(&mut Gateway::direct([("p", sglang(prefill())), ("d", sglang(decode()))]), true);
    let pooled = EngineStatus { is_pooled: true, ..worker() };
    assert_ready(&mut Gateway::direct([("a", pooled)]).with_rules(always_split()), true);
}

#[test]
fn engines_with_different_models_do_not_form_a_pair() {
    let other = EngineStatus { models: vec![model("other")], ..sglang(decode()) };
    assert_ready(&mut Gateway::direct([("p", sglang(prefill())), ("d", other)]), false);
}

#[test]
fn a_gateway_stays_ready_while_engines_are_full_overloaded_or_late() {
    let mut gateway = Gateway::direct([("a", worker())]);
    let request = gateway.begin(&short(), "aggregated a");
    gateway.next(request, failed(Cause::Overloaded));
    assert_ready(&mut gateway, true);
    gateway.change("a", |status| (status.load.running, status.load.kv_tokens_free) = (4, 0));
    assert_ready(&mut gateway, true);
    gateway.end(request);
    gateway.poll("a", worker());
    gateway.change("a", be_late);
    assert_ready(gateway.at(29_999), true);
    assert!(!gateway.at(30_000).router.is_ready(), "a balancer may fail over");
    assert_eq!(gateway.route(&short()), "aggregated a");
    gateway.change("a", |status| status.accepts_connections = false);
    assert_ready(&mut gateway, false);
}
