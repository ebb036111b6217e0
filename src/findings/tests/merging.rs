//! One fault gives one finding, however many members and sensors see it.

use seam_types::diagnosis::{Diagnosis, names};

use super::*;

const SENDERS: [&str; 3] = ["p0", "p1", "p2"];

fn pair(from: &str, to: &str) -> Site {
    Site::Pair { from: node(from), to: node(to) }
}

fn probed(site: Site) -> Fault {
    let symptom = Symptom::LostProbes { cause: Cause::Loss, loss: 0.03 };
    Fault::of_network(Sensor::KvProbes, site, symptom).with_figures("probes")
}

/// The findings of a mesh of three senders and two receivers, whose paths are healthy.
fn findings(evidence: &Evidence, d0: Value) -> Vec<String> {
    let cells = ["d0", "d1"].map(|to| json!({"to": to, "state": "healthy", "gbps": 100.0}));
    let senders = SENDERS.map(|name| (name, json!({ "cells": cells })));
    let mesh = mesh_with(senders.into_iter().chain([("d0", d0), ("d1", json!({}))]), evidence);
    let without_advice = |it: Finding| {
        let drained = &it.diagnosis.fault.drained;
        let advice = if drained.is_empty() { String::new() } else { format!("drained: {}", names(drained)) };
        Diagnosis { advice, ..it.diagnosis }.to_string()
    };
    mesh.findings.into_iter().map(without_advice).collect()
}

/// The findings, which must not depend on the order in which members report.
fn merged(mut faults: Vec<Fault>) -> Vec<String> {
    let found = findings(&Evidence { faults: faults.clone(), ..Evidence::default() }, json!({}));
    faults.reverse();
    assert_eq!(findings(&Evidence { faults, ..Evidence::default() }, json!({})), found);
    found
}

#[test]
fn a_host_that_loses_the_packets_of_every_sender_is_one_finding() {
    let mut faults = Vec::from(SENDERS.map(|from| probed(pair(from, "d1"))));
    faults.extend([timed(Site::To(node("d1")), false), timed(pair("p1", "d1"), false)]);
    assert_eq!(
        merged(faults),
        [
            "the KV network to d1 loses 3.0 % of its packets (probes, as seen by p0, p1, p2; KV transfers to d1 are slow)"
        ]
    );
}

#[test]
fn the_loss_of_one_sender_blames_no_host_and_that_of_all_blames_none_either() {
    assert_eq!(
        merged(vec![probed(pair("p0", "d1"))]),
        ["the KV network from p0 to d1 loses 3.0 % of its packets (probes)"]
    );
    let found = merged(SENDERS.map(|from| probed(Site::From(node(from)))).into());
    assert_eq!(found, ["the KV network between most hosts loses 3.0 % of its packets (probes, as seen by p0, p1, p2)"]);
}

#[test]
fn a_drained_sender_is_no_witness() {
    let faults = vec![probed(pair("p0", "d1")), probed(pair("p1", "d1"))];
    let found = findings(&Evidence { faults, drained: [node("p1")].into(), ..Evidence::default() }, json!({}));
    assert!(found[0].starts_with("the KV network from p0 to d1") && found[1].ends_with("drained: p1"), "{found:?}");
}

#[test]
fn gateways_that_locate_a_fault_differently_give_one_finding() {
    let faults = vec![timed(pair("p0", "d1"), false), timed(Site::To(node("d1")), false)];
    assert_eq!(merged(faults), ["KV transfers to d1 are slow"]);
    let faults = vec![timed(Site::To(node("d1")), false), timed(Site::To(node("d1")), true)];
    assert_eq!(merged(faults), ["KV transfers to d1 are failing (KV transfers to d1 are slow)"]);
}

#[test]
fn a_slow_site_hides_no_failing_pair_within_it() {
    let rack = Site::Fabric { model: 0, racks: vec!["a".to_owned()] };
    for wide in [Site::To(node("d1")), Site::Most, rack] {
        let found = merged(vec![timed(wide, false), timed(pair("p0", "d1"), true)]);
        assert!(found.len() == 2 && found.contains(&"KV transfers from p0 to d1 are failing".to_owned()), "{found:?}");
    }
}

#[test]
fn gateways_that_see_other_symptoms_of_an_engine_give_one_finding() {
    let faults = [Trouble::Hangs, Trouble::Fails, Trouble::Fails].map(troubled);
    let found = findings(&Evidence { faults: faults.into(), ..Evidence::default() }, json!({}));
    assert_eq!(found, ["d1 hangs (d1 fails requests)"]);
}

#[test]
fn a_dead_engine_comes_before_late_transfers() {
    let dead = json!({"engine": {"state": "dead", "url": "", "detail": "", "models": [], "requests": 0}});
    let evidence = Evidence { faults: vec![timed(Site::To(node("d1")), false)], ..Evidence::default() };
    let found = findings(&evidence, dead);
    assert!(found.len() == 2 && found[0].starts_with("d0: engine dead"), "{found:?}");
}

#[test]
fn another_rank_or_another_cause_at_the_same_site_is_quoted() {
    let ranks = ["d1 rank 3", "d1 rank 5"].map(|rank| {
        let mut fault = timed(Site::To(node("d1")), false);
        fault.ends.to = Some(rank.to_owned());
        fault
    });
    assert_eq!(
        findings(&Evidence { faults: ranks.into(), ..Evidence::default() }, json!({})),
        ["KV transfers to d1 rank 3 are slow (KV transfers to d1 rank 5 are slow)"]
    );
    let symptom = Symptom::LostProbes { cause: Cause::SomeFlows(1), loss: 0.03 };
    let found = merged(vec![probed(Site::From(node("p0"))), Fault { symptom, ..probed(pair("p0", "d1")) }]);
    assert!(found.len() == 1 && found[0].contains("; the KV network from p0 to d1 loses"), "{found:?}");
}

#[test]
fn a_slow_host_names_its_unusable_paths() {
    let mut p1 = gray("d1", "destination");
    p1["cells"][0]["state"] = "quarantined".into();
    let mesh = mesh([("p0", gray("d1", "destination")), ("p1", p1), ("d0", json!({})), ("d1", json!({}))]);
    assert!(mesh.findings.len() == 1 && mesh.headline.contains("(unusable: p1>d1)"), "{:?}", mesh.findings);
}

#[test]
fn gateways_with_other_figures_for_a_model_give_one_finding() {
    let short = |model: &str, figures: &str| {
        Fault::new(Topic::Capacity, Site::Model(model.to_owned()), Symptom::ShortOfMemory).with_figures(figures)
    };
    let faults = vec![short("m", "3 wait"), short("m", "4 wait"), short("n", "5 wait")];
    let found = findings(&Evidence { faults, ..Evidence::default() }, json!({}));
    assert_eq!(found, ["KV memory limits m (3 wait)", "KV memory limits n (5 wait)"]);
}

#[test]
fn a_nic_that_makes_paths_unusable_has_the_alert_that_fires() {
    let nic = json!({"name": "mlx5_0", "rdma_layer": "InfiniBand", "fault": "flaps"});
    for (of_path, expected) in [("SeamPathGray", "SeamNicFault"), ("SeamPathQuarantined", "SeamPathQuarantined")] {
        let faults = vec![probed(Site::To(node("d1"))).with_alert(of_path)];
        let nics = serde_json::from_value(json!({"d1": [nic]})).unwrap();
        let members = ["p0", "d0", "d1"].map(|name| (name, json!({})));
        let mesh = mesh_with(members, &Evidence { faults, nics, ..Evidence::default() });
        assert_eq!(Vec::from_iter(mesh.findings.iter().map(|it| it.alert.as_deref())), [Some(expected)]);
    }
}

#[test]
fn the_misses_of_all_gateways_overrule_the_capacity_of_their_own_model_only() {
    let report = || {
        let class = |requests: u64, misses: u64| {
            let tally = json!({"requests": requests, "misses": {"prefill_wait": misses}});
            let goal = json!({"ttft_ms": 450.0, "tpot_ms": null, "share": 0.99});
            json!([{"class": "chat", "goal": goal, "minute": tally, "hour": tally, "has_recent_miss": true}])
        };
        let roles = json!([{"role": "prefill", "busy": 0.2, "strict": 0.2, "growth": 4.0}]);
        json!({
            "attainment": {"big": class(2, 2), "small": class(200, 1)},
            "model_uses": [{"model": "big", "roles": roles}, {"model": "small", "roles": roles}],
        })
    };
    let outlooks = |mesh: Overview| Vec::from_iter(mesh.capacity.iter().map(|it| it.line.contains("would fit")));
    assert_eq!(outlooks(mesh([("g0", report())])), [true, true]);
    assert_eq!(outlooks(mesh([("g0", report()), ("g1", report())])), [false, true]);
}
