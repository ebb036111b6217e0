//! One fault gives one finding, however many members and sensors see it.

use seam_cores::kv_network::report::fault_line;

use super::*;

const SENDERS: [&str; 3] = ["p0", "p1", "p2"];

fn pair(from: &str, to: &str) -> Site {
    Site::Pair { from: node(from), to: node(to) }
}

fn probed(site: Site) -> Diagnosis {
    let symptom = "loses 3.0 % of its packets".to_owned();
    let found = Diagnosis::new(Topic::KvNetwork, fault_line(&site, &symptom)).with_evidence("probes");
    found.in_network(NetworkFault::new(site, Sensor::KvProbes { symptom }, false))
}

fn timed(site: Site, is_lost: bool) -> Diagnosis {
    let line = format!("KV transfers {site} are {}", if is_lost { "failing" } else { "slow" });
    Diagnosis::new(Topic::Paths, line).in_network(NetworkFault::new(site, Sensor::Transfers, is_lost))
}

/// The findings of a mesh of three senders and two receivers, whose paths are healthy.
fn findings(evidence: &Evidence, d0: Value) -> Vec<String> {
    let cells = ["d0", "d1"].map(|to| json!({"to": to, "state": "healthy", "gbps": 100.0}));
    let senders = SENDERS.map(|name| (name, json!({ "cells": cells })));
    let mesh = mesh_with(senders.into_iter().chain([("d0", d0), ("d1", json!({}))]), evidence);
    mesh.findings.into_iter().map(|finding| finding.text).collect()
}

/// The findings, which must not depend on the order in which members report.
fn merged(mut diagnoses: Vec<Diagnosis>) -> Vec<String> {
    let found = findings(&Evidence { diagnoses: diagnoses.clone(), ..Evidence::default() }, json!({}));
    diagnoses.reverse();
    assert_eq!(findings(&Evidence { diagnoses, ..Evidence::default() }, json!({})), found);
    found
}

#[test]
fn a_host_that_loses_the_packets_of_every_sender_is_one_finding() {
    let mut diagnoses = Vec::from(SENDERS.map(|from| probed(pair(from, "d1"))));
    diagnoses.extend([timed(Site::To(node("d1")), false), timed(pair("p1", "d1"), false)]);
    assert_eq!(
        merged(diagnoses),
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
    let diagnoses = vec![probed(pair("p0", "d1")), probed(pair("p1", "d1"))];
    let found = findings(&Evidence { diagnoses, drained: [node("p1")].into(), ..Evidence::default() }, json!({}));
    assert!(found[0].starts_with("the KV network from p0 to d1") && found[1].ends_with("drained: p1"), "{found:?}");
}

#[test]
fn gateways_that_locate_a_fault_differently_give_one_finding() {
    let diagnoses = vec![timed(pair("p0", "d1"), false), timed(Site::To(node("d1")), false)];
    assert_eq!(merged(diagnoses), ["KV transfers to d1 are slow"]);
    let diagnoses = vec![timed(Site::To(node("d1")), false), timed(Site::To(node("d1")), true)];
    assert_eq!(merged(diagnoses), ["KV transfers to d1 are failing (KV transfers to d1 are slow)"]);
}

#[test]
fn a_slow_site_hides_no_failing_pair_within_it() {
    let rack = Site::Area { model: 0, name: "into and out of rack a".to_owned() };
    for wide in [Site::To(node("d1")), Site::Most, rack] {
        let found = merged(vec![timed(wide, false), timed(pair("p0", "d1"), true)]);
        assert!(found.len() == 2 && found.contains(&"KV transfers from p0 to d1 are failing".to_owned()), "{found:?}");
    }
}

#[test]
fn gateways_that_see_other_symptoms_of_an_engine_give_one_finding() {
    let diagnoses =
        ["d1 hangs", "d1 fails requests"].map(|line| Diagnosis::new(Topic::Errors, line).blaming([&node("d1")]));
    let found = findings(&Evidence { diagnoses: diagnoses.into(), ..Evidence::default() }, json!({}));
    assert_eq!(found, ["d1 hangs (d1 fails requests)"]);
}

#[test]
fn a_dead_engine_comes_before_late_transfers() {
    let dead = json!({"engine": {"state": "dead", "url": "", "detail": "", "models": [], "requests": 0}});
    let evidence = Evidence { diagnoses: vec![timed(Site::To(node("d1")), false)], ..Evidence::default() };
    let found = findings(&evidence, dead);
    assert!(found.len() == 2 && found[0].starts_with("d0: engine dead"), "{found:?}");
}

#[test]
fn another_rank_or_another_cause_at_the_same_site_is_quoted() {
    let ranks = ["rank 3", "rank 5"].map(|part| {
        let fault = NetworkFault::new(Site::To(node("d1")), Sensor::Transfers, false);
        Diagnosis::new(Topic::Paths, part).in_network(NetworkFault { part: part.to_owned(), ..fault })
    });
    assert_eq!(findings(&Evidence { diagnoses: ranks.into(), ..Evidence::default() }, json!({})), ["rank 3 (rank 5)"]);
    let found = merged(vec![probed(Site::From(node("p0"))), probed(pair("p0", "d1")).with_advice("check the bond")]);
    assert!(found.len() == 1 && found[0].contains("; the KV network from p0 to d1 loses"), "{found:?}");
}

#[test]
fn a_slow_host_names_its_unusable_paths() {
    let mut p1 = gray("d1", "destination");
    p1["cells"][0]["state"] = "quarantined".into();
    let mesh = mesh([("p0", gray("d1", "destination")), ("p1", p1), ("d0", json!({})), ("d1", json!({}))]);
    assert!(mesh.findings.len() == 1 && mesh.headline.contains("(unusable: p1>d1)"), "{:?}", mesh.findings);
}
