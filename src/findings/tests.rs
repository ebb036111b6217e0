//! Tests of findings, overviews and operator orders.

mod diagnoses;
mod drains;
mod merging;
mod shared;

use std::collections::{BTreeMap, BTreeSet};

use proptest::prelude::*;
use seam_cores::nics::NicsByHost;
use seam_router::Coverage;
use seam_types::api::MemberLine;
use seam_types::core::{Mono, Now};
use seam_types::diagnosis::{Cause, Fault, Lateness, Sensor, Site, Suspicion, Symptom, Topic, Trouble};
use seam_types::model::{Action, Mode, NodeName, Order, PathId};
use serde_json::{Value, json};

use super::*;

/// 18:10:00 of some day.
const NOW_MS: u64 = 20_000 * 86_400_000 + 18 * 3_600_000 + 600_000;
const A_MINUTE_AGO: u64 = NOW_MS - 60_000;

fn node(name: &str) -> NodeName {
    name.parse().unwrap()
}

fn at(seconds: u64) -> Now {
    Now { mono: Mono(seconds * 1_000_000_000), wall_ms: NOW_MS + seconds * 1_000 }
}

/// Builds a member with its report. A name that starts with `p` is a prefill host, one with `g` a gateway, and any
/// other a decode host.
fn member(name: &str, mut report: Value) -> (MemberLine, Option<Report>) {
    let role = match name.chars().next() {
        Some('p') => "prefill",
        Some('g') => "router",
        _ => "decode",
    };
    let line =
        json!({"node": name, "generation": 1, "state": "alive", "mesh_addr": "", "roles": [role], "draining": false});
    let report = match report.as_object_mut() {
        Some(fields) => {
            fields.entry("now_ms").or_insert(NOW_MS.into());
            Some(serde_json::from_value(report).unwrap())
        }
        None => None,
    };
    (serde_json::from_value(line).unwrap(), report)
}

fn mesh(members: impl IntoIterator<Item = (&'static str, Value)>) -> Overview {
    mesh_with(members, &Evidence::default())
}

/// What a test adds to the members' reports. The first member reports whatever names no host.
#[derive(Default)]
struct Evidence {
    faults: Vec<Fault>,
    coverage: Option<Coverage>,
    excluded_engines: Vec<NodeName>,
    failures: BTreeMap<NodeName, failures::Failures>,
    nics: NicsByHost,
    readings: Readings,
    drained: BTreeSet<NodeName>,
}

fn mesh_with(members: impl IntoIterator<Item = (&'static str, Value)>, evidence: &Evidence) -> Overview {
    let mut members = Vec::from_iter(members.into_iter().map(|(name, report)| member(name, report)));
    for (index, (MemberLine { node, .. }, report)) in members.iter_mut().enumerate() {
        let Some(report) = report else { continue };
        if index == 0 {
            // Faults reach the overview as JSON.
            let sent = Vec::from_iter(evidence.faults.iter().map(|fault| worded(fault.clone(), NOW_MS)));
            report.diagnoses.append(&mut serde_json::from_value(json!(sent)).unwrap());
            report.coverage = report.coverage.take().or(evidence.coverage.clone());
            report.excluded_engines.clone_from(&evidence.excluded_engines);
        }
        report.failures = evidence.failures.get(node).cloned();
        report.nics = evidence.nics.get(node).cloned().unwrap_or_default();
        report.readings = evidence.readings.get(node).cloned().unwrap_or_default();
    }
    Overview::of((node("p0"), NOW_MS), members, evidence.drained.clone(), Vec::new(), Vec::new())
}

fn timed(site: Site, is_lost: bool) -> Fault {
    let lateness = if is_lost { Lateness::Failing } else { Lateness::Slow };
    let symptom = Symptom::LateTransfers { lateness, suspicion: Suspicion::Network };
    Fault { is_lost, ..Fault::of_network(Sensor::Transfers, site, symptom) }
}

fn troubled(trouble: Trouble) -> Fault {
    Fault::of_engine(Topic::Errors, &node("d1"), Symptom::Troubled { trouble, ranks: Vec::new() })
}

fn gray(to: &str, blame: &str) -> Value {
    json!({"cells": [{"to": to, "state": "degraded_usable", "since_ms": A_MINUTE_AGO, "blame": blame, "gbps": 100.0}]})
}

fn answer<'a>(mesh: &'a Overview, question: &str) -> &'a str {
    &mesh.answers.iter().find(|one| one.question.starts_with(question)).unwrap().answer
}

fn refusing(hosts: &Value) -> Value {
    let refusal = json!({"id": "p0.1.1", "class": "interactive", "goes_on": true, "hosts": hosts});
    json!({"traffic": {"decisions": 9, "refused": 9}, "refusal": refusal})
}

#[test]
fn a_healthy_mesh_reports_its_request_rate() {
    let mesh = mesh([("p0", json!({"traffic": {"requests": 400}})), ("d0", json!({"traffic": {"requests": 12}}))]);
    assert_eq!((mesh.headline.as_str(), &mesh.findings[..]), ("all well: 412 requests a minute, 0 retried", &[][..]));
    assert!(answer(&mesh, "Is Seam").starts_with("no: ") && answer(&mesh, "Which host").starts_with("none"));
    assert!(mesh.all_clear.len() == mesh.answers.len(), "{:?}", mesh.answers);
}

#[test]
fn a_faulty_nic_is_named_as_the_cause_of_bad_paths_unless_it_is_for_management() {
    let findings = |faulty: &str| {
        let nic = |name: &str, rdma_layer: Option<&str>| {
            let fault = (name == faulty).then_some("flaps");
            json!({"name": name, "rdma_layer": rdma_layer, "fault": fault, "since_ms": A_MINUTE_AGO})
        };
        let nics =
            serde_json::from_value(json!({"d1": [nic("eno1", None), nic("mlx5_0", Some("InfiniBand"))]})).unwrap();
        let gray = gray("d1", "destination");
        let members = [("p0", gray.clone()), ("p1", gray), ("d0", json!({})), ("d1", json!({}))];
        let mesh = mesh_with(members, &Evidence { nics, ..Evidence::default() });
        assert_eq!(mesh.answers.len() - mesh.all_clear.len(), 2);
        Vec::from_iter(mesh.findings.into_iter().map(|finding| finding.text))
    };
    assert_eq!(
        findings("mlx5_0"),
        ["mlx5_0 on d1 flaps since 18:09 (the network to d1 is slow since 18:09): drain it; then check its cable, \
          switch port and slot; seamctl engines shows the ranks that use it"]
    );
    let apart = [
        "the network to d1 is slow since 18:09: drain it; then check its NIC and its link",
        "eno1 on d1 flaps since 18:09: check its cable, switch port and slot; seamctl engines shows the ranks that use \
         it",
    ];
    assert_eq!(findings("eno1"), apart);
}

#[test]
fn an_answer_is_not_all_clear_while_a_report_is_missing() {
    let mesh = mesh([("p0", json!({})), ("d0", json!({})), ("d1", Value::Null)]);
    assert_eq!(mesh.all_clear, ["What changed?"], "{:?}", mesh.answers);
}

#[test]
fn a_slow_host_is_reported_once_and_drained_only_if_another_can_replace_it() {
    let senders = [("p0", gray("d1", "destination")), ("p1", gray("d1", "destination"))];
    let with = |more: &[(&'static str, Value)]| mesh(senders.iter().chain(more).cloned());
    let two = with(&[("d0", json!({})), ("d1", json!({}))]);
    assert_eq!(
        (two.headline.as_str(), two.findings.len()),
        ("the network to d1 is slow since 18:09: drain it; then check its NIC and its link", 1)
    );
    assert_eq!(two.findings[0].next.as_ref().unwrap().command(), "seamctl drain d1 --for 1h");
    assert_eq!([answer(&two, "Which path"), answer(&two, "Which host")], [&two.headline; 2]);

    let last = with(&[("d0", json!({"recovering": true})), ("d1", json!({}))]);
    assert!(last.headline.ends_with("no other host can take its traffic"), "{}", last.headline);
    assert!(answer(&last, "Which host").starts_with("none"));

    let drained = with(&[("d0", json!({})), ("d1", json!({"draining_since_ms": A_MINUTE_AGO}))]);
    assert_eq!(drained.headline, "d1 is draining: empty now, you can stop it");
}

#[test]
fn a_single_failed_request_is_a_finding() {
    use super::failures::{Failures, LastFailure};

    let failures = [(node("p0"), Failures { requests: 400, failed: 1, last: None })].into();
    let one = mesh_with([("p0", json!({})), ("d0", json!({}))], &Evidence { failures, ..Evidence::default() });
    assert!(one.headline.starts_with("1 of 400 requests failed in the last minute at p0: run"), "{}", one.headline);
    assert_eq!(one.findings[0].level, Level::Warning);

    let failures = |age_ms, id: &str| {
        let last = LastFailure { age_ms, error: "502, timeout".to_owned(), request_id: Some(id.to_owned()) };
        Failures { requests: 5, failed: 2, last: Some(last) }
    };
    let failures = [(node("d0"), failures(900, "earlier")), (node("p0"), failures(10, "later"))].into();
    let members = [("p0", json!({"traffic": {"requests": 5, "failed": 2}})), ("d0", json!({}))];
    let both = mesh_with(members, &Evidence { failures, ..Evidence::default() });
    let text =
        "4 of 10 requests failed in the last minute at d0, p0 (last error: 502, timeout): run seamctl explain later";
    assert_eq!((both.headline.as_str(), both.findings[0].level), (text, Level::Critical));
}

#[test]
fn one_bad_path_blames_no_host() {
    let mut p0 = gray("d1", "between");
    p0["cells"].as_array_mut().unwrap().insert(0, json!({"to": "d0", "state": "healthy", "gbps": 100.0}));
    let mesh = mesh([("p0", p0), ("d0", json!({})), ("d1", json!({}))]);
    assert!(mesh.headline.starts_with("p0>d1 is gray since 18:09: check the network"), "{}", mesh.headline);
    assert_eq!(mesh.findings[0].next.as_ref().unwrap().command(), "seamctl take-out 'p0>d1' --for 1h");
    assert!(answer(&mesh, "Which host").starts_with("none"));
}

#[test]
fn a_host_unavailable_for_another_reason_is_not_called_full() {
    let engine = json!({"state": "dead", "url": "", "detail": "", "models": [], "requests": 0});
    let full = |name| json!([name, "rejected_capacity"]);
    let mesh = mesh([
        ("p0", refusing(&json!([full("d0"), ["d1", "rejected_draining"], full("d2"), full("d4")]))),
        ("d0", json!({"sessions": [8, 8], "recovering": true})),
        ("d1", json!({"sessions": [8, 8], "engine": engine, "engine_since_ms": A_MINUTE_AGO})),
        ("d2", json!({"sessions": [8, 8]})),
        ("d3", json!({"sessions": [8, 8], "draining_since_ms": A_MINUTE_AGO, "busy": ["leases granted: 8"]})),
        ("d4", Value::Null),
        ("d5", json!({})),
    ]);
    let words: Vec<&str> = mesh.hosts.iter().map(|host| host.words.as_str()).collect();
    let draining = "draining since 18:09 (leases granted: 8)";
    assert_eq!(words, ["recovering", "engine dead since 18:09", "full", draining, "does not answer", "ready", "ready"]);
    let causes = "d4 (does not answer); d1 (engine dead since 18:09); d2 (full); d0 (recovering)";
    assert_eq!(
        mesh.headline,
        format!("p0 found no decode host for 9 of 9 requests in the last minute (class interactive: {causes})")
    );
}

#[test]
fn advice_for_an_unreachable_engine_names_its_url_and_port() {
    for (state, names_port) in [("dead", true), ("unknown", true), ("asleep", false), ("stuck", false)] {
        let engine = json!({"state": state, "url": "", "detail": "", "models": [], "requests": 0});
        let mesh = mesh([("d0", json!({"engine": engine})), ("d1", json!({}))]);
        assert!(mesh.headline.contains("check the engine's log"), "{}", mesh.headline);
        assert_eq!(mesh.headline.contains("discovery.port"), names_port, "{}", mesh.headline);
    }
}

#[test]
fn no_available_decode_host_is_the_headline_and_suggests_undrain() {
    let p0 = refusing(&json!([["d0", "rejected_draining"]]));
    let mesh = mesh([("p0", p0), ("d0", json!({"draining_since_ms": NOW_MS}))]);
    assert_eq!(mesh.headline, "no decode host accepts requests (d0 (draining since 18:10))");
    assert_eq!(mesh.findings[0].next.as_ref().unwrap().command(), "seamctl undrain d0");
}

#[test]
fn a_frozen_host_reports_only_lossy_paths() {
    let mut late = gray("d0", "source");
    late["frozen"] = true.into();
    let with = |late| mesh([("p0", late), ("p1", json!({})), ("d0", json!({}))]);
    let slow = with(late.clone());
    assert!(
        slow.headline.starts_with("p0: the agent stalls too often") && slow.findings.len() == 1,
        "{:?}",
        slow.findings
    );
    late["cells"][0]["lossy"] = true.into();
    let lossy = with(late);
    assert!(answer(&lossy, "Which path").starts_with("the network from p0 loses packets"), "{:?}", lossy.answers);
}

#[test]
fn seam_is_blamed_when_path_scoring_rejects_a_host_with_capacity() {
    let with = |d0| mesh([("p0", refusing(&json!([["d0", "rejected_jitter_intolerance"]]))), ("d0", d0)]);
    let with_capacity = with(json!({"sessions": [1, 8]}));
    assert!(answer(&with_capacity, "Is Seam").starts_with("yes: p0 found no decode host"));
    assert_eq!(with_capacity.findings[0].next.as_ref().unwrap().command(), "seamctl mode advise --all --for 30m");
    assert!(answer(&with(json!({"sessions": [8, 8]})), "Is Seam").starts_with("no: "));
}

#[test]
fn timestamps_are_corrected_for_clock_skew() {
    let ahead = NOW_MS + 3_600_000;
    let history = json!([{"ts": ahead - 120_000, "node": "d0", "kind": "start", "text": "d0 started"},
        {"ts": ahead - 3_700_000, "node": "d0", "kind": "of_tomorrow", "text": "too long ago"}]);
    let mesh = mesh([("d0", json!({"now_ms": ahead, "silent_since_ms": ahead - 60_000, "history": history}))]);
    assert_eq!(
        (mesh.hosts[0].words.as_str(), answer(&mesh, "What changed")),
        ("engine silent since 18:09", "18:08 d0 started")
    );
}

fn give(book: &mut Book, seconds: u64, request: Value, ttl_s: Option<u64>) -> Result<Order, BadOrder> {
    let request: OrderRequest = serde_json::from_value(request).unwrap();
    let order = request.order(&node("g0"), at(seconds), ttl_s.map(|s| s * 1_000), book)?;
    assert_eq!(book.take(at(seconds).mono, &order, order.for_ms), Taken::New);
    Ok(order)
}

#[test]
fn the_latest_order_wins_and_a_replaced_one_does_not_return() {
    let mut book = Book::default();
    let mode = |book: &Book, seconds, host| book.mode(at(seconds).mono, &node(host), &"batch".parse().unwrap());
    let all = give(&mut book, 0, json!({"action": "advise", "reason": "r"}), Some(1_800)).unwrap();
    give(&mut book, 1, json!({"action": "normal", "host": "p1"}), None).unwrap();
    for (seconds, modes) in
        [(2, [Some(Mode::Advise), None]), (1_799, [Some(Mode::Advise), None]), (1_800, [None, None])]
    {
        assert_eq!([mode(&book, seconds, "p0"), mode(&book, seconds, "p1")], modes, "{seconds}");
    }
    give(&mut book, 3, json!({"action": "observe", "reason": "r"}), Some(1)).unwrap();
    assert_eq!(book.take(at(10).mono, &all, all.for_ms), Taken::Known);
    assert_eq!(mode(&book, 10, "p0"), None);
}

#[test]
fn a_partitioned_host_learns_that_an_expired_order_replaced_its_own() {
    let mut mesh = Book::default();
    let mut cut_off = Book::default();
    let week = give(&mut mesh, 0, json!({"action": "advise", "reason": "r"}), Some(604_800)).unwrap();
    cut_off.take(at(0).mono, &week, week.for_ms);
    give(&mut mesh, 1, json!({"action": "enforce", "reason": "r"}), Some(600)).unwrap();
    give(&mut mesh, 2, json!({"action": "observe", "reason": "r"}), Some(1)).unwrap();
    mesh.current(at(9_000)).for_each(|(order, left_ms)| _ = cut_off.take(at(9_000).mono, order, left_ms));
    assert_eq!(cut_off.mode(at(9_000).mono, &node("p0"), &"batch".parse().unwrap()), None);
    assert_eq!(mesh.current(at(604_801)).count(), 0);
}

#[test]
fn an_order_for_another_host_does_not_prolong_a_cancellation() {
    let mut book = Book::default();
    give(&mut book, 0, json!({"action": "drain", "host": "d9", "reason": "r"}), Some(604_800)).unwrap();
    give(&mut book, 0, json!({"action": "undrain", "host": "d1"}), None).unwrap();
    assert_eq!(book.current(at(61)).count(), 1);
}

#[test]
fn an_all_clear_lists_the_hosts_that_did_not_report() {
    let mesh = mesh([("p0", Value::Null), ("d0", json!({}))]);
    assert!(answer(&mesh, "Is Seam").starts_with("possibly: p0 does not answer"));
    assert!(
        ["Which path", "Why is", "Which host"].iter().all(|it| answer(&mesh, it).ends_with("; no report from: p0"))
    );
}

#[test]
fn a_drain_ends_after_its_last_incarnation_and_a_path_is_put_back_by_rail() {
    let mut book = Book::default();
    let drain =
        give(&mut Book::default(), 0, json!({"action": "drain", "host": "d0", "reason": "r"}), Some(60)).unwrap();
    book.take(at(0).mono, &Order { life: Some(7), ..drain }, 60_000);
    assert_eq!([7, 8].map(|life| book.drains(at(1).mono, &node("d0"), life)), [true, false]);

    give(&mut book, 1, json!({"action": "take_out", "path": "p0 > d0", "reason": "r"}), Some(60)).unwrap();
    give(&mut book, 2, json!({"action": "put_back", "path": "p0>d0/r1/quic"}), None).unwrap();
    let is_out = |path: &str| book.takes_out(at(3).mono, &path.parse::<PathId>().unwrap()).is_some();
    assert_eq!(["p0>d0/r0/quic", "p0>d0/r1/quic", "p1>d0/r0/quic"].map(is_out), [true, false, false]);
    let orders: Vec<_> = book.current(at(3)).map(|(order, left_ms)| (order.clone(), left_ms)).collect();
    let lines: Vec<String> = OrderLine::all(&orders, NOW_MS).into_iter().skip(1).map(|line| line.text).collect();
    assert_eq!(lines, ["p0>d0 is taken out until 18:10: r", "p0>d0/r1 is put back"]);
}

#[test]
fn a_bad_order_names_its_field() {
    for (request, ttl_s, field) in [
        (json!({"action": "explode"}), Some(1), "action"),
        (json!({"action": "advise", "reason": "r"}), None, "ttl"),
        (json!({"action": "advise", "reason": "r"}), Some(8 * 86_400), "ttl"),
        (json!({"action": "advise", "reason": " "}), Some(1), "reason"),
        (json!({"action": "advise", "reason": "a\u{1b}[2J"}), Some(1), "reason"),
        (json!({"action": "drain", "reason": "r"}), Some(1), "host"),
        (json!({"action": "drain", "host": "d0", "class": "batch", "reason": "r"}), Some(1), "class"),
        (json!({"action": "take_out", "path": "p0", "reason": "r"}), Some(1), "path"),
    ] {
        assert_eq!(give(&mut Book::default(), 0, request.clone(), ttl_s).unwrap_err().field, field, "{request}");
    }
}

#[test]
fn a_full_registry_accepts_an_order_once_another_expires() {
    let mut book = Book::default();
    let drain = |host: usize| json!({"action": "drain", "host": format!("d{host}"), "reason": "r"});
    (0..MAX_ORDERS).for_each(|host| _ = give(&mut book, 0, drain(host), Some(60)).unwrap());
    let more = give(&mut Book::default(), 1, drain(MAX_ORDERS), Some(600)).unwrap();
    assert_eq!([1, 60].map(|seconds| book.take(at(seconds).mono, &more, 1_000)), [Taken::Full, Taken::New]);
}

fn orders() -> impl Strategy<Value = Vec<Order>> {
    let action = prop::sample::select(vec![Action::Observe, Action::Advise, Action::Normal]);
    let host = prop::option::of(prop::sample::select(vec![node("p0"), node("p1")]));
    let class = prop::option::of(Just("batch".parse().unwrap()));
    prop::collection::vec((action, host, class, 1..10_u64), 1..7).prop_map(|all| {
        let order = |((action, host, class, seconds), given_ms)| {
            let reason = String::new();
            let by = node("g0");
            let for_ms = seconds * 1_000_u64;
            Order {
                action,
                host,
                life: None,
                class,
                to: None,
                rail: None,
                reason,
                by,
                given_ms,
                for_ms,
                replaces_until_ms: 0,
            }
        };
        all.into_iter().zip(0..).map(order).collect()
    })
}

proptest! {
    #![proptest_config(ProptestConfig { rng_seed: prop::test_runner::RngSeed::Fixed(21), ..ProptestConfig::default() })]

    #[test]
    fn arrival_order_does_not_change_the_modes(
        (given, shuffled) in orders().prop_flat_map(|all| (Just(all.clone()), Just(all).prop_shuffle()))
    ) {
        let modes = |orders: &[Order]| {
            let mut book = Book::default();
            orders.iter().chain(orders).for_each(|order| _ = book.take(at(0).mono, order, order.for_ms));
            let of = |seconds, class: &str| book.mode(at(seconds).mono, &node("p0"), &class.parse().unwrap());
            (0..11).map(|seconds| [of(seconds, "batch"), of(seconds, "release")]).collect::<Vec<_>>()
        };
        prop_assert_eq!(modes(&given), modes(&shuffled));
    }
}

#[test]
fn wrong_output_is_reported_once_and_before_the_failures_that_it_causes() {
    use super::failures::Failures;

    let members = ["p0", "p1", "d0", "d1"].map(|name| (name, json!({})));
    let failures = [(node("p0"), Failures { requests: 9, failed: 3, last: None })].into();
    let found = Fault::of_engine(Topic::Output, &node("d1"), Symptom::WrongOutput { ranks: Vec::new(), prompts: None });
    let faults = vec![Fault { is_critical: true, ..found.with_alert("SeamWrongOutput") }; 2];
    let excluded_engines = vec![node("d1")];
    let mesh = mesh_with(members, &Evidence { failures, faults, excluded_engines, ..Evidence::default() });
    assert_eq!(
        mesh.headline,
        "d1 gives wrong output: restart it; seamctl check --requests lists the requests that it has served"
    );
    let alerts = Vec::from_iter(mesh.findings.iter().map(|finding| finding.alert.as_deref()));
    assert_eq!(alerts, [Some("SeamWrongOutput"), Some("SeamGatewayFailures")]);
    assert!(answer(&mesh, "Why is nothing").contains("1 of 2 decode hosts"), "{:?}", mesh.answers);
}
