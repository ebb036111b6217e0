//! Tests of the order of findings, their advice, and the cases in which the headline must not say "all well".

use super::*;

fn fleet(p0: Value, evidence: &Evidence) -> Overview {
    mesh_with([("p0", p0), ("d0", json!({})), ("d1", json!({}))], evidence)
}

fn hanging() -> Evidence {
    Evidence { faults: vec![Fault { wants_drain: true, ..troubled(Trouble::Hangs) }; 2], ..Evidence::default() }
}

#[test]
fn a_cause_comes_once_and_before_the_failures() {
    let failures = [(node("p0"), crate::failures::Failures { requests: 9, failed: 5, last: None })].into();
    let mesh = fleet(json!({}), &Evidence { failures, ..hanging() });
    assert_eq!(
        (mesh.headline.as_str(), mesh.findings.len()),
        ("d1 hangs: drain it; then read its log, and restart it", 2)
    );
}

#[test]
fn a_refusal_that_gateways_absorb_is_a_warning_after_the_faults() {
    let mut p0 = refusing(&json!([["d0", "rejected_jitter_intolerance"]]));
    p0["traffic"]["requests"] = 9.into();
    let refusal = &fleet(p0, &hanging()).findings[1];
    assert!(refusal.text.starts_with("p0 could not split 9 of 9 requests"), "{refusal:?}");
    assert_eq!((refusal.level, &refusal.next), (Level::Warning, &None));
}

#[test]
fn a_watching_gateway_proposes_no_drain() {
    let coverage = Some(Coverage { is_watching: true, ..Coverage::default() });
    let finding = &fleet(json!({}), &Evidence { coverage, ..hanging() }).findings[0];
    assert_eq!(
        (finding.text.as_str(), &finding.next),
        ("d1 hangs: take it out of your router; then read its log, and restart it", &None)
    );
}

#[test]
fn missing_evidence_is_not_all_well() {
    let coverage = Some(Coverage { unmeasured: [node("d1")].into(), ..Coverage::default() });
    assert!(fleet(json!({}), &Evidence { coverage, ..Evidence::default() }).headline.starts_with("not measured: d1 ("));
    let stale = json!({"cells": [{"to": "d0", "state": "healthy", "doubt": "stale", "gbps": 100.0}]});
    assert!(fleet(stale, &Evidence::default()).headline.starts_with("not measured: p0>d0 ("));
}

#[test]
fn a_bad_path_shows_its_figures_and_then_its_recovery() {
    for (is_recovering, state) in [(false, "slow since 18:09"), (true, "recovering")] {
        let reading = CellReading { gfs: 0.1, cause: "p99 9.0 ms".to_owned(), is_recovering, is_reported: false };
        let readings = [(node("p0"), [(node("d1"), reading)].into())].into();
        let headline = fleet(gray("d1", "destination"), &Evidence { readings, ..Evidence::default() }).headline;
        assert!(headline.starts_with(&format!("the network to d1 is {state} (p99 9.0 ms, GFS 0.10)")), "{headline}");
    }
}

#[test]
fn a_fault_of_the_kv_network_replaces_the_finding_of_its_path_unless_the_peer_is_gone() {
    for (peer, expected) in [("d1", "the KV network drops packets"), ("d9", "the network to d1 is slow")] {
        let found =
            Fault::note(Topic::KvNetwork, "the KV network drops packets", "").blaming([&node("p0"), &node(peer)]);
        let mesh = fleet(gray("d1", "destination"), &Evidence { faults: vec![found], ..Evidence::default() });
        assert!(mesh.findings.len() == 1 && mesh.headline.starts_with(expected), "{:?}", mesh.findings);
    }
}

#[test]
fn a_path_that_gateways_have_reported_adds_no_finding_to_theirs() {
    for site in [Site::Fabric { model: 0, racks: Vec::new() }, Site::To(node("d1"))] {
        for (blame, is_reported, count) in [("source", true, 1), ("destination", true, 1), ("source", false, 2)] {
            let reading = CellReading { is_reported, ..CellReading::default() };
            let readings = [(node("p0"), [(node("d1"), reading)].into())].into();
            let mut evidence = Evidence { readings, ..Evidence::default() };
            for figures in ["one in five transfers stalls", "one in six transfers stalls"] {
                evidence.faults.push(timed(site.clone(), false).with_figures(figures));
            }
            let findings = fleet(gray("d1", blame), &evidence).findings;
            assert_eq!(findings.len(), count, "{findings:?}");
            assert!(findings.iter().any(|it| it.diagnosis.evidence == "one in five transfers stalls"), "{findings:?}");
        }
    }
}

#[test]
fn a_report_that_its_gateway_has_withdrawn_blames_no_network() {
    for (coverage, is_blamed) in [(Some(Coverage::default()), false), (None, true)] {
        let reading = CellReading { is_reported: true, ..CellReading::default() };
        let readings = [(node("p0"), [(node("d1"), reading)].into())].into();
        let findings =
            fleet(gray("d1", "destination"), &Evidence { readings, coverage, ..Evidence::default() }).findings;
        assert_eq!(findings.iter().any(|it| it.text.starts_with("the network to d1")), is_blamed, "{findings:?}");
    }
}

#[test]
fn the_json_lists_the_diagnoses_beside_the_findings() {
    let mesh = fleet(json!({}), &hanging());
    let json = serde_json::to_value(&mesh).unwrap();
    assert_eq!(json["diagnoses"][0]["line"], mesh.findings[0].diagnosis.line);
    assert!(json["findings"][0].get("diagnosis").is_none());
    assert_eq!(serde_json::from_value::<Overview>(json).unwrap(), mesh);
}

#[test]
fn all_is_not_well_while_no_gateway_is_ready() {
    let gateway = |unready: Option<&str>| json!({"coverage": {}, "gateway_unready": unready});
    let with = |one, other| mesh([("p0", gateway(one)), ("p1", gateway(other)), ("d0", json!({}))]);
    let stopping = with(Some("stopping"), Some("starting"));
    assert_eq!(
        stopping.headline,
        "no gateway is ready for new requests (p1 (starting); p0 (stopping)): start another gateway"
    );
    assert_eq!(stopping.findings[0].level, Level::Critical);
    let drained = with(Some("drained"), Some("drained"));
    assert_eq!(drained.headline, "no gateway is ready for new requests (p0, p1 (drained))");
    assert_eq!(drained.findings[0].level, Level::Notice);
    assert_eq!(with(Some("stopping"), None).findings, []);
    let unanswered = mesh([("g0", gateway(Some("stopping"))), ("g1", Value::Null), ("d0", json!({}))]);
    assert!(unanswered.findings.iter().all(|it| !it.text.contains("no gateway")), "{:?}", unanswered.findings);
}

#[test]
fn a_journal_that_loses_entries_is_a_finding() {
    let mesh = fleet(json!({"traffic": {"journal_lost": 7}}), &Evidence::default());
    let [finding] = &mesh.findings[..] else { panic!("{:?}", mesh.findings) };
    assert_eq!(finding.diagnosis.line, "p0: the journal lost entries in the last minute");
    assert_eq!((finding.level, finding.alert.as_deref()), (Level::Warning, Some("SeamJournalGaps")));
}

#[test]
fn a_fault_without_a_known_symptom_is_shown_in_its_members_words() {
    let words = json!({"line": "d1 melts", "evidence": "90 C", "advice": "cool it", "parts": ["d1"], "topic": "errors", "wants_drain": true});
    let mut later = words.clone();
    later["symptom"] = json!({"kind": "melts", "celsius": 90});
    for diagnosis in [words, later] {
        let mesh = fleet(json!({"diagnoses": [diagnosis, diagnosis]}), &Evidence::default());
        assert_eq!((&*mesh.headline, mesh.findings.len()), ("d1 melts (90 C): drain it; then cool it", 1));
    }
}

#[test]
fn the_start_of_a_members_fault_is_shown_on_the_overviews_clock() {
    let ahead = NOW_MS + 3_600_000;
    let fault = Fault { since_ms: Some(ahead - 60_000), ..timed(Site::To(node("d1")), false) };
    let mesh = fleet(json!({"now_ms": ahead, "diagnoses": [worded(fault, ahead)]}), &Evidence::default());
    assert_eq!(mesh.findings[0].diagnosis.line, "KV transfers to d1 are slow since 18:09");
}

#[test]
fn a_fault_with_a_later_releases_variants_is_shown_in_its_members_words() {
    let symptom = json!({"kind": "troubled", "trouble": "melts", "ranks": []});
    let later = json!({"line": "d1 melts", "symptom": symptom, "site": {"switch": "s1"}, "source": "thermometer"});
    let fault = Fault::from(serde_json::from_value::<seam_types::diagnosis::Diagnosis>(later).unwrap());
    assert_eq!((fault.line(), fault.site, fault.source), ("d1 melts".to_owned(), Site::default(), None));
}
