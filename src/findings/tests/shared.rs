//! Faults that most paths share, limits that no path meets, and advice that must not remove the last capacity.

use seam_types::model::builtin_workloads;

use super::*;
use crate::limits::{unmet_latency_limit, unreached_bandwidth};

/// A prefill host's report, in which the paths to the hosts in `bad` are gray.
fn sender(bad: &[&str], blame: &str) -> Value {
    let cell = |to: &str| {
        let state = if bad.contains(&to) { "degraded_usable" } else { "healthy" };
        json!({"to": to, "state": state, "since_ms": A_MINUTE_AGO, "blame": blame, "gbps": 100.0})
    };
    json!({"cells": (["d0", "d1", "d2"].map(cell))})
}

fn with_senders(senders: &[(&'static str, Value)]) -> Overview {
    mesh(senders.iter().cloned().chain(["d0", "d1", "d2"].map(|name| (name, json!({})))))
}

fn drains(mesh: &Overview) -> Vec<String> {
    mesh.findings.iter().filter_map(|finding| Some(finding.next.as_ref()?.command())).collect()
}

#[test]
fn a_fault_of_most_paths_is_one_finding_without_a_drain() {
    let all = ["d0", "d1", "d2"];
    for (senders, start) in [
        (vec![("p0", sender(&all, "destination")), ("p1", sender(&all, "destination"))], "the paths of 6 of 6"),
        (
            vec![("p0", sender(&all[..2], "destination")), ("p1", sender(&all[..2], "destination"))],
            "the paths of 4 of 6",
        ),
        (vec![("p0", sender(&all, "source"))], "the paths of 3 of 3"),
    ] {
        let mesh = with_senders(&senders);
        assert_eq!(mesh.findings.len(), 1, "{:?}", mesh.findings);
        assert!(mesh.headline.starts_with(&format!("{start} host pairs are slow since 18:09")), "{}", mesh.headline);
        assert_eq!(drains(&mesh), Vec::<String>::new());
    }
}

#[test]
fn one_host_is_still_blamed_for_its_own_paths() {
    let source = with_senders(&[("p0", sender(&["d0", "d1", "d2"], "source")), ("p1", sender(&[], "source"))]);
    assert!(source.headline.starts_with("the network from p0 is slow"), "{}", source.headline);
    let destination = with_senders(&["p0", "p1"].map(|name| (name, sender(&["d1"], "destination"))));
    assert_eq!(drains(&destination), ["seamctl drain d1 --for 1h"]);
}

#[test]
fn a_host_with_both_roles_is_blamed_although_it_is_an_end_of_most_pairs() {
    let cell = |to: &str, state: &str, blame: &str| json!({"to": to, "state": state, "blame": blame, "gbps": 100.0});
    let bad = "degraded_usable";
    let mesh = mesh([
        ("p0", json!({"cells": [cell("p1", bad, "source"), cell("p2", bad, "source")]})),
        ("p1", json!({"cells": [cell("p0", bad, "destination"), cell("p2", "healthy", "between")]})),
        ("p2", json!({"cells": [cell("p0", bad, "destination"), cell("p1", "healthy", "between")]})),
        ("d0", json!({})),
    ]);
    assert!(mesh.findings.iter().all(|it| it.text.contains(" p0 is slow")), "{:?}", mesh.findings);
    assert!(!mesh.findings.is_empty());
}

#[test]
fn two_faulty_hosts_do_not_replace_each_other() {
    let mesh = mesh([("d0", json!({"slow_times": 5.0})), ("d1", json!({"slow_times": 5.0}))]);
    assert_eq!(drains(&mesh), ["seamctl drain d0 --for 1h"]);
    let senders = ["p0", "p1"].map(|name| (name, gray("d1", "destination")));
    let mesh = super::mesh(senders.into_iter().chain([("d0", json!({"slow_times": 5.0})), ("d1", json!({}))]));
    assert_eq!(drains(&mesh), ["seamctl drain d1 --for 1h"]);
}

#[test]
fn the_only_path_of_a_host_is_not_to_be_taken_out() {
    let mesh = mesh([("p0", gray("d0", "between")), ("d0", json!({}))]);
    assert!(mesh.headline.starts_with("p0>d0 is gray"), "{}", mesh.headline);
    assert_eq!(drains(&mesh), Vec::<String>::new());
}

#[test]
fn only_a_live_engine_is_to_be_undrained() {
    let drained = |state: &str| {
        let engine = json!({"state": state, "url": "", "detail": "", "models": [], "requests": 0});
        json!({"engine": engine, "draining_since_ms": A_MINUTE_AGO})
    };
    assert_eq!(drains(&mesh([("d0", drained("dead"))])), Vec::<String>::new());
    assert_eq!(drains(&mesh([("d0", drained("dead")), ("d1", drained("up"))])), ["seamctl undrain d1"]);
}

fn path(state: &str, p99_latency_ms: f64) -> PathDetail {
    let health = json!({"state": state, "gfs": 0.0, "p99_latency_ms": p99_latency_ms, "jitter_ms": 0.0,
        "mean_drop_rate": 0.0, "sample_count": 10});
    let id: PathId = "p0>d0/r0/quic".parse().unwrap();
    serde_json::from_value(json!({"path": id, "health": health, "gbps": 10.0})).unwrap()
}

#[test]
fn a_limit_that_no_healthy_path_meets_is_one_finding_about_its_class() {
    let class = builtin_workloads().into_iter().find(|class| class.name.as_str() == "interactive").unwrap();
    let diagnose = |paths: &[PathDetail]| unmet_latency_limit(&node("p0"), &class, paths, true);
    assert_eq!(diagnose(&[path("healthy", 31.0), path("healthy", 29.0)]), None);
    assert_eq!(diagnose(&[path("degraded_usable", 31.0)]), None, "a gray path is the network's fault");
    let unused = unmet_latency_limit(&node("p1"), &class, &[path("healthy", 31.0)], false);
    let faults = unused.into_iter().chain(diagnose(&[path("healthy", 31.0)])).collect();
    let members = [("p0", refusing(&json!([["d0", "rejected_latency_sla_violation"]]))), ("d0", json!({}))];
    let mesh = mesh_with(members, &Evidence { faults, ..Evidence::default() });
    assert_eq!(mesh.findings.len(), 1, "{:?}", mesh.findings);
    assert_eq!(
        mesh.headline,
        "class interactive has a latency limit that no healthy path meets (it allows 30 ms, and the best path from p0 \
         has a p99 of 31.00 ms, so its requests are refused): raise the class's latency_sla, or set its \
         on_no_admissible to least_bad"
    );
}

#[test]
fn a_bandwidth_that_is_never_reached_is_one_notice_with_both_figures() {
    let note = |host, achieved| unreached_bandwidth(&node(host), &"r0".parse().unwrap(), 400.0, achieved);
    assert_eq!(note("p0", 250.0), None);
    let faults = [note("p0", 2.5), note("p1", 2.4)].into_iter().flatten().collect();
    let mesh = mesh_with([("p0", json!({})), ("d0", json!({}))], &Evidence { faults, ..Evidence::default() });
    let [finding] = &mesh.findings[..] else { panic!("{:?}", mesh.findings) };
    assert_eq!(finding.level, Level::Notice);
    assert!(finding.text.contains("400 Gb/s") && finding.text.contains("2.50 Gb/s"), "{}", finding.text);
    assert!(mesh.headline.starts_with("all well"));
}
