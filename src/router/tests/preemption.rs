//! Engines with four sessions that preempt by priority.

use super::*;

const BATCH: Class = Class { urgency: 20, leaves: 0.0, ..Class::FIRST };
const INTERACTIVE: Class = Class { urgency: 70, leaves: 0.0, ..Class::FIRST };

fn preempting() -> EngineStatus {
    EngineStatus { is_pooled: true, has_default_limit: true, preemption_threshold: Some(10), ..worker() }
}

/// Fills an engine with batch requests that have begun to respond.
fn full_of_batch(status: EngineStatus, share: Option<f64>) -> Gateway {
    let mut gateway = Gateway::direct([("w0", status)]);
    gateway.terms.share = share;
    for _ in 0..4 {
        let (request, _) = gateway.begin_as(&short(), BATCH, None);
        gateway.send(Input::FirstByte(request));
    }
    gateway
}

/// Begins six requests, and returns how many of them start.
fn started(mut gateway: Gateway, demand: &RequestProfile, class: Class) -> usize {
    (0..6).filter(|_| gateway.begin_as(demand, class, None).1 != "wait").count()
}

#[test]
fn a_full_engine_gets_one_request_for_each_that_it_would_preempt() {
    for (urgency, expected) in [(70, 4), (31, 4), (30, 0), (20, 0)] {
        assert_eq!(
            started(full_of_batch(preempting(), None), &short(), Class { urgency, leaves: 0.0, ..Class::FIRST }),
            expected
        );
    }
}

#[test]
fn an_engine_that_is_full_by_its_own_queue_preempts_too() {
    let mut gateway = full_of_batch(unlimited(preempting()), None);
    (0..2).for_each(|_| _ = gateway.begin_as(&short(), BATCH, None));
    gateway.change("w0", |status| status.load = Load { is_read: true, running: 4, waiting: 2, ..status.load.clone() });
    while gateway.begin_as(&short(), BATCH, None).1 != "wait" {}
    assert_eq!(gateway.begin_as(&short(), INTERACTIVE, None).1, "aggregated w0");
}

#[test]
fn nothing_is_preempted_against_a_set_limit_or_a_least_share_or_without_a_priority() {
    let messages = RequestProfile { route: Route::Messages, ..short() };
    for (status, share, demand) in [
        (EngineStatus { preemption_threshold: None, ..preempting() }, None, short()),
        (EngineStatus { has_default_limit: false, ..preempting() }, None, short()),
        (preempting(), Some(0.2), short()),
        (preempting(), None, messages),
    ] {
        assert_eq!(started(full_of_batch(status, share), &demand, INTERACTIVE), 0);
    }
}

#[test]
fn nothing_is_preempted_where_a_request_without_a_priority_would_go_first() {
    let mut gateway = Gateway::direct([("w0", preempting())]);
    let messages = RequestProfile { route: Route::Messages, ..short() };
    for (demand, class) in [(&short(), BATCH), (&short(), BATCH), (&short(), BATCH), (&messages, INTERACTIVE)] {
        let (request, _) = gateway.begin_as(demand, class, None);
        gateway.send(Input::FirstByte(request));
    }
    assert_eq!(started(gateway, &short(), INTERACTIVE), 0);
}

#[test]
fn nothing_is_preempted_for_a_request_that_would_lack_memory() {
    let mut gateway = full_of_batch(preempting(), None);
    gateway.change("w0", |status| {
        status.load = Load { is_read: true, running: 4, kv_tokens: 9_000, kv_tokens_free: 500, ..status.load.clone() };
    });
    assert_eq!(started(gateway.clone(), &long('a'), INTERACTIVE), 0);
    assert_eq!(started(gateway, &short(), INTERACTIVE), 4);
}

#[test]
fn an_open_engine_comes_before_a_preemption() {
    let mut gateway = full_of_batch(preempting(), None);
    gateway.poll("w1", preempting());
    let steps = [(); 5].map(|()| gateway.begin_as(&short(), INTERACTIVE, None).1);
    assert_eq!(steps, ["w1", "w1", "w1", "w1", "w0"].map(|engine| format!("aggregated {engine}")));
}
