//! Classes, queues and deadlines, in a fleet with eight decode sessions.

use super::*;
use crate::lifecycle::QUEUE_FULL;

const BATCH: Class = Class { urgency: 20, leaves: 0.25, ..Class::FIRST };
const INTERACTIVE: Class = Class { urgency: 70, leaves: 0.0, ..Class::FIRST };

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
    let mut gateway = mesh();
    let batch = Class { leaves: 0.01, ..BATCH };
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
fn a_full_queue_sheds_the_least_urgent_class_down_to_its_tenth() {
    let mut gateway = mesh();
    let demand = RequestProfile { body_bytes: 32 << 20, ..short() };
    fill(&mut gateway, INTERACTIVE, 8);
    let batch = [(); 8].map(|()| gateway.begin_as(&demand, BATCH, None).0);
    let shed = (0..59).flat_map(|_| {
        gateway.begin_as(&demand, INTERACTIVE, None);
        gateway.hand_off()
    });
    assert_eq!(Vec::from_iter(shed), [batch[7], batch[6], batch[7] + 59], "2 GiB may wait");
    assert_eq!(gateway.message(batch[7]), QUEUE_FULL);
}

#[test]
fn each_request_waits_for_as_long_as_the_operator_allows() {
    let mut gateway = mesh().with_rules(Rules { wait_ms: 30_000, ..Rules::default() });
    fill(&mut gateway, INTERACTIVE, 8);
    let [first, second] = [0, 20_000].map(|ms| enqueue(gateway.at(ms), BATCH));
    assert_eq!(gateway.at(30_000).hand_off(), [first]);
    assert_eq!(describe(gateway.step(first)), "503 engines_full");
    assert_eq!(gateway.at(49_999).hand_off(), NOBODY);
    assert_eq!(gateway.at(50_000).hand_off(), [second]);
}

#[test]
fn a_request_fails_when_its_deadline_has_passed_and_not_when_it_is_expected_to() {
    let mut gateway = mesh();
    for (round, letter) in (1..).zip('a'..='f') {
        let (request, step) = gateway.begin_as(&long(letter), INTERACTIVE, Some(gateway.now.plus_ms(400)));
        assert!(step.starts_with("prefill"), "{step}");
        assert_eq!(gateway.at(round * 500).next(request, prefilled_for("d0")), "504 deadline_exceeded");
    }
    assert!(gateway.fleet().is_idle());
}

#[test]
fn a_request_waits_no_longer_than_its_deadline() {
    let mut gateway = mesh();
    fill(&mut gateway, INTERACTIVE, 8);
    let (request, _) = gateway.begin_as(&short(), BATCH, Some(NOW.plus_ms(700)));
    assert_eq!(gateway.step(request), &Step::Wait(NOW.plus_ms(700)));
    assert_eq!(gateway.at(700).next(request, StepResult::Waited), "504 deadline_exceeded");
}

#[test]
fn a_class_waits_for_its_own_time_whether_that_is_shorter_or_longer() {
    let mut gateway = mesh().with_rules(Rules { wait_ms: 30_000, ..Rules::default() });
    fill(&mut gateway, INTERACTIVE, 8);
    for (class, wait_ms) in [(INTERACTIVE, 2_000), (BATCH, 600_000)] {
        gateway.terms.wait_ms = Some(wait_ms);
        let request = enqueue(&mut gateway, class);
        assert_eq!(gateway.step(request), &Step::Wait(gateway.now.plus_ms(wait_ms)));
        assert_eq!(gateway.after(wait_ms).next(request, StepResult::Waited), "503 engines_full");
    }
}

#[test]
fn a_time_to_live_only_shortens_the_wait() {
    let mut gateway = mesh().with_rules(Rules { wait_ms: 30_000, ..Rules::default() });
    fill(&mut gateway, INTERACTIVE, 8);
    for (ttl_ms, wait_ms) in [(2_000, 2_000), (60_000, 30_000)] {
        gateway.terms.ttl_ms = Some(ttl_ms);
        let request = enqueue(&mut gateway, INTERACTIVE);
        assert_eq!(gateway.step(request), &Step::Wait(NOW.plus_ms(wait_ms)));
    }
}

#[test]
fn a_time_to_live_does_not_limit_the_wait_of_a_retry() {
    let mut gateway = mesh().with_rules(Rules { wait_ms: 30_000, ..Rules::default() });
    gateway.terms.ttl_ms = Some(2_000);
    let request = fill(&mut gateway, INTERACTIVE, 8)[0];
    assert_eq!(gateway.next(request, failed(Cause::ServerError)), "wait");
    assert_eq!(gateway.step(request), &Step::Wait(NOW.plus_ms(30_000)));
}

#[test]
fn a_class_is_logged_as_its_priority_and_its_terms() {
    let mut gateway = Gateway::empty();
    for (wait_ms, terms) in [(None, serde_json::Value::Null), (Some(9), serde_json::json!({"wait_ms": 9}))] {
        gateway.terms.wait_ms = wait_ms;
        let (_, begin) = gateway.begin_input(&short(), BATCH, None);
        let mut bytes = Vec::new();
        seam_types::codec::append_named("input", &begin, &mut bytes).unwrap();
        let read: Input = seam_types::codec::decode_named("input", &bytes).unwrap();
        assert!(matches!(read, Input::Begin { class, .. } if class == Class { wait_ms, ..BATCH }));
        let json = serde_json::to_value(&read).unwrap();
        assert_eq!(json["Begin"]["class"], serde_json::json!({"urgency": 20, "leaves": 0.25}));
        assert_eq!(json["Begin"]["terms"], terms);
    }
}
