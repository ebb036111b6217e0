//! Failures before the first byte: where a request is retried, and what is avoided afterwards.

use super::*;

#[test]
fn each_failure_is_retried_elsewhere_from_the_prefill_until_the_third() {
    let mut gateway = mesh().with_rules(Rules { poison_ttl_ms: 0, ..Rules::default() });
    let request = gateway.begin(&long('a'), "prefill p0");
    assert_eq!(gateway.next(request, prefill_failed(Cause::Disconnected)), "prefill p1");
    assert_eq!(gateway.next(request, prefilled_for("d0")), "decode d0 from p1");
    assert_eq!(gateway.at(2_000).next(request, failed(Cause::Disconnected)), "prefill p1", "p0 has failed it");
    assert_eq!(gateway.query(request).unwrap().exclude, [name("d0")]);
    assert_eq!(gateway.steps[&request].0, "g.0.3");
    assert_eq!(gateway.next(request, prefill_failed(Cause::Disconnected)), "502 engines_failed");
}

#[test]
fn a_request_avoids_a_failed_decode_engine_after_its_breaker_has_closed() {
    let mut gateway = mesh();
    let request = gateway.begin(&long('a'), "prefill p0");
    gateway.next(request, prefilled_for("d0"));
    assert_eq!(gateway.next(request, failed(Cause::Disconnected)), "prefill p0");
    assert_eq!(gateway.at(9_000).next(request, prefill_failed(Cause::Connect)), "prefill p1");
    assert_eq!(gateway.query(request).unwrap().exclude, [name("d0")]);
    assert_eq!(gateway.excluded_hosts(), []);
}

#[test]
fn without_retries_the_first_failure_is_final() {
    let mut gateway = mesh().with_rules(Rules { retries: 0, ..Rules::default() });
    let request = gateway.begin(&short(), "aggregated d0");
    assert_eq!(gateway.next(request, failed(Cause::ServerError)), "502 engines_failed");
    assert_eq!(gateway.message(request), "the request failed on d0: test failure");
}

#[test]
fn an_engine_that_returns_no_kv_cache_gets_no_prefill_legs_for_a_while() {
    let mut gateway = mesh();
    let request = gateway.begin(&long('a'), "prefill p0");
    assert_eq!(gateway.next(request, StepResult::PrefillFailed(Failure::no_kv())), "prefill p1");
    assert!(gateway.end(request).attempts[0].failed.as_ref().unwrap().contains("--kv-transfer-config"));
    assert_eq!(gateway.at(29_999).route(&long('a')), "prefill p1");
    assert_eq!(gateway.at(30_000).route(&long('b')), "prefill p0");
}

#[test]
fn an_unreachable_kv_cache_counts_against_the_prefill_engine() {
    const DETAIL: &str = "p0: set VLLM_NIXL_SIDE_CHANNEL_HOST";
    let unreachable = || StepResult::Failed(Cause::KvUnreachable.because(DETAIL));
    let mut gateway = mesh();
    let request = gateway.begin(&long('a'), "prefill p0");
    gateway.next(request, prefilled_for("d1"));
    assert_eq!(gateway.next(request, unreachable()), "prefill p1");
    assert_eq!(gateway.query(request).unwrap().exclude, []);
    gateway.next(request, prefilled_for("d1"));
    assert_eq!(gateway.next(request, unreachable()), "aggregated d1");
    let trace = gateway.end(request);
    assert_eq!((trace.mode, trace.not_split), (ServingMode::Local, Some(NotSplit::NoPrefill)));
    assert_eq!(trace.attempts[0].failed.as_deref(), Some(DETAIL));
}

#[test]
fn a_failed_connect_redirects_the_kv_cache() {
    let mut gateway = mesh();
    let request = gateway.begin(&long('a'), "prefill p0");
    assert_eq!(gateway.next(request, prefilled_for("d1")), "decode d1 from p0");
    assert_eq!(gateway.next(request, failed(Cause::Connect)), "decode d0 from p0");
    assert_eq!(gateway.end(request).attempts.len(), 2);
    let request = gateway.begin(&long('a'), "prefill p0");
    assert_eq!(gateway.next(request, prefilled_for("d1")), "decode d0 from p0", "d1 is ejected");
    gateway.end(request);
    assert!(gateway.fleet().is_idle());
}

#[test]
fn retries_start_at_once_while_there_is_capacity_and_wait_beyond_it() {
    let mut gateway = Gateway::direct([("w0", unlimited(worker()))]);
    let requests = [(); 6].map(|()| gateway.begin(&short(), "aggregated w0"));
    gateway.poll("w1", worker());
    let waits = requests.map(|request| gateway.next(request, failed(Cause::Disconnected)) == "wait");
    assert_eq!(waits, [false, false, false, false, true, true]);
    gateway.end(requests[0]);
    assert_eq!(gateway.hand_off(), [requests[4]]);
}

#[test]
fn one_failing_engine_makes_no_request_wait_under_light_traffic() {
    let mut gateway = mesh();
    let mut failures = 0;
    for ms in (0..60_000).step_by(300) {
        let (request, step) = gateway.at(ms).begin_as(&short(), Class::FIRST, None);
        if step == "aggregated d0" {
            failures += 1;
            assert_eq!(gateway.next(request, failed(Cause::ServerError)), "aggregated d1", "at {ms} ms");
        }
        gateway.send(Input::FirstByte(request));
        gateway.end(request);
    }
    assert!((5..12).contains(&failures), "three eject it, and then only trials reach it: {failures}");
}

#[test]
fn without_time_to_wait_every_engine_is_tried_once() {
    let mut gateway = mesh().with_rules(Rules { wait_ms: 0, ..Rules::default() });
    let request = gateway.begin(&short(), "aggregated d0");
    assert_eq!(gateway.next(request, failed(Cause::Overloaded)), "aggregated d1");
    assert_eq!(gateway.next(request, failed(Cause::Overloaded)), "503 engines_full");
}

#[test]
fn the_backoff_from_an_overloaded_engine_doubles_until_it_succeeds() {
    let mut gateway = Gateway::with_agents([("d0", decode())]);
    let mut ms = 0;
    let mut expect_backoff = |gateway: &mut Gateway, backoff_ms: u64| {
        // Requests that are refused together count once.
        for request in [(); 2].map(|()| gateway.begin(&short(), "aggregated d0")) {
            assert_eq!(gateway.next(request, failed(Cause::Overloaded)), "wait");
            gateway.end(request);
        }
        ms += backoff_ms;
        assert_eq!(gateway.at(ms - 1).route(&short()), "wait", "{backoff_ms} ms");
        assert_eq!(gateway.at(ms).route(&short()), "aggregated d0", "{backoff_ms} ms");
    };
    for backoff_ms in [250, 500, 1_000, 2_000, 4_000, 4_000] {
        expect_backoff(&mut gateway, backoff_ms);
    }
    let request = gateway.begin(&short(), "aggregated d0");
    gateway.send(Input::FirstByte(request));
    expect_backoff(&mut gateway, 250);
}

#[test]
fn a_request_waits_for_a_dead_engine_longer_if_no_other_could_take_it() {
    let mut gateway = mesh();
    let request = gateway.begin(&short(), "aggregated d0");
    let endpoint = gateway.target(request).endpoint;
    for (engine, grace_ms) in [("d0", 10_000), ("d1", 30_000)] {
        gateway.change(engine, |status| status.state = State::Dead);
        let is_lost = |ms| gateway.fleet().engines.loss(NOW.plus_ms(ms), endpoint, true, (NOW, false)).is_some();
        assert_eq!([grace_ms - 1, grace_ms].map(is_lost), [false, true]);
    }
}

#[test]
fn a_retry_returns_to_an_engine_that_has_restarted_during_its_attempt_on_another() {
    let mut gateway = Gateway::direct(["w0", "w1"].map(|it| (it, EngineStatus { is_pooled: true, ..worker() })));
    let request = gateway.begin(&short(), "aggregated w0");
    assert_eq!(gateway.next(request, failed(Cause::Connect)), "aggregated w1");
    gateway.after(500).change("w0", |status| status.state = State::Dead);
    gateway.after(5_000).change("w0", |status| status.state = State::Up);
    assert_eq!(gateway.after(1_000).next(request, failed(Cause::Disconnected)), "aggregated w0");
}

fn key_findings(gateway: &Gateway) -> Vec<String> {
    let all = gateway.fleet().diagnoses();
    all.iter().filter(|it| it.advice.contains("engine.token_file")).map(|it| it.line.clone()).collect()
}

/// The engine of an aggregated request rejects the gateway's key. Returns the request's next step.
fn reject_key(gateway: &mut Gateway, request: u64) -> String {
    gateway.send(Input::KeyRejected(gateway.target(request).endpoint.engine));
    gateway.next(request, failed(Cause::KeyRejected))
}

#[test]
fn a_rejected_key_uses_no_retry_until_only_such_engines_are_left() {
    let mut gateway = pool_of_three().with_rules(Rules { retries: 0, ..Rules::default() });
    let first = gateway.begin(&short(), "aggregated w0");
    let steps = [(); 3].map(|()| reject_key(&mut gateway, first));
    assert_eq!(steps, ["aggregated w1", "aggregated w2", "503 no_engine"]);
    let second = gateway.begin(&short(), "aggregated w0");
    assert_eq!(reject_key(&mut gateway, second), "502 engines_failed");
}

#[test]
fn an_engine_that_rejects_the_key_is_named_until_it_serves_a_request() {
    let mut gateway = pool();
    let request = gateway.begin(&short(), "aggregated w0");
    assert_eq!(reject_key(&mut gateway, request), "aggregated w1");
    assert_eq!(key_findings(&gateway), ["w0 rejects the gateway's API key"]);
    assert_eq!(gateway.route(&short()), "aggregated w1");
    assert_eq!(gateway.at(1_000).serve(&short(), 10), "aggregated w0");
    assert_eq!(key_findings(&gateway), [""; 0]);
}
