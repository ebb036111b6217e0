//! Classes, queues and deadlines, in a fleet with eight decode sessions.

use super::*;

const BATCH: Class = Class { urgency: 20, leaves: 0.25 };
const INTERACTIVE: Class = Class { urgency: 70, leaves: 0.0 };

/// Begins short requests that are all served.
fn fill(gateway: &mut Gateway, class: Class, count: usize) -> Vec<u64> {
    let begun = (0..count).map(|_| gateway.begin_as(&short(), class, None));
    begun.inspect(|(_, step)| assert!(step.starts_with("aggregated"), "{step}")).map(|(request, _)| request).collect()
}

fn enqueue(gateway: &mut Gateway, class: Class) -> u64 {
    let (request, step) = gateway.begin_as(&short(), class, None);
    assert_eq!(step, "wait");
    request
}

#[test]
fn batch_requests_leave_the_reserved_sessions_and_kv_cache_free() {
    let mut few_sessions = mesh();
    fill(&mut few_sessions, BATCH, 6);
    let mut little_kv = mesh();
    for engine in ["d0", "d1"] {
        little_kv.change(engine, |status| (status.load.running, status.load.kv_tokens_free) = (1, 24_000));
    }
    for mut gateway in [few_sessions, little_kv] {
        enqueue(&mut gateway, BATCH);
        fill(&mut gateway, INTERACTIVE, 2);
    }
}

#[test]
fn a_free_session_goes_to_the_most_urgent_request_and_then_to_the_oldest() {
    let (mut gateway, batch) = (mesh(), Class { leaves: 0.01, ..BATCH });
    let running = fill(&mut gateway, batch, 8);
    let [first, second, urgent] = [batch, batch, INTERACTIVE].map(|class| enqueue(&mut gateway, class));
    gateway.end(running[0]);
    let steps = [second, first, urgent].map(|request| gateway.next(request, StepResult::Waited));
    assert_eq!(steps, ["wait", "wait", "aggregated d0"]);
    gateway.end(urgent);
    assert_eq!([second, first].map(|request| gateway.next(request, StepResult::Waited)), ["wait", "aggregated d0"]);
    running.into_iter().chain([first, second]).for_each(|request| _ = gateway.end(request));
    assert!(gateway.fleet().is_idle());
}

#[test]
fn a_full_batch_queue_does_not_reject_other_classes() {
    let (mut gateway, demand) = (mesh(), short());
    fill(&mut gateway, INTERACTIVE, 8);
    assert_eq!((0..9_000).filter(|_| gateway.begin_as(&demand, BATCH, None).1 == "wait").count(), 8_192);
    enqueue(&mut gateway, INTERACTIVE);
}

#[test]
fn after_a_batch_request_timed_out_the_others_are_shed_until_the_overload_ends() {
    for (class, expected) in [(BATCH, "503 engines_full"), (INTERACTIVE, "wait")] {
        let mut gateway = mesh();
        fill(&mut gateway, INTERACTIVE, 8);
        let [first, second] = [0, 20_000].map(|ms| enqueue(gateway.at(ms), class));
        assert_eq!(gateway.at(29_000).next(second, StepResult::Waited), "wait");
        assert_eq!(gateway.at(30_000).next(first, StepResult::Waited), "503 engines_full");
        assert_eq!(gateway.next(second, StepResult::Waited), expected);
        let later = enqueue(gateway.at(35_000), class);
        assert_eq!(gateway.at(45_000).next(later, StepResult::Waited), "wait");
    }
}

#[test]
fn a_prefill_that_cannot_meet_its_deadline_is_not_started() {
    let mut gateway = mesh();
    for (round, letter) in (1..).zip('a'..='f') {
        let (request, step) = gateway.begin_as(&long(letter), INTERACTIVE, Some(gateway.now.plus_ms(400)));
        assert!(step.starts_with("prefill"), "too few samples for a rate: {step}");
        assert_eq!(gateway.at(round * 500).next(request, prefilled_for("d0")), "504 deadline_exceeded");
    }
    assert!(gateway.fleet().is_idle());
    let starts = |gateway: &Gateway, letter, ms| {
        gateway.clone().begin_as(&long(letter), INTERACTIVE, Some(gateway.now.plus_ms(ms))).1.starts_with("prefill")
    };
    assert_eq!([starts(&gateway, 'z', 400), starts(&gateway, 'z', 600)], [false, true]);
    assert!(starts(&gateway, 'a', 400), "it is cached");
    let huge = prompt(&"z".repeat(400_000));
    assert_eq!(gateway.fleet().fastest_prefill_ms(gateway.now, &huge), 1_000, "short samples are not extrapolated");
    assert!(starts(gateway.at(33_000), 'z', 400), "the samples have expired");
}

#[test]
fn a_request_waits_no_longer_than_its_deadline() {
    let mut gateway = mesh();
    fill(&mut gateway, INTERACTIVE, 8);
    let (request, _) = gateway.begin_as(&short(), BATCH, Some(NOW.plus_ms(700)));
    assert_eq!(gateway.step(request), &Step::Wait(NOW.plus_ms(700)));
    assert_eq!(gateway.at(700).next(request, StepResult::Waited), "504 deadline_exceeded");
}
