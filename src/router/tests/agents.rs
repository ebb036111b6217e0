//! Agents that are slow or lack information. Orders and limits still apply, but nothing else blocks a request.

use seam_cores::policy::objections::Objection::{self, Draining, Forbidden, Full, Gray, Unconfirmed};

use super::*;

impl Gateway {
    /// Begins a request and returns its next step, after the agent has raised `objections` to d0 and d1 and has
    /// responded with `result`.
    fn after_objections(&mut self, objections: &[Objection], result: StepResult) -> String {
        let request = self.begin(&long('a'), "prefill p0");
        self.send(Input::Objections(request, [name("d0"), name("d1")].into_iter().zip(objections.to_vec()).collect()));
        self.next(request, result)
    }

    /// Whether a new request is placed by its agent.
    fn asks_agent(&self) -> bool {
        let mut copy = self.clone();
        let (request, _) = copy.begin_as(&long('a'), Class::FIRST, None);
        copy.query(request).is_some()
    }
}

fn one_prefill(decode: EngineStatus) -> Gateway {
    Gateway::with_agents([("p0", prefill()), ("d0", decode.clone()), ("d1", decode)])
}

#[test]
fn only_orders_and_limits_keep_a_refused_request_from_being_split() {
    for (objections, has_default_limit, expected) in [
        ([Unconfirmed, Unconfirmed], false, "decode d0 from p0"),
        ([Gray, Unconfirmed], false, "decode d1 from p0"),
        ([Forbidden, Gray], false, "decode d1 from p0"),
        ([Full, Full], true, "decode d0 from p0"),
        ([Full, Full], false, "decode d0 from p0"),
        ([Draining, Draining], true, "wait"),
        ([Forbidden, Forbidden], false, "aggregated d0"),
    ] {
        let mut gateway = one_prefill(EngineStatus { has_default_limit, ..decode() });
        let step = gateway.after_objections(&objections, StepResult::Prefilled(Some(refusal())));
        assert_eq!(step, expected, "{objections:?}");
    }
}

/// Three of the four sessions of each decode engine are in use.
fn nearly_full() -> Gateway {
    let mut status = decode();
    status.load.running = 3;
    one_prefill(status)
}

#[test]
fn near_a_set_limit_a_request_waits_before_its_prompt_is_computed() {
    let mut gateway = nearly_full();
    let running = gateway.begin(&short(), "aggregated d0");
    let request = gateway.begin(&long('a'), "place p0");
    gateway.send(Input::Objections(request, vec![(name("d0"), Full), (name("d1"), Full)]));
    assert_eq!(gateway.next(request, StepResult::Placed(refusal())), "wait");
    assert_eq!(gateway.after(10).hand_off(), NOBODY);
    gateway.end(running);
    assert_eq!(gateway.hand_off(), [request], "the free session is used without a backoff or a poll");
}

#[test]
fn a_request_that_is_placed_before_its_prefill_counts_on_the_host_of_its_lease() {
    for (leased, free) in [("d0", "d1"), ("d1", "d0")] {
        let mut gateway = nearly_full();
        let first = gateway.begin(&long('a'), "place p0");
        assert_eq!(gateway.next(first, placed(leased)), "prefill p0");
        let second = gateway.begin(&long('b'), "place p0");
        assert_eq!(gateway.query(second).unwrap().cheapest, Some(name(free)));
    }
}

#[test]
fn beside_another_gateway_a_set_limit_is_always_asked_first() {
    for (has_default_limit, expected) in [(false, "place p0"), (true, "prefill p0")] {
        let mut gateway = one_prefill(EngineStatus { has_default_limit, ..decode() });
        gateway.send(peer_input(json!({"hash_version": 1})));
        assert_eq!(gateway.route(&long('a')), expected);
        gateway.send(peer_input(json!({})));
        assert_eq!(gateway.route(&long('a')), "prefill p0");
    }
}

#[test]
fn a_host_that_was_full_before_the_prefill_is_used_once_it_has_capacity() {
    let mut gateway = nearly_full();
    let request = gateway.begin(&long('a'), "place p0");
    gateway.send(Input::Objections(request, vec![(name("d0"), Full), (name("d1"), Gray)]));
    assert_eq!(gateway.next(request, StepResult::Placed(refusal())), "prefill p0");
    gateway.change("d0", |status| status.load.running = 0);
    assert_eq!(gateway.next(request, prefilled()), "decode d0 from p0");
}

#[test]
fn a_session_of_any_gateway_is_free_as_soon_as_it_has_ended() {
    let mut gateway = Gateway::with_agents([("d0", decode())]);
    let own = gateway.begin(&short(), "aggregated d0");
    gateway.send(peer_input(json!({"work": {"d0": {"answering": 2}}})));
    gateway.change("d0", |status| status.load.running = 4);
    gateway.end(own);
    assert_eq!(gateway.requests(), [3]);
    gateway.change("d0", |status| status.load.running = 4);
    assert_eq!(gateway.requests(), [3], "the agent has only repeated its report");
    gateway.send(peer_input(json!({"work": {"d0": {"answering": 1}}})));
    assert_eq!(gateway.requests(), [2]);
}

#[test]
fn the_agents_choice_stands_although_another_host_is_cheaper() {
    for objection in [Unconfirmed, Gray, Full, Draining, Forbidden] {
        let mut gateway = one_prefill(decode());
        gateway.change("d1", |status| status.load.running = 2);
        let step = gateway.after_objections(&[objection], prefilled_for("d1"));
        assert_eq!(step, "decode d1 from p0", "{objection:?}");
    }
}

#[test]
fn a_lease_does_not_keep_a_request_on_an_engine_that_has_failed_meanwhile() {
    let mut gateway = one_prefill(decode());
    let request = gateway.begin(&long('a'), "prefill p0");
    gateway.change("d1", be_late);
    assert_eq!(gateway.next(request, prefilled_for("d1")), "decode d0 from p0");
    assert!(matches!(gateway.step(request), Step::Decode { is_placed: false, .. }));
}

#[test]
fn an_agent_that_stays_slow_is_asked_ever_less_often_although_it_reports() {
    let mut gateway = one_prefill(decode());
    for pause_ms in [3_000, 6_000, 12_000, 24_000, 24_000] {
        gateway.send(Input::SlowAgent(name("p0")));
        gateway.after(100).send(Input::SlowAgent(name("p0")));
        gateway.report("p0", prefill());
        assert!(!gateway.after(pause_ms - 101).asks_agent());
        assert!(gateway.after(1).asks_agent());
    }
    gateway.after(24_000).send(Input::SlowAgent(name("p0")));
    assert!(gateway.after(3_000).asks_agent());
}

#[test]
fn the_engine_of_a_slow_agent_serves_without_leases() {
    let mut gateway = Gateway::with_agents([("p0", prefill()), ("d0", decode())]);
    let request = gateway.begin(&short(), "aggregated d0");
    let terms = |gateway: &Gateway| gateway.fleet().lease_terms(&short(), &gateway.target(request));
    assert!(terms(&gateway).is_some_and(|terms| terms.has_limit));
    gateway.send(Input::SlowAgent(name("d0")));
    assert_eq!(terms(&gateway), None);
    assert!(!gateway.asks_agent());
}

#[test]
fn orders_and_tags_hold_while_the_agent_is_silent() {
    let taken_out = Restrictions { taken_out: [(name("p0"), name("d0"))].into(), ..Restrictions::default() };
    let tagged = Restrictions { tags: [(name("d0"), "v2".to_owned())].into(), ..Restrictions::default() };
    for restrictions in [taken_out, tagged] {
        let mut gateway = one_prefill(decode());
        gateway.send(Input::Restrictions(restrictions));
        let request = gateway.begin(&long('a'), "prefill p0");
        assert_eq!(gateway.next(request, StepResult::Prefilled(Some(Err(NoPlacement::Silent)))), "decode d1 from p0");
    }
}

#[test]
fn a_drain_begins_and_ends_without_a_report_from_its_host() {
    let mut gateway = one_prefill(decode());
    for (drained, expected) in [("d0", "decode d1 from p0"), ("d1", "decode d0 from p0")] {
        gateway.send(Input::Restrictions(Restrictions { drained: [name(drained)].into(), ..Restrictions::default() }));
        let mut copy = gateway.clone();
        let request = copy.begin(&long('a'), "prefill p0");
        assert_eq!(copy.next(request, StepResult::Prefilled(Some(Err(NoPlacement::Silent)))), expected);
    }
}
