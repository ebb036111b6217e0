//! Accepted work while all engines of its model restart.

use super::*;

fn pooled() -> EngineStatus {
    EngineStatus { is_pooled: true, ..worker() }
}

/// One engine with four running requests, and a fifth in the queue.
fn full_engine() -> (Gateway, [u64; 5]) {
    let mut gateway = Gateway::direct([("w0", pooled())]);
    let requests = ['a', 'b', 'c', 'd', 'e'].map(|letter| gateway.begin_as(&long(letter), Class::FIRST, None).0);
    assert_eq!(describe(gateway.step(requests[4])), "wait");
    (gateway, requests)
}

#[test]
fn running_and_queued_requests_wait_for_the_restart_and_a_new_one_is_refused() {
    let (mut gateway, requests) = full_engine();
    for request in &requests[..4] {
        assert_eq!(gateway.next(*request, failed(Cause::Disconnected)), "wait");
    }
    gateway.after(500).change("w0", |status| status.state = State::Dead);
    assert_eq!(gateway.after(300_000).hand_off(), NOBODY);
    assert_eq!(gateway.route(&long('f')), "503 no_engine");
    gateway.change("w0", |status| status.state = State::Up);
    assert_eq!(gateway.hand_off().len(), 4);
    gateway.end(requests[0]);
    gateway.end(requests[1]);
    gateway.hand_off();
    assert_eq!(requests.map(|request| describe(gateway.step(request))), ["aggregated w0"; 5]);
}

#[test]
fn an_engine_that_stops_with_errors_or_aborts_loses_no_request() {
    for cause in [Cause::ServerError, Cause::Aborted] {
        let mut gateway = Gateway::direct([("w0", pooled())]);
        let (stream, _) = gateway.stream(&long('a'), 10);
        let request = gateway.begin(&long('b'), "aggregated w0");
        let progress = Progress { tokens: 1_010, output_tokens: 10, remaining_tokens: None, silent_ms: 0 };
        let waits = [Output::Reviewed(stream, Verdict::Wait)];
        gateway.send(Input::Broken(stream, cause));
        assert_eq!(gateway.send(Input::Review(stream, progress)), waits, "{cause:?}");
        assert_eq!(gateway.next(request, failed(cause)), "wait", "{cause:?}");
        gateway.after(500).change("w0", |status| status.state = State::Dead);
        assert_eq!(gateway.after(60_000).next(request, StepResult::Waited), "wait", "{cause:?}");
        assert_eq!(gateway.send(Input::Review(stream, progress)), waits, "{cause:?}");
        gateway.after(1).change("w0", |status| status.state = State::Up);
        gateway.hand_off();
        assert_eq!(describe(gateway.step(request)), "aggregated w0", "{cause:?}");
    }
}

#[test]
fn the_wait_ends_after_ten_minutes_or_when_the_gateway_stops() {
    for is_stopping in [false, true] {
        let (mut gateway, [.., queued]) = full_engine();
        gateway.change("w0", |status| status.state = State::Dead);
        assert_eq!(gateway.after(599_000).hand_off(), NOBODY);
        if is_stopping {
            gateway.send(Input::Stop);
        } else {
            gateway.after(1_000);
        }
        assert_eq!(gateway.hand_off(), [queued]);
        assert_eq!(describe(gateway.step(queued)), "503 no_engine");
    }
}

#[test]
fn a_queued_request_waits_for_the_replacement_of_a_removed_engine() {
    let (mut gateway, [running @ .., queued]) = full_engine();
    gateway.send(Input::EngineRemoved(name("w0")));
    for request in running {
        gateway.end(request);
    }
    assert_eq!(gateway.after(60_000).hand_off(), NOBODY);
    gateway.poll("w1", pooled());
    assert_eq!(gateway.hand_off(), [queued]);
    assert_eq!(describe(gateway.step(queued)), "aggregated w1");
}

#[test]
fn a_pair_waits_for_its_only_decode_engine() {
    let mut gateway = Gateway::direct([("p0", sglang(prefill())), ("d0", sglang(decode()))]);
    let request = gateway.begin(&long('a'), "concurrent p0 and d0");
    assert_eq!(gateway.next(request, failed(Cause::Disconnected)), "wait");
    gateway.after(500).change("d0", |status| status.state = State::Dead);
    assert_eq!(gateway.after(60_000).next(request, StepResult::Waited), "wait");
    gateway.change("d0", |status| status.state = State::Up);
    assert_eq!(gateway.next(request, StepResult::Waited), "concurrent p0 and d0");
}

/// A request whose only decode engine has just returned 500, for each kind of connector.
fn failed_on_the_only_decode_engine() -> Vec<(Gateway, u64, &'static str)> {
    let mut gateway = Gateway::direct([("p0", prefill()), ("d0", decode())]).with_rules(always_split());
    let request = gateway.begin(&long('a'), "prefill p0");
    assert_eq!(gateway.next(request, prefilled()), "decode d0 from p0");
    let mut all = vec![(gateway, request, "prefill p0")];
    let mut gateway = Gateway::direct([("p0", sglang(prefill())), ("d0", sglang(decode()))]);
    let request = gateway.begin(&long('a'), "concurrent p0 and d0");
    all.push((gateway, request, "concurrent p0 and d0"));
    for (gateway, request, _) in &mut all {
        assert_eq!(gateway.next(*request, server_error(1)), "wait");
    }
    all
}

#[test]
fn a_pair_waits_for_a_decode_engine_that_stops_with_an_error() {
    for (mut gateway, request, retry) in failed_on_the_only_decode_engine() {
        gateway.after(500).change("d0", |status| status.state = State::Dead);
        assert_eq!(gateway.after(250).next(request, StepResult::Waited), "wait");
        assert_eq!(gateway.after(60_000).next(request, StepResult::Waited), "wait");
        gateway.change("d0", |status| status.state = State::Up);
        assert_eq!(gateway.next(request, StepResult::Waited), retry);
    }
}

#[test]
fn a_pair_waits_only_one_poll_for_a_decode_engine_that_stays_up() {
    for (mut gateway, request, _) in failed_on_the_only_decode_engine() {
        assert_eq!(gateway.after(750).next(request, StepResult::Waited), "502 engines_failed");
    }
}

#[test]
fn refused_connections_use_no_retries() {
    let mut gateway = Gateway::direct(["w0", "w1", "w2", "w3", "w4"].map(|engine| (engine, pooled())));
    let request = gateway.begin(&short(), "aggregated w0");
    let steps = [(); 4].map(|()| gateway.next(request, failed(Cause::Connect)));
    assert_eq!(steps, ["aggregated w1", "aggregated w2", "aggregated w3", "aggregated w4"]);
}

#[test]
fn nothing_waits_for_an_engine_that_stays_up() {
    let mut gateway = Gateway::direct([("w0", pooled())]);
    let request = gateway.begin(&short(), "aggregated w0");
    assert_eq!(gateway.next(request, failed(Cause::Disconnected)), "wait");
    assert_eq!(gateway.after(5_000).next(request, StepResult::Waited), "503 no_engine");
}
