//! Requests that show no progress, and those that an engine aborts.

use super::*;

fn by_default(status: EngineStatus) -> EngineStatus {
    let mut status = EngineStatus { has_default_timeout: true, ..unlimited(status) };
    status.load.is_read = true;
    ranked(status, 0..1)
}

fn two() -> Gateway {
    Gateway::direct([("w0", by_default(worker())), ("w1", by_default(worker()))])
}

impl Gateway {
    fn hang(&mut self, engine: &str) {
        self.change(engine, |status| (status.state, status.ranks[0].state) = (State::Stuck, State::Stuck));
    }

    fn remedy(&self, request: u64, target: &Target) -> &'static str {
        match self.router.remedy(Some(request), target, (NOW, false)) {
            Some(Remedy::Copy(_) | Remedy::Hedge(_)) => "copy",
            Some(Remedy::Abandon(_)) => "abandon",
            Some(Remedy::Reroute(_)) => "reroute",
            Some(Remedy::Discard(_)) => "discard",
            None => "stay",
        }
    }

    fn copy(&mut self, origin: u64) -> (u64, String) {
        let request = self.steps.len() as u64;
        self.send(Input::Copy { request, name: format!("g.{request}"), origin });
        (request, describe(self.step(request)))
    }
}

#[test]
fn a_stalled_request_is_copied_only_to_an_endpoint_that_makes_progress() {
    type Change = fn(&mut EngineStatus);
    let changes: [(Change, _); 5] = [
        (|_| {}, "copy"),
        (|it| (it.ranks[0].load.running, it.ranks[0].is_generating) = (3, true), "copy"),
        (|it| it.ranks[0].load.running = 3, "stay"),
        (|it| (it.ranks[0].load.waiting, it.ranks[0].is_generating) = (1, true), "copy"),
        (|it| it.state = State::Stuck, "stay"),
    ];
    for (number, (change, expected)) in changes.into_iter().enumerate() {
        let mut gateway = two();
        let request = gateway.begin(&short(), "aggregated w0");
        let target = gateway.target(request);
        assert_eq!(gateway.remedy(request, &target), "stay");
        gateway.hang("w0");
        gateway.change("w1", change);
        assert_eq!(gateway.remedy(request, &target), expected, "case {number}");
    }
}

#[test]
fn a_copy_waits_for_a_full_engine_ahead_of_newer_requests() {
    let mut status = by_default(worker());
    status.ranks[0].load.max_sessions = 1;
    status.ranks[0].is_generating = true;
    let mut gateway = Gateway::direct([("w0", status.clone()), ("w1", status)]);
    let [stalled, running, newer, _] =
        ["aggregated w0", "aggregated w1", "wait", "wait"].map(|step| gateway.begin(&short(), step));
    gateway.end(running);
    assert_eq!(gateway.hand_off(), [newer]);
    gateway.hang("w0");
    assert_eq!(gateway.remedy(stalled, &gateway.target(stalled)), "copy");
    let (copy, step) = gateway.copy(stalled);
    assert_eq!(step, "wait");
    gateway.end(newer);
    assert_eq!(gateway.hand_off(), [copy]);
}

#[test]
fn a_request_that_hangs_its_copys_engine_too_reaches_a_third_only_on_trial() {
    let mut gateway = two();
    gateway.poll("w2", by_default(worker()));
    let request = gateway.begin(&short(), "aggregated w0");
    gateway.hang("w0");
    let (copy, step) = gateway.copy(request);
    assert_eq!(step, "aggregated w1");
    gateway.hang("w1");
    assert_eq!(gateway.remedy(copy, &gateway.target(copy)), "abandon");
    assert_eq!(gateway.next(copy, failed(Cause::Lost)), "502 engines_failed");
    let (trial, step) = gateway.copy(request);
    assert_eq!(step, "wait");
    assert_eq!(gateway.after(750).next(trial, StepResult::Waited), "aggregated w2");
    gateway.hang("w2");
    assert_eq!(gateway.next(trial, failed(Cause::Lost)), "502 engines_failed");
    assert_eq!(gateway.route(&short()), "422 request_crashes_engines");
}

#[test]
fn the_copy_of_a_decode_leg_has_its_own_prefill_leg() {
    let mut gateway = Gateway::direct(two_pairs().map(|(engine, status)| (engine, by_default(status))));
    let request = gateway.begin(&long('a'), "prefill p0");
    assert_eq!(gateway.next(request, prefilled()), "decode d0 from p0");
    gateway.hang("d0");
    assert_eq!(gateway.remedy(request, &gateway.target(request)), "copy");
    let (copy, step) = gateway.copy(request);
    assert_eq!([step, gateway.next(copy, prefilled())], ["prefill p0", "decode d1 from p0"]);
}

#[test]
fn concurrent_legs_and_stored_responses_are_retried_instead_of_copied() {
    let mut pairs = Gateway::direct(two_pairs().map(|(engine, status)| (engine, by_default(sglang(status)))));
    let request = pairs.begin(&long('a'), "concurrent p0 and d0");
    let Step::Concurrent { decode, .. } = pairs.step(request).clone() else { panic!("both legs are sent") };
    pairs.hang("d0");
    assert_eq!(pairs.remedy(request, &decode), "abandon");
    pairs.hang("d1");
    assert_eq!(pairs.remedy(request, &decode), "stay");

    let mut gateway = two();
    let request = gateway.begin(&demand(Route::Responses, &json!({"input": "a"})), "aggregated w0");
    gateway.hang("w0");
    assert_eq!(gateway.remedy(request, &gateway.target(request)), "abandon");
}

#[test]
fn only_an_operators_timeout_gives_up_a_request_that_has_nowhere_to_go() {
    for (has_default_timeout, is_paused, expected) in
        [(true, false, "stay"), (false, false, "abandon"), (false, true, "stay")]
    {
        let mut gateway = Gateway::direct([("w0", EngineStatus { has_default_timeout, ..by_default(worker()) })]);
        let request = gateway.begin(&short(), "aggregated w0");
        let target = gateway.target(request);
        if is_paused {
            gateway.change("w0", |status| (status.state, status.is_paused) = (State::Asleep, true))
        } else {
            gateway.hang("w0")
        }
        assert_eq!(gateway.at(3_600_000).remedy(request, &target), expected);
        assert_eq!(gateway.fleet().engines.death(target.endpoint, true, 3_600_000).is_some(), expected == "abandon");
    }
}

#[test]
fn a_stream_is_given_up_after_five_minutes_on_a_stuck_engine_if_another_serves() {
    type Event = fn(&mut Gateway);
    let events: [(Event, _); 4] = [
        (|it| it.hang("w0"), true),
        (|_| {}, false),
        (|it| ["w0", "w1"].into_iter().for_each(|engine| it.hang(engine)), false),
        (|it| it.change("w0", |status| (status.state, status.is_paused) = (State::Asleep, true)), false),
    ];
    for (number, (event, is_given_up)) in events.into_iter().enumerate() {
        let mut gateway = two();
        let request = gateway.begin(&short(), "aggregated w0");
        gateway.send(Input::FirstByte(request));
        gateway.change("w0", |status| status.ranks[0].is_generating = true);
        event(&mut gateway);
        let deaths = [299_999, 300_000].map(|silent_ms| gateway.router.death(request, silent_ms).is_some());
        assert_eq!(deaths, [false, is_given_up], "case {number}");
    }
}

#[test]
fn the_retry_of_a_broken_stream_leaves_its_cache_once_and_may_still_return() {
    let mut gateway = two();
    let request = gateway.begin(&long('a'), "aggregated w0");
    for input in [Input::FirstByte(request), Input::Broken(request, Cause::Aborted), Input::End(request)] {
        gateway.send(input);
    }
    let retry = gateway.begin(&long('a'), "aggregated w1");
    assert_eq!(gateway.next(retry, failed(Cause::Connect)), "aggregated w0");
    gateway.begin(&long('a'), "aggregated w0");
}

#[test]
fn an_abort_is_retried_only_if_the_order_has_not_reached_the_other_engine() {
    type Event = fn(&mut Gateway);
    let events: [(Event, _); 4] = [
        (|_| {}, "aggregated w1"),
        (|gateway| _ = gateway.next(1, failed(Cause::Aborted)), "502 engines_failed"),
        (|gateway| _ = gateway.send(Input::Broken(1, Cause::Aborted)), "502 engines_failed"),
        (|gateway| gateway.change("w1", |status| status.state = State::Asleep), "502 engines_failed"),
    ];
    for (number, (event, expected)) in events.into_iter().enumerate() {
        let mut gateway = two();
        let [request, _] = ["aggregated w0", "aggregated w1"].map(|step| gateway.begin(&short(), step));
        assert_eq!(gateway.next(request, failed(Cause::Aborted)), "wait");
        event(gateway.after(1_000));
        assert_eq!(gateway.after(500).next(request, StepResult::Waited), expected, "case {number}");
        assert_eq!(gateway.conditions()[0], "up", "an abort is no fault");
    }
}

#[test]
fn an_abort_by_an_engine_that_stops_is_retried_at_once() {
    let mut gateway = two();
    let request = gateway.begin(&short(), "aggregated w0");
    gateway.change("w0", |status| status.state = State::Dead);
    assert_eq!(gateway.next(request, failed(Cause::Aborted)), "aggregated w1");
}

#[test]
fn a_short_limit_on_waiting_neither_uses_up_the_copies_nor_lets_a_leg_be_closed_for_a_full_engine() {
    let mut status = by_default(worker());
    status.ranks[0].load.max_sessions = 1;
    status.ranks[0].is_generating = true;
    let stalled = |demand: &RequestProfile| {
        let rules = Rules { wait_ms: 1_000, ..Rules::default() };
        let mut gateway = Gateway::direct([("w0", status.clone()), ("w1", status.clone())]).with_rules(rules);
        let requests = ["aggregated w0", "aggregated w1"].map(|step| gateway.begin(demand, step));
        gateway.hang("w0");
        (gateway, requests)
    };
    let (mut gateway, [request, running]) = stalled(&short());
    for _ in 0..5 {
        assert_eq!(gateway.remedy(request, &gateway.target(request)), "copy");
        let (copy, step) = gateway.copy(request);
        assert_eq!(step, "wait");
        assert!(gateway.after(1_000).next(copy, StepResult::Waited).starts_with("503"));
        gateway.end(copy);
    }
    gateway.end(running);
    assert_eq!(gateway.copy(request).1, "aggregated w1");

    let (mut gateway, [request, running]) = stalled(&demand(Route::Responses, &json!({"input": "a"})));
    assert_eq!(gateway.remedy(request, &gateway.target(request)), "stay");
    gateway.end(running);
    assert_eq!(gateway.remedy(request, &gateway.target(request)), "abandon");
}
