//! Tests that a class's limits decide where its requests go, and that the decision record shows why.

use seam_cores::health::Thresholds;
use seam_cores::policy::forecast::Unavailable;
use seam_cores::policy::limits::Limits;
use seam_cores::policy::record::{CandidateRecord, DecisionRecord};
use seam_types::model::{DecisionId, Outcome, Reason};

use super::*;

const LOOSE: Limits = Limits { criticality: 0.3, transfer_sla_ms: 60_000.0, jitter_tolerance: 1.0 };
const TIGHT: Limits = Limits { transfer_sla_ms: 10.0, ..LOOSE };

/// The paths to d0 are gray, and the other decode engines are nearly full.
fn gray_and_busy() -> Lab {
    let mut lab = Lab::warm(by_cost());
    lab.break_pairs(">d0", SLOW_MS);
    for engine in ["d1", "d2"] {
        lab.gateway.change(engine, |it| (it.ranks[0].load.max_sessions, it.ranks[0].load.running) = (8, 6));
    }
    lab
}

fn record(gateway: &Gateway, limits: Limits) -> DecisionRecord {
    let mut gateway = Gateway { limits: Some(limits), ..gateway.clone() };
    let (request, step) = gateway.begin_as(&prompt(&"abcd".repeat(TOKENS as usize)), BATCH, None);
    if step.starts_with("prefill") {
        gateway.next(request, prefilled());
    }
    let id = DecisionId { node: name("g0"), generation: 1, input: DecisionId::FIRST_OF_GATEWAY };
    gateway.end(request).choices[0].record(id, &Limits::builtin("batch").unwrap().0, &Thresholds::default())
}

fn candidate<'a>(record: &'a DecisionRecord, part: &str) -> &'a CandidateRecord {
    record.candidates.iter().find(|it| it.target.path.as_ref().unwrap().to_string().contains(part)).unwrap()
}

fn text(record: &DecisionRecord) -> String {
    Vec::from_iter(seam_cores::policy::explain::explain(record).split_whitespace()).join(" ")
}

#[test]
fn of_two_classes_that_differ_in_their_sla_one_leaves_and_one_stays() {
    let lab = gray_and_busy();
    let [tight, loose] = [TIGHT, LOOSE].map(|limits| record(&lab.gateway, limits));
    let refused = candidate(&tight, ">d0");
    assert_eq!((refused.chosen, refused.code), (false, Reason::RejectedLatencySlaViolation));
    assert_eq!((refused.observed, refused.limit), (Some(refused.health.p99_latency_ms), Some(10.0)));
    assert!(refused.gfs > 0.4 && refused.prs > 0.0 && refused.fae > 0.0, "{refused:?}");
    assert!((700.0..1_300.0).contains(&refused.predicted_ms.unwrap()), "{refused:?}");
    assert_eq!((candidate(&loose, ">d0").chosen, loose.outcome), (true, Outcome::ReroutedToAlternate));
    assert!(text(&loose).contains("is the healthiest, but ranks behind it: gateway cost"), "{}", text(&loose));
}

#[test]
fn a_lower_limit_on_the_prs_moves_a_class_off_a_path() {
    let mut lab = gray_and_busy();
    let thresholds = Thresholds { prs_reject_threshold: 0.001, ..Thresholds::default() };
    lab.gateway.send(Input::Configure(by_cost(), Box::new(thresholds)));
    lab.run(250);
    assert!(!candidate(&record(&lab.gateway, LOOSE), ">d0").chosen);
}

#[test]
fn a_path_beyond_the_limits_serves_if_no_other_is_left() {
    let mut gateway = gray_and_busy().gateway;
    ["d1", "d2"].into_iter().for_each(|engine| gateway.change(engine, |status| status.draining = true));
    let unsplit = record(&gateway, TIGHT);
    assert_eq!((unsplit.outcome, candidate(&unsplit, ">d0").limit), (Outcome::NoAdmissiblePool, Some(10.0)));
    let split = record(&gateway.with_rules(Rules { local: false, ..by_cost() }), TIGHT);
    assert_eq!((split.outcome, candidate(&split, ">d0").chosen), (Outcome::AdmittedLeastBad, true));
    assert_eq!(candidate(&split, ">d1").code, Reason::RejectedDraining);
}

#[test]
fn a_gray_prefill_engine_that_was_avoided_is_a_candidate() {
    let mut lab = Lab::warm(by_cost());
    lab.break_pairs("p0>", SLOW_MS);
    let record = record(&lab.gateway, TIGHT);
    assert_eq!(
        (record.outcome, candidate(&record, "p0>").code),
        (Outcome::Admitted, Reason::RejectedLatencySlaViolation)
    );
}

#[test]
fn the_record_of_a_large_fleet_is_bounded_and_claims_no_measurement() {
    let names = Vec::from_iter((0..40).map(|number| format!("d{number}")));
    let gateway = Gateway::direct(names.iter().map(|it| (it.as_str(), decode())).chain([("p0", prefill())]));
    let record = record(&gateway, TIGHT);
    assert_eq!((record.candidates.len(), record.candidates[0].topology.alternates), (8, 39));
    assert!(record.candidates.iter().all(|it| it.admissible && it.health.sample_count == 0));
}

#[test]
fn round_robin_claims_no_reason() {
    let rules = Rules { decode_policy: Policy::RoundRobin, ..by_cost() };
    let record = record(&gray_and_busy().gateway.with_rules(rules), LOOSE);
    assert!(text(&record).contains("the policy round_robin ignores the health of paths"), "{}", text(&record));
    assert!(record.candidates.iter().all(|it| it.skipped_reason.is_none()));
}

#[test]
fn an_agent_gets_the_figures_or_the_reason_of_every_host() {
    let mut gateway = gray_and_busy().gateway;
    five_engines().into_iter().for_each(|(engine, status)| gateway.report(engine, status));
    gateway.change("d2", |status| status.draining = true);
    let (request, _) = gateway.begin_as(&long('a'), Class::FIRST, None);
    let [(_, gray), (_, healthy), (_, drained)] = &gateway.query(request).unwrap().estimates[..] else { panic!() };
    assert!(gray.gray().is_some() && gray.cost_ms < gray.refused_cost_ms, "{gray:?}");
    assert_eq!((healthy.health, healthy.unavailable, drained.unavailable), (None, None, Some(Unavailable::Draining)));
}
