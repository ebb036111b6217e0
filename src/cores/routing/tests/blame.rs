//! Whether an error counts against the request or against the engine.

use super::*;

/// Serves a request that the engines in `failing` answer with 500. Returns its last step and its attempts.
fn serve(gateway: &mut Gateway, failing: &[&str]) -> (String, usize) {
    let (request, mut step) = gateway.begin_as(&short(), Class::FIRST, None);
    while failing.iter().any(|engine| step == format!("aggregated {engine}")) {
        step = gateway.next(request, server_error(1));
    }
    if step.starts_with("aggregated") {
        gateway.send(Input::FirstByte(request));
    }
    (step, gateway.end(request).attempts.len())
}

const ALL: [&str; 3] = ["w0", "w1", "w2"];

#[test]
fn requests_that_fail_everywhere_get_their_error_at_once_and_eject_nothing() {
    let mut gateway = pool_of_three();
    let outcomes = Vec::from_iter((0..40).map(|_| serve(gateway.after(100), &ALL)));
    assert!(outcomes.iter().all(|(step, attempts)| step == "502 engines_failed" && *attempts <= 2), "{outcomes:?}");
    assert_eq!(outcomes.iter().map(|(_, attempts)| attempts).sum::<usize>(), 45, "retries stay within their budgets");
    assert_eq!(gateway.conditions(), ["up"; 3]);
    let request = gateway.begin_as(&long('a'), Class::FIRST, None).0;
    assert!(gateway.next(request, failed(Cause::Disconnected)).starts_with("aggregated"), "others keep their retries");
}

#[test]
fn different_errors_are_no_evidence_against_the_request() {
    let mut gateway = pool_of_three();
    let request = gateway.begin(&short(), "aggregated w0");
    assert_eq!([1, 2].map(|error| gateway.next(request, server_error(error))), ["aggregated w1", "aggregated w2"]);
}

#[test]
fn engines_that_fail_what_others_serve_are_ejected() {
    let mut gateway = pool_of_three();
    let steps =
        Vec::from_iter((0..7).map(|_| serve(gateway.after(if gateway.now == NOW { 1 } else { 10_000 }), &ALL[..2]).0));
    assert_eq!(steps[0], "502 engines_failed", "the first request cannot tell who is at fault");
    assert!(steps[1..].iter().all(|step| step == "aggregated w2"), "{steps:?}");
    assert!(gateway.conditions()[..2].contains(&"ejected"));
}

#[test]
fn unconfirmed_errors_refuse_no_request_and_are_withdrawn() {
    let mut gateway = pool();
    let requests = [(); 8].map(|()| gateway.begin_as(&short(), Class::FIRST, None).0);
    requests.iter().for_each(|request| _ = gateway.next(*request, server_error(1)));
    assert_eq!(gateway.conditions(), ["ejected", "ejected"]);
    assert!(gateway.route(&long('a')).starts_with("aggregated"));
    requests.iter().for_each(|request| _ = gateway.end(*request));
    assert_eq!(gateway.conditions(), ["up", "up"]);
}

#[test]
fn two_decode_engines_that_fail_alike_may_share_a_broken_prefill_engine() {
    let mut gateway = Gateway::direct([("p0", prefill()), ("d0", decode()), ("d1", decode()), ("d2", decode())]);
    let request = gateway.begin(&long('a'), "prefill p0");
    for next in ["prefill p0", "aggregated d2"] {
        gateway.next(request, prefilled());
        assert_eq!(gateway.next(request, server_error(1)), next);
    }
    let mut gateway = Gateway::direct(two_pairs());
    let request = gateway.begin(&long('a'), "prefill p0");
    for next in ["prefill p1", "502 engines_failed"] {
        gateway.next(request, prefilled());
        assert_eq!(gateway.next(request, server_error(1)), next);
    }
    assert_eq!(gateway.end(request).mode, ServingMode::Split);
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
    assert_eq!(gateway.next(request, server_error(1)), "502 engines_failed");
}
