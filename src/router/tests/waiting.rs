//! An engine cannot see a request that waits in the gateway's queue. These tests check that the queue treats such a
//! request as the engine would have.

use seam_engines::Priority;

use super::*;
use crate::lifecycle::QUEUE_FULL;

/// An engine whose four sessions are taken by the requests 0 to 3.
fn full(status: EngineStatus, rules: Rules) -> Gateway {
    let mut gateway = Gateway::direct([("w0", EngineStatus { is_pooled: true, ..status })]).with_rules(rules);
    (0..4).for_each(|_| _ = gateway.begin(&short(), "aggregated w0"));
    gateway
}

#[test]
fn a_priority_orders_only_the_requests_of_its_own_client() {
    for (priority, expected) in [(Priority::None, [4, 7, 6, 5]), (Priority::HighFirst, [4, 5, 6, 7])] {
        let mut gateway = full(EngineStatus { priority, ..worker() }, Rules::default());
        for (client, priority) in [(1, json!(3)), (2, json!("9")), (2, json!(null)), (2, json!(-5))] {
            let demand = demand(Route::Completions, &json!({"prompt": "a", "priority": priority}));
            gateway.begin(&RequestProfile { client, ..demand }, "wait");
        }
        (0..4).for_each(|request| _ = gateway.end(request));
        assert_eq!(gateway.hand_off(), expected);
    }
}

#[test]
fn counting_tokens_waits_for_no_gpu() {
    let mut gateway = full(worker(), Rules::default());
    for (path, step) in
        [("/v1/embeddings", "wait"), ("/tokenize", "aggregated w0"), ("/v1/messages/count_tokens", "aggregated w0")]
    {
        gateway.begin(&demand(Route::of(path).unwrap(), &json!({"model": "m"})), step);
    }
}

#[test]
fn a_backlog_goes_into_the_engine_on_request_unless_a_limit_is_set() {
    for (queue, has_default_limit, step) in [
        (QueueMode::Engine, true, "aggregated w0"),
        (QueueMode::Engine, false, "wait"),
        (QueueMode::Gateway, true, "wait"),
    ] {
        full(EngineStatus { has_default_limit, ..worker() }, Rules { queue, ..Rules::default() }).begin(&short(), step);
    }
}

#[test]
fn the_limit_on_requests_sheds_the_least_urgent_waiter() {
    let mut gateway = full(worker(), Rules::default());
    gateway.send(Input::RequestLimit(6));
    let [_, last] =
        [(); 2].map(|()| gateway.begin_as(&short(), Class { urgency: 20, leaves: 0.0, ..Class::FIRST }, None).0);
    gateway.begin(&short(), "wait");
    assert_eq!(gateway.hand_off(), [last]);
    assert_eq!(gateway.message(last), QUEUE_FULL);
}

#[test]
fn a_full_queue_leaves_a_class_its_reserve() {
    let mut gateway = full(worker(), Rules::default());
    gateway.send(Input::RequestLimit(9));
    gateway.terms.share = Some(0.2);
    let [_, second] =
        [(); 2].map(|()| gateway.begin_as(&short(), Class { urgency: 20, leaves: 0.0, ..Class::FIRST }, None).0);
    gateway.terms.share = Some(0.0);
    let urgent =
        [(); 5].map(|()| gateway.begin_as(&short(), Class { urgency: 70, leaves: 0.0, ..Class::FIRST }, None).0);
    assert_eq!(gateway.hand_off(), [second, urgent[4]]);
}

#[test]
fn a_gateway_that_stops_keeps_its_queue() {
    let mut gateway = full(worker(), Rules::default());
    let waiting = [(); 3].map(|()| gateway.begin(&short(), "wait"));
    gateway.send(Input::Stop);
    assert_eq!(waiting.map(|request| describe(gateway.step(request))), ["wait"; 3]);
    assert_eq!(gateway.fleet().waits(WaitReason::Capacity), 3);
    gateway.end(0);
    assert_eq!(gateway.hand_off(), [waiting[0]]);
    assert_eq!(describe(gateway.step(waiting[0])), "aggregated w0");
}

#[test]
fn requests_wait_through_a_long_outage_only_for_a_listed_model_and_a_wait_that_is_set() {
    for (model, awaits_models, expected) in
        [("m", true, "aggregated w0"), ("m", false, "503 no_engine"), ("x", true, "503 no_engine")]
    {
        let mut gateway = full(worker(), Rules { awaits_models, ..Rules::default() });
        gateway.send(Input::ConfiguredModels([model.to_owned()].into()));
        let queued = gateway.begin(&short(), "wait");
        let step = gateway.next(0, failed(Cause::Disconnected));
        gateway.change("w0", |status| status.state = State::Dead);
        (1..4).for_each(|request| _ = gateway.end(request));
        if step == "wait" {
            gateway.after(750).next(0, StepResult::Waited);
        }
        gateway.after(600_000).hand_off();
        gateway.after(4_000).change("w0", |status| status.state = State::Up);
        gateway.hand_off();
        assert_eq!([0, queued].map(|request| describe(gateway.step(request))), [expected; 2]);
    }
}

#[test]
fn a_cached_prompt_waits_for_the_reserve_beside_engines_that_serve_only_in_pairs() {
    let mut gateway =
        Gateway::direct([("w0", sglang(worker()))]).with_rules(Rules { splits_by_cost: true, ..Rules::default() });
    gateway.stream(&long('a'), 10);
    gateway.poll("p0", sglang(prefill()));
    gateway.poll("d0", sglang(decode()));
    assert_eq!(gateway.begin_as(&long('a'), Class { urgency: 20, leaves: 0.9, ..Class::FIRST }, None).1, "wait");
}

#[test]
fn the_limit_on_waiting_does_not_count_the_time_on_an_engine_that_failed() {
    let mut gateway = full(worker(), Rules { wait_ms: 5_000, ..Rules::default() });
    let request = gateway.begin(&long('a'), "wait");
    gateway.end(0);
    assert_eq!(gateway.hand_off(), [request]);
    gateway.poll("w1", EngineStatus { is_pooled: true, ..worker() });
    (0..4).for_each(|_| _ = gateway.begin(&short(), "aggregated w1"));
    assert_eq!(gateway.after(6_000).next(request, failed(Cause::Disconnected)), "wait");
}
