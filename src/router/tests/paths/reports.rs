//! What operators are shown about the paths.

use seam_cores::policy::limits::Limits;

use super::*;

fn effect(lab: &Lab, rules: &Rules) -> String {
    effect_with_traffic_of(&["tight", "loose"], lab, rules)
}

fn effect_with_traffic_of(in_use: &[&str], lab: &Lab, rules: &Rules) -> String {
    let classes = [("tight", 10.0), ("tight-too", 10.0), ("loose", 60_000.0)].map(|(name, transfer_sla_ms)| {
        (name.parse().unwrap(), Limits { criticality: 0.2, transfer_sla_ms, jitter_tolerance: 1.0 })
    });
    let in_use = in_use.iter().map(|name| name.parse().unwrap()).collect();
    let fleet = lab.gateway.fleet();
    fleet.effect_on_classes(&fleet.path_findings()[0], rules, &classes, &in_use)
}

#[test]
fn a_finding_names_only_the_classes_that_have_traffic() {
    let mut lab = Lab::warm(by_cost());
    lab.break_pairs(">d1", SLOW_MS);
    assert_eq!(effect_with_traffic_of(&["tight"], &lab, &by_cost()), "avoided by tight");
    assert_eq!(
        effect_with_traffic_of(&["loose"], &lab, &by_cost()),
        "avoided by stricter classes; within the limits of loose"
    );
}

#[test]
fn a_finding_claims_only_the_avoidance_that_the_policy_gives() {
    let fixed_prefill = Rules { prefill_policy: Policy::Random, ..by_cost() };
    let fixed_decode = Rules { decode_policy: Policy::RoundRobin, ..by_cost() };
    for (part, avoiding, ignoring) in [("p0>", fixed_decode, fixed_prefill), (">d1", fixed_prefill, fixed_decode)] {
        let mut lab = Lab::warm(by_cost());
        assert_eq!(lab.gateway.fleet().ignored_faults(&name("g0"), &ignoring), None);
        lab.break_pairs(part, SLOW_MS);
        assert!(lab.gateway.fleet().path_findings()[0].fault.line().ends_with("are slow"), "{part}");
        assert_eq!(effect(&lab, &avoiding), "avoided by tight; within the limits of loose");
        assert!(effect(&lab, &ignoring).contains("every class still uses"), "{part}");
        let notices = [avoiding, ignoring].map(|rules| lab.gateway.fleet().ignored_faults(&name("g0"), &rules));
        assert_eq!(notices.map(|it| it.is_some()), [false, true]);
    }
}

#[test]
fn the_only_path_is_not_said_to_be_avoided() {
    let mut lab = Lab::warm(by_cost());
    lab.break_pairs("p0>d0", SLOW_MS);
    let found = lab.only(("p0", "d0"), |lab| effect(lab, &by_cost()));
    assert_eq!(found, "over the limits of tight, but no healthy path is left");
}

#[test]
fn a_matrix_that_is_cut_short_keeps_its_faults() {
    let mut lab = Lab::warm(by_cost());
    lab.break_pairs("p1>d2", SLOW_MS);
    let (cells, omitted) = lab.gateway.fleet().engine_matrix(1);
    let shown = cells.iter().map(|it| (it.from.engine.as_str(), it.to.engine.as_str(), it.fault.is_some()));
    assert_eq!((Vec::from_iter(shown), omitted), (vec![("p1", "d2", true)], 5));
}
