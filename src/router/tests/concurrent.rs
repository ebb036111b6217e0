//! Connectors that send both legs at once.

use super::*;

const BATCH: Class = Class { urgency: 20, leaves: 0.2, ..Class::FIRST };

fn one_session(mut status: EngineStatus) -> EngineStatus {
    status.load.max_sessions = 1;
    sglang(status)
}

/// One pair with one session, and a request whose legs are in flight.
fn in_flight() -> (Gateway, u64) {
    let mut gateway = Gateway::with_agents([("p0", one_session(prefill())), ("d0", one_session(decode()))]);
    let request = gateway.begin(&short(), "place p0");
    assert_eq!(gateway.next(request, placed("d0")), "concurrent p0 and d0");
    (gateway, request)
}

fn is_slot_held(gateway: &Gateway) -> bool {
    let update = serde_json::to_value(gateway.fleet().peer_update(&mut None).0).unwrap();
    update["work"]["d0"]["cancelled"] == 1
}

#[test]
fn a_request_cancelled_during_its_transfer_holds_its_slot_for_thirty_seconds() {
    for is_transferred in [false, true] {
        let (mut gateway, request) = in_flight();
        if is_transferred {
            gateway.send(Input::PrefillDone(request));
        }
        gateway.send(Input::Cancel(request));
        let is_held = [29_750, 30_000].map(|ms| gateway.at(ms).route(&long('x')) == "wait");
        assert_eq!(is_held, [!is_transferred, false]);
        assert!(gateway.fleet().is_idle());
    }
}

#[test]
fn a_disconnected_prefill_leg_holds_its_decode_slot_but_a_failed_connect_does_not() {
    for (cause, may_write) in [(Cause::Disconnected, true), (Cause::Connect, false)] {
        let (mut gateway, request) = in_flight();
        assert_eq!(gateway.next(request, prefill_failed(cause)), if may_write { "wait" } else { "503 no_way" });
        gateway.end(request);
        assert_eq!((is_slot_held(&gateway), gateway.fleet().is_idle()), (may_write, true));
    }
}

#[test]
fn a_cancelled_slot_is_freed_once_its_prefill_engine_is_idle() {
    let (mut gateway, request) = in_flight();
    gateway.send(Input::Cancel(request));
    for (ms, is_held) in [(1_000, true), (5_000, false)] {
        gateway.at(ms).change("p0", |status| status.load.is_read = true);
        assert_eq!(is_slot_held(&gateway), is_held);
    }
}

#[test]
fn a_failing_decode_engine_is_tried_once_with_each_prefill_engine() {
    let (mut gateway, request) = in_flight();
    gateway.report("p1", one_session(prefill()));
    assert_eq!(gateway.next(request, failed(Cause::ServerError)), "place p1");
    assert_eq!(gateway.query(request).unwrap().exclude, []);
    assert_eq!(gateway.next(request, placed("d0")), "concurrent p1 and d0");
    assert_eq!(gateway.next(request, failed(Cause::ServerError)), "wait");
    assert_eq!(gateway.after(750).next(request, StepResult::Waited), "502 engines_failed");
}

#[test]
fn sessions_of_an_incompatible_decode_engine_do_not_count_as_capacity() {
    let (mut gateway, _) = in_flight();
    gateway.report("d1", decode());
    assert!(gateway.is_decode_full(&long('a')));
    assert_eq!(gateway.begin_as(&long('a'), BATCH, None).1, "wait");
}

#[test]
fn a_request_counts_once_from_its_placement_query_on() {
    let (mut gateway, _) = in_flight();
    gateway.report("d1", one_session(decode()));
    assert_eq!([(); 2].map(|()| gateway.begin_as(&long('a'), BATCH, None).1), ["place p0", "wait"]);
}

#[test]
fn without_an_agent_the_router_enforces_the_session_limit() {
    let (mut gateway, first) = in_flight();
    gateway.poll("p0", one_session(prefill()));
    gateway.send(Input::AgentGone(name("p0")));
    let second = gateway.begin(&long('a'), "wait");
    gateway.end(first);
    assert_eq!(gateway.next(second, StepResult::Waited), "concurrent p0 and d0");
}
