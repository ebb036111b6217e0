//! Whether an error counts against the request or against the engine.

use super::*;

/// Serves a request that the engines in `failing` answer with 500. Returns its last step and its attempts.
fn serve(gateway: &mut Gateway, failing: &[&str]) -> (String, usize) {
    let (request, mut step) = gateway.begin_as(&short(), Class::FIRST, None);
    while failing.iter().any(|engine| step == format!("aggregated {engine}")) {
        step = gateway.fail_with_500(request);
    }
    if step.starts_with("aggregated") {
        gateway.send(Input::FirstByte(request));
    }
    (step, gateway.end(request).attempts.len())
}

impl Gateway {
    /// Reports a 500, and lets any wait for the next poll pass.
    fn fail_with_500(&mut self, request: u64) -> String {
        let step = self.next(request, server_error(1));
        if step == "wait" { self.after(750).next(request, StepResult::Waited) } else { step }
    }
}

const ALL: [&str; 3] = ["w0", "w1", "w2"];

#[test]
fn requests_that_fail_everywhere_eject_nothing() {
    let mut gateway = pool_of_three();
    for _ in 0..40 {
        assert_eq!(serve(gateway.after(100), &ALL), ("502 engines_failed".to_owned(), 3));
        assert_eq!(gateway.conditions(), ["up"; 3]);
    }
    assert_eq!(gateway.fleet().diagnoses(), []);
}

#[test]
fn a_third_engine_is_tried_without_a_trial_only_after_a_poll_has_shown_that_the_first_two_have_not_crashed() {
    for (state, expected) in [(State::Up, "aggregated w2"), (State::Dead, "wait")] {
        let mut gateway = pool_of_three();
        let request = gateway.begin(&short(), "aggregated w0");
        for (engine, next) in [("w0", "aggregated w1"), ("w1", "wait")] {
            assert_eq!(gateway.next(request, server_error(1)), next);
            gateway.change(engine, |status| status.state = state);
        }
        assert_eq!(gateway.after(750).next(request, StepResult::Waited), expected);
    }
}

#[test]
fn the_only_engine_gets_the_retries_itself() {
    let mut gateway = Gateway::direct([("w0", EngineStatus { is_pooled: true, ..worker() })]);
    assert_eq!(serve(&mut gateway, &ALL), ("502 engines_failed".to_owned(), 3));
}

#[test]
fn engines_that_fail_what_others_serve_are_ejected() {
    let mut gateway = pool_of_three();
    let steps =
        Vec::from_iter((0..7).map(|_| serve(gateway.after(if gateway.now == NOW { 1 } else { 10_000 }), &ALL[..2]).0));
    assert!(steps.iter().all(|step| step == "aggregated w2"), "{steps:?}");
    assert!(gateway.conditions()[..2].contains(&"ejected"));
}

#[test]
fn an_engine_that_drains_stays_ejected_while_it_finishes_its_old_requests() {
    let mut gateway = pool();
    let old = gateway.begin(&short(), "aggregated w0");
    gateway.begin(&short(), "aggregated w1");
    (0..3).for_each(|_| assert_eq!(serve(&mut gateway, &ALL[..1]).1, 2));
    gateway.send(Input::FirstByte(old));
    assert_eq!(gateway.conditions(), ["ejected", "up"]);
}

/// Begins `count` requests, and returns how many were rejected. The engines in `rejecting` reject each request as
/// invalid. Requests on other engines stay in flight.
fn rejected(gateway: &mut Gateway, demand: &RequestProfile, count: usize, rejecting: &[&str]) -> usize {
    let mut rejected = 0;
    for _ in 0..count {
        let (request, step) = gateway.after(100).begin_as(demand, Class::FIRST, None);
        if rejecting.iter().any(|engine| step.ends_with(engine)) {
            gateway.send(Input::Invalid(request));
            gateway.send(Input::FirstByte(request));
            gateway.end(request);
            rejected += 1;
        } else {
            gateway.send(Input::FirstByte(request));
        }
    }
    rejected
}

#[test]
fn an_engine_that_rejects_what_its_peers_serve_gets_less_than_its_share_and_is_reported() {
    for demand in [short(), long('a'), RequestProfile { session: Some(1), ..short() }] {
        let mut gateway = pool_of_three();
        assert_eq!(gateway.serve(&demand, 10), "aggregated w0");
        let count = rejected(&mut gateway, &demand, 90, &["w0"]);
        assert!(count < 30, "{count} of 90 were rejected");
        let notes = Vec::from_iter(gateway.fleet().diagnoses().iter().map(ToString::to_string));
        assert!(notes.len() == 1 && notes[0].starts_with("w0 fails requests (it has failed 9"), "{notes:?}");
        assert_eq!(gateway.conditions(), ["up"; 3], "a 4xx ejects nothing");
    }
}

#[test]
fn invalid_requests_drive_no_other_conversation_off_its_cache() {
    let mut gateway = pool();
    let served = ['a', 'b', 'c'].map(|letter| gateway.serve(&long(letter), 10));
    assert_eq!(served, ["aggregated w0", "aggregated w1", "aggregated w0"]);
    for _ in 0..20 {
        rejected(&mut gateway, &long('a'), 5, &ALL);
        assert_eq!(['b', 'c'].map(|letter| gateway.serve(&long(letter), 10)), served[1..]);
    }
}

#[test]
fn two_decode_engines_that_fail_alike_may_share_a_broken_prefill_engine() {
    let mut gateway = Gateway::direct([("p0", prefill()), ("d0", decode()), ("d1", decode()), ("d2", decode())]);
    let request = gateway.begin(&long('a'), "prefill p0");
    for next in ["prefill p0", "aggregated d2"] {
        gateway.next(request, prefilled());
        assert_eq!(gateway.fail_with_500(request), next);
    }
    let mut gateway = Gateway::direct(two_pairs());
    let request = gateway.begin(&long('a'), "prefill p0");
    for next in ["prefill p1", "aggregated p0"] {
        gateway.next(request, prefilled());
        assert_eq!(gateway.next(request, server_error(1)), next);
    }
    assert_eq!(gateway.next(request, server_error(1)), "502 engines_failed");
}

#[test]
fn overloaded_engines_get_no_more_calls_than_the_retries_allow() {
    let mut gateway = pool();
    let request = gateway.begin(&short(), "aggregated w0");
    assert_eq!([(); 2].map(|()| gateway.next(request, failed(Cause::Overloaded))), ["aggregated w1", "wait"]);
    assert_eq!(gateway.after(250).next(request, StepResult::Waited), "aggregated w0");
    assert_eq!(gateway.next(request, failed(Cause::Overloaded)), "502 engines_failed");
}

#[test]
fn a_stale_connection_costs_neither_a_retry_nor_the_engine() {
    let mut gateway =
        Gateway::direct([("p0", prefill()), ("d0", decode())]).with_rules(Rules { retries: 0, ..Rules::default() });
    let request = gateway.begin(&long('a'), "prefill p0");
    gateway.next(request, prefilled());
    assert_eq!(gateway.next(request, failed(Cause::StaleConnection)), "prefill p0");
    assert_eq!(gateway.next(request, prefilled()), "decode d0 from p0");
}

#[test]
fn the_error_of_the_last_decode_engine_is_final_if_requests_must_be_split() {
    let mut gateway = Gateway::with_agents([("p0", prefill()), ("d0", decode())]).with_rules(always_split());
    let request = gateway.begin(&long('a'), "prefill p0");
    gateway.next(request, prefilled_for("d0"));
    assert_eq!(gateway.next(request, server_error(1)), "wait");
    assert_eq!(gateway.after(750).next(request, StepResult::Waited), "502 engines_failed");
}
