//! A gateway's request goes to the host that is cheapest once the agent has added its own costs.

use seam_types::model::DEFAULT_RAIL;

use super::lease_requests::{asks, harness};
use super::*;
use crate::policy::forecast::{Forecast, PathEstimate};
use crate::policy::limits::Limits;
use crate::policy::overrides::{Override, OverrideTarget};

/// Offers healthy hosts at these costs. The gateway prefers the last one.
pub(super) fn serve(harness: &mut Harness, id: &str, workload: &str, costs: &[(&str, u32)]) -> Vec<Output> {
    let (class, Limits { transfer_sla_ms, .. }) = Limits::builtin(workload).unwrap();
    let mut hosts = Vec::new();
    for (host, cost_ms) in costs {
        hosts.push((name(host), PathEstimate { cost_ms: Some(*cost_ms), ..PathEstimate::default() }));
    }
    let preferred = hosts.last().map(|(host, _)| host.clone());
    let forecast = Some(Arc::new(Forecast { workload: class.into(), transfer_sla_ms, hosts, preferred }));
    let request_id = id.parse().unwrap();
    harness.step(Input::Serve { key: 1, request_id, request: request(workload), traceparent: None, forecast })
}

/// d0 and d1 on one rail, on which d0's path has this state.
pub(super) fn on_rail(rail_name: &str, state: PathState) -> Harness {
    let rails = vec![RailRecord { name: rail_name.parse().unwrap(), ..rail() }];
    let mut harness = harness(&[]);
    let own = Own { node: name("p0"), rails: rails.clone(), model: None, compat: None };
    harness.policy = Policy::new(5, own, harness.policy.settings().clone());
    for (host, state) in [("d0", state), ("d1", PathState::Healthy)] {
        harness.peer_with(host, 1, rails.clone());
        let path = format!("p0>{host}/{rail_name}/mock").parse().unwrap();
        let health = PathHealth { state, sample_count: 10, ..PathHealth::UNKNOWN };
        harness.step(Input::Report(PathReport { path, version: 1, age_ms: 0, health }));
    }
    harness
}

fn asked(out: &[Output]) -> Vec<String> {
    asks(out).iter().map(|(host, _)| host.to_string()).collect()
}

fn text(record: &DecisionRecord) -> String {
    let from_json: DecisionRecord = serde_json::from_slice(&record.to_json()).unwrap();
    Vec::from_iter(explain::explain(&from_json).split_whitespace()).join(" ")
}

#[test]
fn the_cheapest_host_is_asked_whatever_its_load_and_the_tie_hash() {
    for workload in builtin_workloads() {
        for id in ["a", "b", "c", "d"] {
            let mut harness = harness(&["d0", "d1", "d2"]);
            harness.load("d1", 1, 2, 7);
            let out = serve(&mut harness, id, workload.name.as_str(), &[("d0", 80), ("d1", 50), ("d2", 51)]);
            assert_eq!(asked(&out), ["d1"], "{}", workload.name);
            let record = answer(&harness.grant(&out), 1).unwrap();
            assert_eq!((chosen(&record), record.outcome), (Some("d1"), Outcome::Admitted));
        }
    }
}

#[test]
fn at_equal_cost_only_the_gateways_own_choice_is_asked() {
    for id in ["a", "b", "c", "d"] {
        let mut harness = harness(&["d0", "d1", "d2"]);
        assert_eq!(asked(&serve(&mut harness, id, "interactive", &[("d0", 50), ("d1", 50), ("d2", 50)])), ["d2"]);
    }
}

#[test]
fn explain_shows_the_costs_that_were_compared() {
    let mut harness = harness(&["d0", "d1", "d2"]);
    harness.report("d2", PathState::DegradedUsable, 0.2, 0.1);
    let out = serve(&mut harness, "a", "interactive", &[("d0", 80), ("d1", 50), ("d2", 10)]);
    let text = text(&answer(&harness.grant(&out), 1).unwrap());
    for expected in [
        "ranked by cost",
        "d0: admissible, not chosen: gateway cost 80 ms > 50 ms",
        "d2: admissible, not chosen: total cost 2010 ms > 50 ms",
        "; gateway cost 10 ms; the agent adds 2000 ms",
    ] {
        assert!(text.contains(expected), "{expected}: {text}");
    }
}

#[test]
fn the_gateways_costs_replace_the_agents_own_view_of_a_slow_engine() {
    let mut harness = harness(&["d0", "d1"]);
    for (host, ms) in [("d0", 90.0), ("d1", 20.0)] {
        let record = LoadRecord { token_time_ms: Some(ms), ..load_record(5, 0) };
        harness.step(Input::Load { node: name(host), generation: 1, record });
    }
    assert_eq!(asked(&serve(&mut harness, "a", "interactive", &[("d0", 1), ("d1", 900)])), ["d0"]);
}

#[test]
fn bad_probes_of_a_kv_rail_are_weighed_against_the_gateways_costs() {
    for (rail_name, state, workload, other_ms, expected) in [
        ("r0", PathState::DegradedUsable, "interactive", 900, "d1"),
        ("r0", PathState::DegradedUsable, "interactive", 3_000, "d0"),
        ("r0", PathState::DegradedUsable, "batch", 900, "d0"),
        ("r0", PathState::Quarantined, "batch", 3_000, "d1"),
        (DEFAULT_RAIL, PathState::DegradedRestricted, "interactive", 2, "d0"),
    ] {
        let out = serve(&mut on_rail(rail_name, state), "a", workload, &[("d0", 1), ("d1", other_ms)]);
        assert_eq!(asked(&out), [expected], "{rail_name} {state} {workload} {other_ms}");
    }
}

#[test]
fn an_override_rules_a_host_out_at_any_cost() {
    let mut harness = on_rail(DEFAULT_RAIL, PathState::Healthy);
    let said = Override { target: OverrideTarget::Node(name("d0")), state: PathState::Quarantined, reason: "r".into() };
    harness.step(Input::Override { key: 9, said, ttl_ms: 1_000 });
    assert_eq!(asked(&serve(&mut harness, "a", "batch", &[("d0", 1), ("d1", 90_000)])), ["d1"]);
}

#[test]
fn a_host_whose_agent_gives_no_lease_is_chosen_without_one() {
    for refusal in [LeaseRefusal::Unreachable, LeaseRefusal::Recovering, LeaseRefusal::KvBytes] {
        let mut harness = harness(&["d0", "d1"]);
        let out = serve(&mut harness, "a", "interactive", &[("d0", 10), ("d1", 20)]);
        let record = answer(&harness.refuse_ask(&asks(&out)[0].1, refusal), 1).unwrap();
        assert_eq!((chosen(&record), &record.lease, record.outcome), (Some("d0"), &None, Outcome::Admitted));
        assert!(text(&record).contains("d0: chosen, admitted, without a lease: d0 "), "{}", text(&record));
    }
}

#[test]
fn no_lease_is_awaited_over_a_management_network_that_is_down() {
    let out = serve(&mut on_rail(DEFAULT_RAIL, PathState::Quarantined), "a", "interactive", &[("d0", 1), ("d1", 2)]);
    let record = answer(&out, 1).unwrap();
    assert_eq!((chosen(&record), &record.lease), (Some("d0"), &None));
}

#[test]
fn a_cheaper_host_that_the_agent_does_not_know_is_left_to_the_gateway() {
    let out = serve(&mut harness(&["d1"]), "a", "interactive", &[("d0", 10), ("d1", 20)]);
    assert_eq!(chosen(&answer(&out, 1).unwrap()), None);
    assert_eq!(asked(&serve(&mut harness(&["d1"]), "a", "interactive", &[("d0", 20), ("d1", 20)])), ["d1"]);
}

#[test]
fn after_a_refusal_the_next_cheapest_is_asked_even_by_a_restored_core() {
    let mut harness = harness(&["d0", "d1", "d2", "d3"]);
    let mut out = serve(&mut harness, "a", "interactive", &[("d0", 90), ("d1", 50), ("d2", 80), ("d3", 60)]);
    for expected in ["d3", "d2"] {
        let mut bytes = Vec::new();
        append_named("snapshot", &harness.policy.snapshot(), &mut bytes).unwrap();
        harness.policy = Policy::restore(decode_named("snapshot", &bytes).unwrap());
        out = harness.refuse_ask(&asks(&out)[0].1, LeaseRefusal::Sessions);
        assert_eq!(asked(&out), [expected]);
    }
}

#[test]
fn costs_change_nothing_in_the_reference_profile() {
    let [one, other] = [[("d0", 900), ("d1", 1)], [("d0", 1), ("d1", 900)]].map(|costs| {
        let mut harness = Harness::new();
        let out = serve(&mut harness, "a", "interactive", &costs);
        harness.grant(&out)
    });
    assert_eq!(one, other);
}

#[test]
fn a_host_that_reports_itself_full_is_asked_after_one_that_costs_about_the_same() {
    for workload in ["interactive", "batch"] {
        let mut harness = harness(&["d0", "d1"]);
        harness.load("d0", 1, 2, 8);
        let mut out = serve(&mut harness, "a", workload, &[("d0", 50), ("d1", 60)]);
        for expected in ["d1", "d0"] {
            assert_eq!(asked(&out), [expected], "{workload}");
            out = harness.refuse_ask(&asks(&out)[0].1, LeaseRefusal::Sessions);
        }
        assert_eq!(chosen(&answer(&out, 1).unwrap()), None, "{workload}");
    }
}

#[test]
fn a_full_host_that_also_lacks_kv_bytes_is_not_used_without_a_lease() {
    let mut harness = harness(&["d0"]);
    let record = LoadRecord { kv_bytes_free: 0, ..load_record(5, 8) };
    harness.step(Input::Load { node: name("d0"), generation: 1, record });
    assert_eq!(asked(&serve(&mut harness, "a", "interactive", &[("d0", 50)])), ["d0"]);
}

#[test]
fn the_record_of_a_refused_rail_has_the_cost_that_the_agent_added() {
    let mut harness = on_rail("r0", PathState::Quarantined);
    let out = serve(&mut harness, "a", "interactive", &[("d0", 1), ("d1", 900)]);
    let text = text(&answer(&harness.grant(&out), 1).unwrap());
    assert!(text.contains("d0: refused") && text.contains("gateway cost 1 ms; the agent adds 6000 ms"), "{text}");
}
