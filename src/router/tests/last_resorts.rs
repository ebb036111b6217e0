//! Requests that find no healthy engine: they wait for a poll or a wake-up, or try one that looks down.

use super::*;

fn down(state: State, accepts_connections: bool) -> EngineStatus {
    EngineStatus { state, accepts_connections, ..worker() }
}

impl Gateway {
    /// Reports the result of a poll that began at this time.
    fn poll_at(&mut self, ms: u64, engine: &str, status: EngineStatus) {
        let Input::Status(mut update) = status_input(None, engine, engine, status) else { panic!("it is a status") };
        update.poll_began = Some(NOW.plus_ms(ms));
        self.send(Input::Status(update));
    }
}

#[test]
fn an_engine_that_accepts_connections_is_used_only_if_no_other_is_left() {
    for status in [down(State::Dead, true), down(State::Stuck, false)] {
        let mut gateway = Gateway::direct([("sick", status), ("well", worker())]);
        let steps = [(); 5].map(|()| gateway.start(&short()));
        assert_eq!(steps[..4], ["aggregated well"; 4]);
        assert_eq!(steps[4], "wait", "a full engine is better than a sick one");
        gateway.change("well", |status| status.state = State::Dead);
        assert_eq!(gateway.hand_off(), [4]);
        assert!(gateway.end(4).attempts[0].decode_why.contains("last resort"));
    }
}

#[test]
fn an_engine_that_is_drained_or_in_doubt_is_never_a_last_resort() {
    let drained = EngineStatus { draining: true, ..down(State::Dead, true) };
    let in_doubt = EngineStatus { is_late: true, ..down(State::Dead, false) };
    for status in [drained, in_doubt] {
        assert_eq!(Gateway::direct([("w0", status)]).route(&short()), "503 no_engine");
    }
}

#[test]
fn a_request_is_refused_only_after_a_poll_that_began_later() {
    let never_up = EngineStatus { models: Vec::new(), ..down(State::Dead, false) };
    for before in [never_up, down(State::Dead, false)] {
        for (after, expected) in [(worker(), "aggregated w0"), (before.clone(), "503 no_engine")] {
            let mut gateway = Gateway::empty();
            gateway.poll_at(0, "w0", before.clone());
            let request = gateway.at(100).begin(&short(), "wait");
            assert_eq!(gateway.fleet().polls_wanted_at, gateway.now);
            gateway.at(110).poll_at(90, "w0", before.clone());
            assert_eq!(gateway.hand_off(), NOBODY);
            gateway.poll_at(105, "w0", after);
            assert_eq!(gateway.hand_off(), [request]);
            assert_eq!(describe(gateway.step(request)), expected);
        }
    }
}

#[test]
fn requests_wait_for_a_sleeping_engine_for_half_an_hour_and_the_gateway_stays_ready() {
    let mut gateway = Gateway::direct([("w0", down(State::Asleep, false))]);
    let request = gateway.begin(&short(), "wait");
    assert_eq!(gateway.at(1_799_000).hand_off(), NOBODY);
    assert!(gateway.router.is_ready());
    assert_eq!(gateway.clone().at(1_800_000).next(request, StepResult::Waited), "503 engines_full");
    gateway.change("w0", |status| status.state = State::Up);
    assert_eq!(gateway.hand_off(), [request]);
    assert_eq!(describe(gateway.step(request)), "aggregated w0");
}

#[test]
fn a_prompt_that_seems_too_long_is_tried_while_the_longer_context_is_down() {
    let context =
        |tokens, status| EngineStatus { models: vec![Model { max_model_len: Some(tokens), ..model("m") }], ..status };
    let mut gateway =
        Gateway::direct([("short", context(900, worker())), ("long", context(8_000, down(State::Dead, false)))]);
    let request = gateway.begin(&long('a'), "aggregated short");
    assert_eq!(gateway.next(request, failed(Cause::TooLong)), "503 no_engine");
}

#[test]
fn a_retry_waits_for_an_engine_that_is_asleep_and_the_tokenizer_does_not() {
    let mut gateway = Gateway::direct([("w0", worker()), ("w1", EngineStatus { state: State::Asleep, ..worker() })]);
    let request = gateway.begin(&short(), "aggregated w0");
    assert_eq!(gateway.next(request, failed(Cause::Connect)), "wait");
    gateway.change("w0", |status| status.state = State::Dead);
    let tokenize = demand(Route::of("/tokenize").unwrap(), &json!({"model": "m", "prompt": "a"}));
    assert_eq!(gateway.route(&tokenize), "aggregated w1");
    gateway.change("w1", |status| status.state = State::Up);
    assert_eq!(gateway.hand_off(), [request]);
}

#[test]
fn an_error_response_is_held_briefly_for_a_sleeping_engine_and_not_for_a_spare() {
    let spare = EngineStatus { state: State::Asleep, ..worker() };
    let mut gateway = Gateway::direct([("w0", worker()), ("w1", spare)]);
    let mut recent = gateway.clone();
    let request = recent.begin(&short(), "aggregated w0");
    assert_eq!(recent.next(request, server_error(0)), "wait");
    assert_eq!(recent.at(29_000).hand_off(), NOBODY);
    assert_eq!(recent.at(30_000).hand_off(), [request]);
    assert_eq!(recent.next(request, server_error(0)), "wait");
    assert_eq!(recent.after(750).next(request, StepResult::Waited), "aggregated w0");
    assert_eq!(recent.next(request, server_error(0)), "502 engines_failed");

    let request = gateway.at(300_000).begin(&short(), "aggregated w0");
    assert_eq!(gateway.clone().next(request, failed(Cause::Unsupported)), "503 no_engine");
    let mut failing = gateway.clone();
    for _ in 0..2 {
        assert_eq!(failing.next(request, server_error(0)), "wait");
        assert_eq!(failing.after(750).next(request, StepResult::Waited), "aggregated w0");
    }
    assert_eq!(failing.next(request, server_error(0)), "502 engines_failed");

    gateway.change("w0", |status| status.state = State::Asleep);
    assert_eq!(gateway.next(request, server_error(0)), "wait", "going to sleep may have caused the error");
}
