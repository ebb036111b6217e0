//! The steps of a request that no engine fails.

use super::*;

fn mode(trace: &Trace) -> (ServingMode, Option<NotSplit>) {
    (trace.mode, trace.not_split)
}

#[test]
fn a_long_prompt_is_prefilled_while_the_agent_chooses_its_decode_host() {
    let mut gateway = mesh();
    let request = gateway.begin(&long('a'), "prefill p0");
    assert!(gateway.query(request).is_some());
    assert_eq!(gateway.steps[&request].0, "g.0.1");
    assert_eq!(gateway.next(request, prefilled_for("d1")), "decode d1 from p0");
    assert!(matches!(gateway.step(request), Step::Decode { is_placed: true, .. }));
    let trace = gateway.end(request);
    assert_eq!(mode(&trace), (ServingMode::Split, None));
    let [attempt] = &trace.attempts[..] else { panic!("{trace:?}") };
    let Placement { node, decision, lease, .. } = placement("d1");
    assert_eq!((&attempt.decode, &attempt.decision, &attempt.lease), (&Some(node), &decision, &lease));
}

#[test]
fn without_agents_the_router_chooses_by_the_load_when_the_prompt_is_done() {
    let mut gateway = Gateway::direct(two_pairs());
    let request = gateway.begin(&long('a'), "prefill p0");
    assert_eq!(gateway.query(request), None);
    gateway.change("d0", |status| status.load.running = 1);
    assert_eq!(gateway.next(request, prefilled()), "decode d1 from p0");
    assert!(matches!(gateway.step(request), Step::Decode { is_placed: false, .. }));
}

#[test]
fn when_leases_may_be_refused_the_placement_comes_before_the_prefill() {
    let mut gateway = mesh();
    for engine in ["d0", "d1"] {
        gateway.change(engine, |status| (status.load.running, status.load.kv_tokens_free) = (1, 999));
    }
    let request = gateway.begin(&long('a'), "place p0");
    assert_eq!(gateway.next(request, placed("d0")), "prefill p0");
    assert_eq!(gateway.query(request), None);
    assert_eq!(gateway.next(request, prefilled()), "decode d0 from p0");
}

#[test]
fn short_and_unsplittable_requests_are_aggregated_if_that_is_allowed() {
    let several = demand(Route::Completions, &json!({"model": "m", "prompt": ["a", "b"]}));
    for (demand, reason, otherwise) in
        [(short(), NotSplit::Short, "prefill p0"), (several, NotSplit::CannotSplit, "400 cannot_split")]
    {
        let mut gateway = mesh();
        let request = gateway.begin(&demand, "aggregated d0");
        assert_eq!(mode(&gateway.end(request)), (ServingMode::Local, Some(reason)));
        assert_eq!(mesh().with_rules(always_split()).route(&demand), otherwise);
    }
}

#[test]
fn without_a_path_or_a_prefill_engine_a_long_prompt_is_aggregated() {
    let mut gateway = mesh();
    let request = gateway.begin(&long('a'), "prefill p0");
    assert_eq!(gateway.next(request, StepResult::Prefilled(Some(refusal()))), "aggregated d0");
    assert_eq!(mode(&gateway.end(request)), (ServingMode::Local, Some(NotSplit::NoPath)));

    let mut gateway = Gateway::with_agents([("d0", decode())]);
    let request = gateway.begin(&long('a'), "aggregated d0");
    assert_eq!(mode(&gateway.end(request)), (ServingMode::Local, Some(NotSplit::NoPrefill)));
}

#[test]
fn a_decode_engine_that_died_during_the_prefill_is_replaced() {
    let mut gateway = mesh();
    let request = gateway.begin(&long('a'), "prefill p0");
    gateway.change("d1", |status| status.state = State::Dead);
    assert_eq!(gateway.next(request, prefilled_for("d1")), "decode d0 from p0");
    let why = &gateway.end(request).attempts[0].decode_why;
    assert!(why.starts_with("the agent chose d1, where no engine is up any more"), "{why}");
}

#[test]
fn a_silent_agent_is_not_asked_for_three_seconds() {
    let mut gateway = mesh();
    let request = gateway.begin(&long('a'), "prefill p0");
    assert_eq!(gateway.next(request, StepResult::Prefilled(Some(Err(NoPlacement::Silent)))), "decode d0 from p0");
    for (ms, is_asked) in [(2_999, false), (3_000, true)] {
        let request = gateway.at(ms).begin(&long('a'), "prefill p0");
        assert_eq!(gateway.query(request).is_some(), is_asked);
    }
}

#[test]
fn a_request_without_a_lease_waits_and_is_eventually_rejected() {
    let mut gateway = mesh();
    let refused = || StepResult::LeaseRefused("sessions".to_owned());
    let request = gateway.begin(&short(), "aggregated d0");
    assert_eq!(gateway.next(request, refused()), "aggregated d1");
    gateway.next(request, refused());
    assert_eq!(gateway.step(request), &Step::Wait(NOW.plus_ms(1_800_000)));
    assert_eq!(gateway.at(250).next(request, StepResult::Waited), "aggregated d0");
    assert_eq!(gateway.at(1_800_000).next(request, refused()), "aggregated d1");
    gateway.next(request, refused());
    let Step::Reject(rejection) = gateway.step(request) else { panic!("{:?}", gateway.step(request)) };
    assert_eq!(rejection.reason.response(), (503, "engines_full", Some(5)));
}

#[test]
fn a_request_that_must_be_split_repeats_its_query_before_it_is_rejected() {
    let mut gateway = mesh().with_rules(always_split());
    let request = gateway.begin(&short(), "prefill p0");
    let mut step = gateway.next(request, StepResult::Prefilled(Some(refusal())));
    for _ in 0..30 {
        assert_eq!(step, "wait");
        assert!(gateway.next(request, StepResult::Waited).starts_with("place"), "nothing is computed in vain");
        step = gateway.next(request, StepResult::Placed(refusal()));
    }
    assert_eq!(step, "503 no_way");
    assert!(gateway.fleet().is_idle());
}

#[test]
fn an_unknown_model_differs_from_a_fleet_without_engines() {
    let mut gateway = mesh();
    let request = gateway.begin(&RequestProfile { model: Some("x".into()), ..short() }, "404 model_not_found");
    assert_eq!(gateway.message(request), "the model `x` does not exist here; available models: m");
    assert_eq!(Gateway::empty().route(&long('a')), "503 no_engine");
}

#[test]
fn when_all_engines_are_down_the_error_names_them() {
    let dead = two_pairs().map(|(engine, status)| (engine, EngineStatus { state: State::Dead, ..status }));
    let mut gateway = Gateway::with_agents(dead);
    let request = gateway.begin(&long('a'), "503 no_engine");
    assert!(gateway.message(request).contains("is up (dead);"));
}

#[test]
fn a_request_that_ends_after_any_step_releases_everything() {
    let results = [prefilled_for("d0"), failed(Cause::ServerError), StepResult::Prefilled(Some(refusal()))];
    for steps in 0..=results.len() {
        let mut gateway = mesh();
        let request = gateway.begin(&long('a'), "prefill p0");
        results.iter().take(steps).for_each(|result| _ = gateway.next(request, result.clone()));
        assert!(!gateway.fleet().is_idle(), "after {steps} steps");
        gateway.end(request);
        assert_eq!(gateway.send(Input::End(request)), []);
        assert!(gateway.fleet().is_idle(), "after {steps} steps");
    }
}

#[test]
fn a_result_that_does_not_match_the_step_is_an_internal_error() {
    let mut gateway = mesh();
    let request = gateway.begin(&long('a'), "prefill p0");
    assert_eq!(gateway.next(request, StepResult::Waited), "500 gateway_error");
    assert!(gateway.fleet().is_idle());
}

#[test]
fn a_request_keeps_the_rules_that_it_began_with() {
    let mut gateway = mesh();
    let request = gateway.begin(&short(), "aggregated d0");
    let mut gateway = gateway.with_rules(Rules { retries: 0, ..always_split() });
    assert_eq!(gateway.next(request, failed(Cause::ServerError)), "aggregated d1");
}
