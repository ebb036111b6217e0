use super::*;

fn path(text: &str) -> PathId {
    text.parse().unwrap()
}

fn observation(class: Class, at_ms: f64, chosen: Option<(&str, PathState)>, degraded: bool) -> Observation {
    let outcome = match chosen {
        None => Outcome::NoAdmissiblePool,
        Some((_, PathState::Healthy)) => Outcome::Admitted,
        Some(_) => Outcome::AdmittedDespiteDegradation,
    };
    Observation {
        class,
        routed: Some(Routed {
            decision: format!("p0.1.{at_ms}"),
            at_ms,
            outcome,
            chosen: chosen.map(|(text, state)| (path(text), state)),
            degraded_candidate: degraded,
            full_candidate: false,
            source: "p0".into(),
            refusals: match chosen {
                None => vec![Reason::RejectedCapacity, Reason::RejectedLatencySlaViolation],
                Some(_) => Vec::new(),
            },
        }),
        moved: chosen.map(|_| TransferOutcome { delivered: true, verified: true, bytes: 100, elapsed_ms: at_ms }),
        error: None,
    }
}

fn fault() -> Fault {
    Fault { path: path("p0>d0/r0/mock"), on_ms: 100.0, off_ms: Some(500.0) }
}

fn seen(text: &str, at_ms: f64, state: PathState) -> StateChange {
    StateChange { path: path(text), at_ms, state }
}

const GRAY: &str = "p0>d0/r0/mock";
const CLEAN: &str = "p0>d1/r0/mock";

#[test]
fn strict_placement_is_counted_over_what_was_placed() {
    let observations = [
        observation(Class::Release, 1.0, Some((CLEAN, PathState::Healthy)), false),
        observation(Class::Release, 2.0, Some((GRAY, PathState::Restored)), true),
        observation(Class::Release, 3.0, None, true),
    ];
    let report = summarise(&observations, &[], None);
    let release = &report.classes["release"];
    assert_eq!(release.placement, Share { count: 1, of: 2 });
    assert_eq!((release.strict_on_healthy_pct, release.tolerant_on_degraded_pct), (Some(50.0), None));
    assert_eq!(report.decisions["no_admissible_pool"], 1);
    assert_eq!(report.refusals["rejected_capacity"], 1);
    assert_eq!(report.decisions.values().sum::<u64>(), report.requests);
    assert!(!report.classes.contains_key("batch"));
}

#[test]
fn tolerant_placement_is_counted_only_where_there_was_a_degraded_candidate() {
    let observations = [
        observation(Class::Batch, 1.0, Some((CLEAN, PathState::Healthy)), false),
        observation(Class::Batch, 2.0, Some((GRAY, PathState::DegradedUsable)), true),
        observation(Class::Batch, 3.0, Some((GRAY, PathState::DegradedRestricted)), true),
        observation(Class::Batch, 4.0, Some((CLEAN, PathState::Healthy)), true),
    ];
    let batch = &summarise(&observations, &[], None).classes["batch"];
    assert_eq!(batch.placement, Share { count: 2, of: 3 });
    assert_eq!(batch.strict_on_healthy_pct, None);
}

#[test]
fn transfers_and_failures_add_up() {
    let mut failed = observation(Class::Batch, 5.0, Some((CLEAN, PathState::Healthy)), false);
    failed.moved = Some(TransferOutcome { delivered: false, verified: false, bytes: 0, elapsed_ms: 1.0 });
    let mut unverified = observation(Class::Batch, 5.0, Some((CLEAN, PathState::Healthy)), false);
    unverified.moved = Some(TransferOutcome { delivered: true, verified: false, bytes: 7, elapsed_ms: 1.0 });
    let silent = Observation { class: Class::Batch, routed: None, moved: None, error: Some("503 from p0".into()) };
    let good = observation(Class::Batch, 3.0, Some((CLEAN, PathState::Healthy)), false);
    let report = summarise(&[failed, unverified, silent, good.clone()], &[], None);
    assert_eq!(report.transfers, Transfers { ok: 2, failed: 1, verified: 1, bytes: 107 });
    assert_eq!(report.decisions["no_answer"], 1);
    assert_eq!(report.errors, ["503 from p0"]);
    assert_eq!(report.classes["batch"].p99_ms, Some(3.0));
    assert!(!report.passed());
    assert!(summarise(std::slice::from_ref(&good), &[], None).passed());
}

#[test]
fn the_gray_paths_traffic_is_counted_before_and_after_detection() {
    let observations = [
        observation(Class::Release, 50.0, Some((GRAY, PathState::Healthy)), false),
        observation(Class::Release, 120.0, Some((GRAY, PathState::Healthy)), false),
        observation(Class::Release, 200.0, Some((CLEAN, PathState::Healthy)), true),
        observation(Class::Batch, 200.0, Some((GRAY, PathState::DegradedUsable)), true),
    ];
    let seen = [
        seen(GRAY, -5.0, PathState::Healthy),
        seen(GRAY, 150.0, PathState::DegradedUsable),
        seen(GRAY, 700.0, PathState::Restored),
        seen(GRAY, 900.0, PathState::Healthy),
    ];
    let gray = summarise(&observations, &seen, Some(&fault())).gray.unwrap();
    assert_eq!(gray.detected_after_ms, Some(50.0));
    assert_eq!(gray.healthy_after_ms, Some(400.0));
    assert_eq!(gray.before["release"], Share { count: 2, of: 2 });
    assert_eq!(gray.after["release"], Share { count: 0, of: 1 });
    assert_eq!(gray.after["batch"], Share { count: 1, of: 1 });
    assert_eq!(gray.timeline.len(), 4);
}

#[test]
fn an_undetected_fault_is_reported_as_undetected() {
    let seen = [seen(GRAY, 0.0, PathState::Healthy)];
    let gray = summarise(&[], &seen, Some(&fault())).gray.unwrap();
    assert_eq!((gray.detected_after_ms, gray.healthy_after_ms), (None, None));
}

#[test]
fn other_paths_are_listed_only_if_they_did_not_stay_healthy() {
    let seen = [
        seen(GRAY, 150.0, PathState::DegradedUsable),
        seen(CLEAN, 0.0, PathState::Healthy),
        seen("p1>d0/r0/mock", 0.0, PathState::Healthy),
        seen("p1>d0/r0/mock", 300.0, PathState::DegradedUsable),
    ];
    let others = summarise(&[], &seen, Some(&fault())).other_paths;
    assert_eq!(others.iter().map(|other| other.path.as_str()).collect::<Vec<_>>(), ["p1>d0/r0/mock"]);
}

#[test]
fn the_interesting_decision_is_a_strict_one_that_avoided_a_degraded_path() {
    let plain = observation(Class::Release, 1.0, Some((CLEAN, PathState::Healthy)), false);
    let on_degraded = observation(Class::Batch, 2.0, Some((GRAY, PathState::DegradedUsable)), true);
    let kept = observation(Class::Interactive, 3.0, Some((CLEAN, PathState::Healthy)), true);
    let id = |observations: &[Observation]| {
        interesting(observations, Some(&fault())).map(|(routed, _)| routed.decision.clone())
    };
    assert_eq!(id(&[plain.clone(), on_degraded.clone(), kept]).as_deref(), Some("p0.1.3"));
    assert_eq!(id(&[plain.clone(), on_degraded]).as_deref(), Some("p0.1.2"));
    assert_eq!(id(&[plain]).as_deref(), Some("p0.1.1"));
    assert_eq!(id(&[]), None);
}

#[test]
fn round_robin_is_compared_on_the_strict_requests_during_the_fault() {
    let on = |path| Some((path, PathState::Healthy));
    let requests = [(1.0, on(GRAY)), (101.0, on(GRAY)), (102.0, on(CLEAN)), (103.0, None), (104.0, on(CLEAN))];
    let mut observations = requests.map(|(at_ms, chosen)| observation(Class::Release, at_ms, chosen, true)).to_vec();
    observations.push(observation(Class::Batch, 105.0, on(GRAY), true));
    let text = crate::demo::story::round_robin(&observations, &fault(), Some(2.0), &["d0", "d1"]);
    let expected =
        "2 of p0's 4 strict requests over the gray path. Seam sent 1 (1 before the detection), and refused 1.";
    assert!(text.ends_with(expected), "{text}");
}
