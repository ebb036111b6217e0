//! The gateway's costs: they decide among equally healthy candidates, and nothing else.

use super::lease_requests::{asks, harness};
use super::*;

fn costs(of: &[(&str, u32)]) -> Costs {
    Vec::from_iter(of.iter().map(|(host, ms)| (name(host), *ms))).into()
}

pub(super) fn serve(harness: &mut Harness, id: &str, workload: &str, of: &[(&str, u32)]) -> Vec<Output> {
    let input = Input::Serve {
        key: 1,
        request_id: id.parse().unwrap(),
        request: request(workload),
        traceparent: None,
        costs: costs(of),
        forecast: None,
    };
    let mut out = Vec::new();
    harness.policy.step(harness.now, input, &mut out);
    out
}

fn asked(out: &[Output]) -> Vec<String> {
    asks(out).iter().map(|(host, _)| host.to_string()).collect()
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
fn explain_shows_the_costs_that_were_compared() {
    let mut harness = harness(&["d0", "d1", "d2"]);
    let out = serve(&mut harness, "a", "interactive", &[("d0", 80), ("d1", 50)]);
    let record = answer(&harness.grant(&out), 1).unwrap();
    let from_json: DecisionRecord = serde_json::from_str(&serde_json::to_string(&record).unwrap()).unwrap();
    let text = explain::explain(&from_json).split_whitespace().collect::<Vec<_>>().join(" ");
    for expected in [
        "the gateway's cost decides instead of load and tie",
        "d0: admissible, not chosen: gateway cost 80 ms > 50 ms",
        "; gateway cost 50 ms",
        "d2: admissible, not chosen: the gateway sent no cost for it",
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
fn a_lower_cost_does_not_outweigh_health() {
    let faults: [fn(&mut Harness); 4] = [
        |harness| harness.report("d0", PathState::DegradedUsable, 0.2, 0.1),
        |harness| harness.report("d0", PathState::Healthy, 0.1, 0.1),
        |harness| harness.load("d0", 1, 2, 8),
        |harness| {
            let record = HostRecord { engine_silent: true, ..HostRecord::default() };
            harness.step(Input::Host { node: name("d0"), generation: 1, record });
        },
    ];
    for (index, fault) in faults.into_iter().enumerate() {
        let mut harness = harness(&["d0", "d1"]);
        fault(&mut harness);
        assert_eq!(asked(&serve(&mut harness, "a", "interactive", &[("d0", 1), ("d1", 900)])), ["d1"], "fault {index}");
    }
}

#[test]
fn where_engines_move_the_bytes_a_cheaper_offer_wins_across_gfs_bands() {
    for order in [[0, 1], [1, 0]] {
        let mut harness = harness(&["d0", "d1"]);
        harness
            .step(Input::Configure(Box::new(Settings { mover: Mover::Engine, ..harness.policy.settings().clone() })));
        harness.report("d0", PathState::Healthy, 0.1, 0.1);
        let out = serve(&mut harness, "a", "interactive", &[("d0", 10), ("d1", 900)]);
        assert_eq!(asked(&out), ["d1", "d0"]);
        let asks = asks(&out);
        let [_, out] = order.map(|index| harness.answer_ask(&asks[index].0, &asks[index].1, 100));
        let record = answer(&out, 1).unwrap();
        assert_eq!(chosen(&record), Some("d0"));
        assert!(explain::explain(&record).contains("gateway cost 900 ms > 10 ms"));
    }
}

#[test]
fn at_equal_cost_both_are_asked_and_the_quotes_decide() {
    let mut harness = harness(&["d0", "d1", "d2"]);
    let asks = asks(&serve(&mut harness, "a", "interactive", &[("d0", 50), ("d1", 50), ("d2", 60)]));
    harness.answer_ask(&asks[0].0, &asks[0].1, 500_000_000);
    let record = answer(&harness.answer_ask(&asks[1].0, &asks[1].1, 100), 1).unwrap();
    assert_eq!(chosen(&record), Some(asks[1].0.as_str()));
    assert!(asks.iter().all(|(host, _)| host.as_str() != "d2"));
    assert!(explain::explain(&record).contains("predicted transfer time"));
}

#[test]
fn after_a_refusal_the_next_cheapest_is_asked_even_by_a_restored_core() {
    let mut harness = harness(&["d0", "d1", "d2", "d3"]);
    let out = serve(&mut harness, "a", "interactive", &[("d0", 90), ("d1", 50), ("d2", 80), ("d3", 60)]);
    let mut bytes = Vec::new();
    append_named("snapshot", &harness.policy.snapshot(), &mut bytes).unwrap();
    harness.policy = Policy::restore(decode_named("snapshot", &bytes).unwrap());
    assert_eq!(asked(&harness.refuse(&out)), ["d3"]);
}

#[test]
fn costs_change_nothing_in_the_reference_profile_or_for_unknown_hosts() {
    let same = |make: fn() -> Harness, of: &[(&str, u32)]| {
        let [with, without] = [of, &[]].map(|of| {
            let mut harness = make();
            let out = serve(&mut harness, "a", "interactive", of);
            let offers: Vec<_> = asks(&out).iter().map(|(host, ask)| harness.answer_ask(host, ask, 100)).collect();
            (out, offers)
        });
        assert_eq!(with, without);
    };
    same(Harness::new, &[("d0", 900), ("d1", 1)]);
    same(Harness::new, &[("d0", 1), ("d1", 900)]);
    same(|| harness(&["d0", "d1"]), &[("elsewhere", 1)]);
}

#[test]
fn received_costs_are_sorted_and_bounded() {
    let read: Costs = serde_json::from_str(r#"[["d1", 7], ["d0", 9], ["d1", 3]]"#).unwrap();
    assert_eq!(serde_json::to_string(&read).unwrap(), r#"[["d0",9],["d1",3]]"#);
    let many = Costs::from(Vec::from_iter((0..1_500).map(|number| (name(&format!("d{number}")), 1))));
    assert_eq!(many.as_slice().len(), 1_000);
}

#[test]
fn a_gateways_request_is_refused_by_a_full_host_and_not_by_its_gossip() {
    for workload in ["interactive", "batch"] {
        let mut harness = harness(&["d0"]);
        harness.load("d0", 1, 2, 8);
        let (_, ask) = asks(&serve(&mut harness, "a", workload, &[("d0", 50)])).remove(0);
        let refused = harness.refuse_ask(&ask, LeaseRefusal::Sessions);
        assert_eq!(answer(&refused, 1).unwrap().lease, None, "{workload}");
    }
}
