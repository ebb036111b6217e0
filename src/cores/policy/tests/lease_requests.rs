//! Tests of the mesh profile: concurrent lease requests, backoff, trial transfers, modes and overrides.

use seam_types::model::{Blame, Mode, ObservedPath, OnNoAdmissible, PathsRecord, Workload};

use super::*;
use crate::policy::overrides::{Override, OverrideTarget};
use crate::policy::select::Skipped;

fn mesh() -> Settings {
    Settings { profile: Profile::Mesh, thresholds: Thresholds::of(Profile::Mesh), ..settings() }
}

/// A mesh of these hosts, every path proven and healthy.
pub(super) fn harness(hosts: &[&str]) -> Harness {
    let mut harness = Harness::with(mesh(), hosts);
    hosts.iter().for_each(|host| harness.healthy(host));
    harness
}

impl Harness {
    pub(super) fn healthy(&mut self, host: &str) {
        self.report(host, PathState::Healthy, 0.0, 0.1);
    }

    pub(super) fn answer_ask(&mut self, node: &NodeName, ask: &LeaseAsk, inbound_bytes: u64) -> Vec<Output> {
        let lease = Lease {
            id: LeaseId { node: node.clone(), generation: 1, number: ask.ask },
            kv_bytes: ask.kv_bytes,
            extents: Vec::new(),
            ttl_ms: ask.ttl_ms,
        };
        let quote = Quote { inbound_bytes, ..quote(2, 1) };
        self.step(Input::LeaseAnswer { ask: ask.ask, reply: LeaseReply::Granted { lease, quote } })
    }

    pub(super) fn refuse_ask(&mut self, ask: &LeaseAsk, refusal: LeaseRefusal) -> Vec<Output> {
        let quote = (refusal != LeaseRefusal::Unreachable).then(|| quote(9, 8));
        self.step(Input::LeaseAnswer { ask: ask.ask, reply: LeaseReply::Refused { refusal, quote } })
    }
}

pub(super) fn asks(out: &[Output]) -> Vec<(NodeName, LeaseAsk)> {
    let ask = |output: &Output| match output {
        Output::Ask { node, ask, .. } => Some((node.clone(), ask.clone())),
        _ => None,
    };
    out.iter().filter_map(ask).collect()
}

fn lease_of(node: &NodeName, ask: &LeaseAsk) -> LeaseId {
    LeaseId { node: node.clone(), generation: 1, number: ask.ask }
}

#[test]
fn two_hosts_are_asked_at_once_and_the_better_quote_is_kept() {
    let mut harness = harness(&["d0", "d1", "d2"]);
    let asked = asks(&harness.route(1, "a", request("interactive")));
    let [(first, first_ask), (second, second_ask)] = &asked[..] else { panic!("{asked:?}") };
    assert_ne!(first, second);
    let out = harness.answer_ask(first, first_ask, 4_000_000_000);
    assert_eq!(out, [], "the other may be better");
    let out = harness.answer_ask(second, second_ask, 100);
    assert!(gives_back(&out, &lease_of(first, first_ask)), "{out:?}");
    let record = answer(&out, 1).unwrap();
    assert_eq!(record.lease.as_ref().unwrap().id, lease_of(second, second_ask));
    assert_eq!(chosen(&record), Some(second.as_str()));
    let of = |node: &NodeName| record.candidates.iter().find(|c| c.target.node.as_ref() == Some(node)).unwrap();
    assert_eq!((of(first).chosen, of(first).skipped_reason), (false, Some(Skipped::SlowerQuote)));
    assert_eq!((of(second).chosen, of(second).skipped_reason), (true, None));
    // 4 GB take 320 ms at 100 Gb/s, and the p99 latency adds 3 ms.
    assert_eq!(of(first).predicted_ms, Some(323.0));
    assert!(of(second).predicted_ms < of(first).predicted_ms);
    assert_eq!(harness.policy.leases().count(), 1);
}

#[test]
fn equal_quotes_keep_the_better_ranked_host_whoever_answers_first() {
    for order in [[0, 1], [1, 0]] {
        let mut harness = harness(&["d0", "d1"]);
        let asked = asks(&harness.route(1, "a", request("interactive")));
        let mut out = Vec::new();
        for at in order {
            out = harness.answer_ask(&asked[at].0, &asked[at].1, 100);
        }
        assert_eq!(chosen(&answer(&out, 1).unwrap()), Some(asked[0].0.as_str()));
        assert!(gives_back(&out, &lease_of(&asked[1].0, &asked[1].1)));
    }
}

#[test]
fn second_offer_times_out_quickly_and_its_late_grant_is_abandoned() {
    let mut harness = harness(&["d0", "d1"]);
    let asked = asks(&harness.route(1, "a", request("interactive")));
    harness.advance_ms(30);
    assert_eq!(harness.answer_ask(&asked[1].0, &asked[1].1, 100), []);
    assert_eq!(harness.policy.deadline(), Some(harness.now.mono.plus_ms(20)));
    harness.advance_ms(20);
    let out = harness.step(Input::Tick);
    assert_eq!(chosen(&answer(&out, 1).unwrap()), Some(asked[1].0.as_str()));
    let late = harness.answer_ask(&asked[0].0, &asked[0].1, 100);
    assert!(gives_up(&late, &lease_of(&asked[0].0, &asked[0].1)), "{late:?}");
    // Being slower than another offer causes no backoff: both are asked again.
    assert_eq!(asks(&harness.route(2, "b", request("interactive"))).len(), 2);
}

#[test]
fn a_refusal_waits_for_the_other_answer_before_it_decides_again() {
    let mut harness = harness(&["d0", "d1", "d2"]);
    let asked = asks(&harness.route(1, "a", request("interactive")));
    assert_eq!(harness.refuse_ask(&asked[0].1, LeaseRefusal::Sessions), []);
    let again = asks(&harness.refuse_ask(&asked[1].1, LeaseRefusal::Sessions));
    let [(third, ask)] = &again[..] else { panic!("{again:?}") };
    assert!(asked.iter().all(|(node, _)| node != third));
    let record = answer(&harness.answer_ask(third, ask, 0), 1).unwrap();
    let refused = record.candidates.iter().filter(|c| c.code == Reason::RejectedLeaseRefused).count();
    assert_eq!((chosen(&record), refused), (Some(third.as_str()), 2));
}

#[test]
fn second_host_is_asked_only_if_it_ranks_equally() {
    let mut harness = harness(&["d0", "d1"]);
    harness.report("d1", PathState::DegradedUsable, 0.3, 0.1);
    let asked = asks(&harness.route(1, "a", request("interactive")));
    assert_eq!(asked.len(), 1, "a degraded path's quote is no match for a healthy one");
    assert_eq!(asked[0].0, name("d0"));
    let mut reference = Harness::new();
    assert_eq!(asks(&reference.route(1, "a", request("interactive"))).len(), 1);
}

#[test]
fn cancel_releases_the_waiting_offer_and_abandons_the_other() {
    let mut harness = harness(&["d0", "d1"]);
    let asked = asks(&harness.route(1, "a", request("interactive")));
    harness.answer_ask(&asked[0].0, &asked[0].1, 100);
    let out = harness.step(Input::Cancel { key: 9, request_id: RequestId::new("a").unwrap() });
    assert!(gives_back(&out, &lease_of(&asked[0].0, &asked[0].1)));
    assert!(matches!(answer(&out, 1), Err(RouteProblem::Cancelled(_))));
    let late = harness.answer_ask(&asked[1].0, &asked[1].1, 100);
    assert!(gives_up(&late, &lease_of(&asked[1].0, &asked[1].1)));
}

#[test]
fn an_offer_whose_host_dies_is_void_and_the_other_host_still_counts() {
    let mut harness = harness(&["d0", "d1"]);
    let asked = asks(&harness.route(1, "a", request("interactive")));
    harness.answer_ask(&asked[0].0, &asked[0].1, 100);
    let out = harness.step(Input::PeerGone { node: asked[0].0.clone(), generation: 1 });
    assert!(!out.iter().any(|output| matches!(output, Output::Answer { .. })), "{out:?}");
    let out = harness.answer_ask(&asked[1].0, &asked[1].1, 100);
    assert_eq!(chosen(&answer(&out, 1).unwrap()), Some(asked[1].0.as_str()));
}

#[test]
fn unresponsive_host_gets_exponential_backoff() {
    let mut harness = harness(&["d0"]);
    for hold_ms in [1_000, 2_000, 4_000] {
        harness.healthy("d0");
        assert_eq!(asks(&harness.route(1, &format!("asked-{hold_ms}"), request("batch"))).len(), 1);
        harness.advance_ms(250);
        let record = answer(&harness.step(Input::Tick), 1).unwrap();
        assert_eq!(record.outcome, Outcome::NoAdmissiblePool);
        harness.advance_ms(hold_ms - 1);
        harness.healthy("d0");
        let out = harness.route(1, &format!("held-{hold_ms}"), request("batch"));
        assert_eq!(answer(&out, 1).unwrap().candidates[0].code, Reason::RejectedLeaseRefused);
        harness.advance_ms(1);
    }
    harness.healthy("d0");
    let asked = asks(&harness.route(1, "answered", request("batch")));
    harness.answer_ask(&asked[0].0, &asked[0].1, 0);
    let asked = harness.route(1, "again", request("batch"));
    assert_eq!(asks(&asked).len(), 1, "a response ends the backoff");
}

#[test]
fn behind_a_gateway_concurrent_timeouts_count_once_for_backoff() {
    let mut harness = harness(&["d0"]);
    harness.step(Input::Configure(Box::new(Settings { mover: Mover::Engine, ..harness.policy.settings().clone() })));
    for key in 0..4 {
        assert_eq!(asks(&harness.route(key, &format!("burst-{key}"), request("batch"))).len(), 1);
    }
    harness.advance_ms(250);
    harness.step(Input::Tick);
    harness.advance_ms(1_000);
    harness.healthy("d0");
    assert_eq!(asks(&harness.route(9, "later", request("batch"))).len(), 1);
}

#[test]
fn failed_path_allows_one_trial_at_a_time_with_a_short_deadline() {
    let mut harness = harness(&["d0"]);
    let health = PathHealth {
        state: PathState::Restored,
        sample_count: 10,
        p99_latency_ms: 3.0,
        failed_bytes: 100,
        ..PathHealth::UNKNOWN
    };
    harness.step(Input::Report(PathReport { path: path("d0"), version: 2, age_ms: 0, health }));
    let (_, lease) = harness.leased("trial");
    let out = harness.route(2, "second", request("batch"));
    let refused = &answer(&out, 2).unwrap().candidates[0];
    assert_eq!((refused.code, refused.observed, refused.limit), (Reason::RejectedCapacity, Some(1.0), Some(1.0)));
    let out = harness.step(Input::TransferStart { key: 3, lease: lease.clone(), bytes: 100 });
    assert_eq!(plan(&out).unwrap().deadline_ms, 250, "not half of the budget of 4 s");
    harness.step(Input::TransferEnded { lease, delivered: true });
    assert_eq!(asks(&harness.route(4, "third", request("batch"))).len(), 1);
}

#[test]
fn a_transfer_that_starts_late_renews_its_lease() {
    let mut harness = harness(&["d0"]);
    let renews = |out: &[Output]| {
        out.iter().find_map(|output| match output {
            Output::Renew { lease, ttl_ms } => Some((lease.clone(), *ttl_ms)),
            _ => None,
        })
    };
    let (_, early) = harness.leased("early");
    let out = harness.step(Input::TransferStart { key: 2, lease: early, bytes: 100 });
    assert_eq!((plan(&out).unwrap().deadline_ms, renews(&out)), (2_000, None));
    let (_, late) = harness.leased("late");
    harness.advance_ms(7_001);
    harness.healthy("d0");
    let out = harness.step(Input::TransferStart { key: 3, lease: late.clone(), bytes: 100 });
    assert_eq!((plan(&out).unwrap().deadline_ms, renews(&out)), (2_000, Some((late, 3_000))));
}

#[test]
fn an_observed_class_is_decided_and_recorded_but_never_leased() {
    let with = |mode, on_no_admissible| {
        let change = |class: Workload| Arc::new(Workload { mode, on_no_admissible, ..class });
        Settings { workloads: builtin_workloads().into_iter().map(change).collect(), ..mesh() }
    };
    let mut observed = Harness::with(with(Mode::Observe, OnNoAdmissible::Refuse), &["d0"]);
    observed.healthy("d0");
    let out = observed.route(1, "a", request("batch"));
    let record = answer(&out, 1).unwrap();
    assert!(asks(&out).is_empty());
    assert_eq!((record.outcome, record.mode, &record.lease), (Outcome::Admitted, Mode::Observe, &None));
    assert_eq!(chosen(&record), Some("d0"));

    let mut advised = Harness::with(with(Mode::Advise, OnNoAdmissible::Refuse), &["d0"]);
    advised.report("d0", PathState::QuarantineCandidate, 0.9, 0.1);
    let asked = advised.route(1, "a", request("release"));
    let record = answer(&advised.grant(&asked), 1).unwrap();
    assert_eq!(record.outcome, Outcome::AdmittedLeastBad, "advise mode refuses nothing");
    assert!(record.lease.is_some());
}

#[test]
fn override_replaces_the_measured_state_until_it_expires() {
    let mut harness = harness(&["d0", "d1"]);
    let say =
        |target: &str, state| Override { target: target.parse().unwrap(), state, reason: "maintenance".to_owned() };
    let decided = |harness: &mut Harness, class: &str| {
        ["d0", "d1"].iter().for_each(|host| harness.healthy(host));
        let out = harness.route(1, "x", RouteRequest { dry_run: true, ..request(class) });
        answer(&out, 1).unwrap()
    };
    let out = harness.step(Input::Override { key: 5, said: say("d0", PathState::Quarantined), ttl_ms: 1_000 });
    assert_eq!(out, [Output::Done { key: 5, changed: true }]);
    let record = decided(&mut harness, "batch");
    assert_eq!(chosen(&record), Some("d1"));
    assert_eq!(record.candidates[0].code, Reason::RejectedOverride);
    assert_eq!(record.candidates[0].path_state, PathState::Quarantined);
    assert_eq!(harness.policy.deadline(), Some(harness.now.mono.plus_ms(1_000)));
    harness.advance_ms(1_000);
    assert_eq!(harness.step(Input::Tick), [Output::OverrideEnded(OverrideTarget::Node(name("d0")))]);
    assert!(decided(&mut harness, "batch").candidates.iter().all(|candidate| candidate.admissible));

    harness.report("d1", PathState::Quarantined, 0.9, 0.1);
    let path = path("d1").to_string();
    harness.step(Input::Override { key: 6, said: say(&path, PathState::Healthy), ttl_ms: 1_000 });
    assert!(decided(&mut harness, "batch").candidates[1].admissible);
    let withdrawn = harness.step(Input::Withdraw { key: 7, target: path.parse().unwrap() });
    assert_eq!(withdrawn, [Output::Done { key: 7, changed: true }]);
}

#[test]
fn blame_uses_other_observers_reports() {
    let mut harness = harness(&["d0", "d1", "d2"]);
    for (source, generation) in [("p1", 1), ("p2", 1)] {
        let record = node_record(source, Role::Prefill);
        harness.step(Input::Peer { generation, record: Arc::new(record) });
    }
    let blame = |harness: &mut Harness, host: &str| {
        let out = harness.route(1, "x", RouteRequest { dry_run: true, ..request("batch") });
        let record = answer(&out, 1).unwrap();
        record.candidates.iter().find(|c| c.target.node.as_ref() == Some(&name(host))).unwrap().blame
    };
    assert_eq!(blame(&mut harness, "d0"), None, "nothing is degraded");
    harness.report("d0", PathState::DegradedUsable, 0.3, 0.1);
    assert_eq!(blame(&mut harness, "d0"), Some(Blame::Between), "only this path is degraded");
    let complain = |harness: &mut Harness, source: &str| {
        let health = PathHealth { state: PathState::DegradedRestricted, gfs: 0.5, ..PathHealth::UNKNOWN };
        let path = PathId { source: name(source), ..path("d0") };
        let record = PathsRecord { chunk: 0, paths: vec![ObservedPath { path, health }] };
        harness.step(Input::Paths { observer: name(source), record });
    };
    complain(&mut harness, "p1");
    complain(&mut harness, "p2");
    assert_eq!(blame(&mut harness, "d0"), Some(Blame::Destination));
    for host in ["d1", "d2"] {
        harness.report(host, PathState::DegradedUsable, 0.3, 0.1);
    }
    assert_eq!(blame(&mut harness, "d1"), Some(Blame::Source), "most paths of this source");
}

#[test]
fn a_hosts_token_time_is_compared_with_its_pools_median() {
    let mut harness = harness(&["d0", "d1", "d2"]);
    for (host, token_time_ms) in [("d0", 20.0), ("d1", 22.0), ("d2", 90.0)] {
        let record = LoadRecord { token_time_ms: Some(token_time_ms), ..load_record(5, 0) };
        harness.step(Input::Load { node: name(host), generation: 1, record });
    }
    let out = harness.route(1, "x", RouteRequest { dry_run: true, ..request("release") });
    let record = answer(&out, 1).unwrap();
    let ratios: Vec<f64> = record.candidates.iter().map(|c| c.capacity.token_time_ratio.unwrap()).collect();
    assert_eq!(ratios, [20.0 / 22.0, 1.0, 90.0 / 22.0]);
    assert_eq!(record.candidates[2].skipped_reason, Some(Skipped::SlowerTokens));
}

#[test]
fn mismatched_grant_is_rejected_and_ttl_is_capped() {
    let granted = |asked: &(NodeName, LeaseAsk), change: &dyn Fn(&mut Lease)| {
        let (node, ask) = asked;
        let id = lease_of(node, ask);
        let mut lease = Lease { id, kv_bytes: ask.kv_bytes, extents: Vec::new(), ttl_ms: ask.ttl_ms };
        change(&mut lease);
        Input::LeaseAnswer { ask: ask.ask, reply: LeaseReply::Granted { lease, quote: quote(2, 1) } }
    };
    let mut harness = harness(&["d0"]);
    let asked = asks(&harness.route(1, "of-another-host", request("batch"))).remove(0);
    let out = harness.step(granted(&asked, &|lease| lease.id.node = name("d9")));
    let record = answer(&out, 1).unwrap();
    assert_eq!((record.outcome, record.candidates[0].code), (Outcome::NoAdmissiblePool, Reason::RejectedLeaseRefused));
    assert!(record.candidates[0].detail.as_ref().unwrap().contains("not asked for"));
    assert!(!out.iter().any(|output| matches!(output, Output::GiveUp(_) | Output::GiveBack(_))), "{out:?}");

    let asked = asks(&harness.route(2, "too-small", request("batch"))).remove(0);
    let out = harness.step(granted(&asked, &|lease| lease.kv_bytes -= 1));
    assert!(gives_up(&out, &lease_of(&asked.0, &asked.1)));
    assert_eq!(answer(&out, 2).unwrap().outcome, Outcome::NoAdmissiblePool);

    let asked = asks(&harness.route(3, "for-ever", request("batch"))).remove(0);
    let out = harness.step(granted(&asked, &|lease| lease.ttl_ms = u64::MAX));
    assert_eq!(answer(&out, 3).unwrap().lease.as_ref().unwrap().ttl_ms, 10_000);
    assert_eq!(harness.policy.deadline(), Some(harness.now.mono.plus_ms(10_000)));
}

#[test]
fn path_on_trial_counts_as_in_use_while_its_offer_is_pending() {
    let mut harness = harness(&["d0", "d1"]);
    for host in ["d0", "d1"] {
        let health = PathHealth { failed_bytes: 100, sample_count: 10, p99_latency_ms: 3.0, ..PathHealth::UNKNOWN };
        harness.step(Input::Report(PathReport { path: path(host), version: 2, age_ms: 0, health }));
    }
    let first = asks(&harness.route(1, "a", request("batch")));
    assert_eq!(first.len(), 2);
    let tried = |harness: &mut Harness| {
        let out = harness.route(2, "x", RouteRequest { dry_run: true, ..request("batch") });
        answer(&out, 2).unwrap().candidates.iter().filter(|c| c.code == Reason::RejectedCapacity).count()
    };
    assert_eq!(tried(&mut harness), 2, "both are asked");
    harness.answer_ask(&first[0].0, &first[0].1, 100);
    assert_eq!(tried(&mut harness), 2, "one offers, one is asked");
    harness.answer_ask(&first[1].0, &first[1].1, 100);
    assert_eq!(tried(&mut harness), 1, "one is held");
}

#[test]
fn concurrent_lease_requests_respect_lease_rounds() {
    let mut harness = Harness::with(Settings { lease_rounds: 3, ..mesh() }, &["d0", "d1", "d2", "d3"]);
    ["d0", "d1", "d2", "d3"].iter().for_each(|host| harness.healthy(host));
    let asked = asks(&harness.route(1, "a", request("batch")));
    harness.refuse_ask(&asked[0].1, LeaseRefusal::Sessions);
    let last = asks(&harness.refuse_ask(&asked[1].1, LeaseRefusal::Sessions));
    assert_eq!((asked.len(), last.len()), (2, 1));
}

#[test]
fn a_pools_median_follows_the_hosts_that_are_left() {
    let mut harness = harness(&["d0", "d1", "d2"]);
    let say = |harness: &mut Harness, host: &str, token_time_ms: f64| {
        let record = LoadRecord { token_time_ms: Some(token_time_ms), ..load_record(7, 0) };
        harness.step(Input::Load { node: name(host), generation: 1, record });
    };
    [("d0", 20.0), ("d1", 30.0), ("d2", 40.0)].iter().for_each(|(host, ms)| say(&mut harness, host, *ms));
    let ratio = |harness: &mut Harness| {
        let out = harness.route(1, "x", RouteRequest { dry_run: true, ..request("batch") });
        answer(&out, 1).unwrap().candidates[0].capacity.token_time_ratio
    };
    assert_eq!(ratio(&mut harness), Some(20.0 / 30.0));
    harness.step(Input::PeerGone { node: name("d2"), generation: 1 });
    assert_eq!(ratio(&mut harness), Some(1.0), "with two hosts, the faster is the baseline");
    harness.step(Input::PeerGone { node: name("d1"), generation: 1 });
    assert_eq!(ratio(&mut harness), None, "one host makes no median");
}

#[test]
fn less_loaded_engine_wins_between_healthy_paths() {
    for (engines, kept) in [
        ([(5, Some(20.0)), (2, Some(20.0))], 1),
        ([(3, Some(20.0)), (2, Some(35.0))], 0),
        ([(5, Some(20.0)), (1, None)], 1),
        ([(2, Some(20.0)), (5, None)], 0),
    ] {
        let mut harness = Harness::with(Settings { mover: seam_types::model::Mover::Engine, ..mesh() }, &["d0", "d1"]);
        ["d0", "d1"].iter().for_each(|host| harness.healthy(host));
        let asked = asks(&harness.route(1, "a", request("interactive")));
        let mut out = Vec::new();
        for ((node, ask), (sessions, token_time_ms)) in asked.iter().zip(engines) {
            let lease = Lease { id: lease_of(node, ask), kv_bytes: ask.kv_bytes, extents: Vec::new(), ttl_ms: 1_000 };
            let quote = Quote { token_time_ms, ..quote(2, sessions) };
            out = harness.step(Input::LeaseAnswer { ask: ask.ask, reply: LeaseReply::Granted { lease, quote } });
        }
        let record = answer(&out, 1).unwrap();
        assert_eq!(chosen(&record), Some(asked[kept].0.as_str()), "{engines:?}");
        let other = record.candidates.iter().find(|candidate| !candidate.chosen).unwrap();
        assert!(other.detail.as_ref().unwrap().contains("a token for each session"), "{other:?}");
    }
}
