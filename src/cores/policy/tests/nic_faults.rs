//! Paths that cross a NIC whose host reports a fault.

use seam_types::model::{Blame, Evidence, ObservedPath, PathHealth, PathsRecord};

use super::lease_requests::{asks, harness};
use super::*;
use crate::nics::{Nic, paths};

/// Reports a fault of the NIC of `host`, which leaves this share of its bandwidth.
fn report_fault(harness: &mut Harness, host: &str, bandwidth_ratio: Option<f64>) {
    let hosts = [node_record("p0", Role::Prefill), node_record("d0", Role::Decode), node_record("d1", Role::Decode)];
    let own = hosts.iter().find(|record| record.node == name(host)).unwrap();
    let nic = Nic { bandwidth_ratio, ..Nic::default() };
    let paths = paths::reports(own, hosts.iter(), &[(&rail().name, &nic)], &Thresholds::default());
    if host == "p0" {
        harness.step(Input::Faults { fault: PathFault::Nic, paths });
    } else {
        harness.step(Input::Paths { observer: name(host), record: PathsRecord { chunk: 0, paths } });
    }
}

fn states(policy: &Policy, now: Now) -> Vec<(PathState, Option<Blame>)> {
    let view = policy.view();
    view.paths(now).map(|path| (path.health.state, view.blame(&path.spec.id, path.health.state))).collect()
}

#[test]
fn a_fault_at_the_destination_outweighs_good_probes_until_it_is_withdrawn() {
    let healthy = (PathState::Healthy, None);
    for (ratio, state) in [
        (None, PathState::DegradedUsable),
        (Some(0.8), PathState::DegradedUsable),
        (Some(0.25), PathState::DegradedRestricted),
        (Some(0.0), PathState::QuarantineCandidate),
    ] {
        let mut harness = harness(&["d0", "d1"]);
        report_fault(&mut harness, "d0", ratio);
        harness.healthy("d0");
        let expected = [(state, Some(Blame::Destination)), healthy];
        assert_eq!(states(&harness.policy, harness.now), expected, "{ratio:?}");
        let restored = Policy::restore(decode_named("policy", &named(&harness.policy)).unwrap());
        assert_eq!(states(&restored, harness.now), expected, "after a snapshot");
        assert_eq!(asks(&harness.route(1, "a", request("interactive")))[0].0, name("d1"));
        harness.step(Input::Paths { observer: name("d0"), record: PathsRecord { chunk: 0, paths: Vec::new() } });
        assert_eq!(states(&harness.policy, harness.now), [healthy; 2]);
    }
}

#[test]
fn a_gateways_blame_counts_until_it_is_withdrawn_unless_a_nic_is_faulty() {
    let mut harness = harness(&["d0", "d1"]);
    let path = harness.policy.view().paths(harness.now).next().unwrap().spec.id;
    let health = PathHealth { state: PathState::DegradedUsable, sample_count: 1, ..PathHealth::UNKNOWN };
    let report = |harness: &mut Harness, fault: PathFault, is_gray: bool| {
        let paths = if is_gray { vec![ObservedPath { path: path.clone(), health }] } else { Vec::new() };
        harness.step(Input::Faults { fault, paths });
        states(&harness.policy, harness.now)[0].1
    };
    assert_eq!(report(&mut harness, PathFault::GrayPair, true), None, "one sender has no witnesses");
    for &blame in Blame::ALL {
        assert_eq!(report(&mut harness, PathFault::Blamed(blame), true), Some(blame));
        assert_eq!(report(&mut harness, PathFault::Blamed(blame), false), None);
    }
    harness.report("d0", PathState::Quarantined, 0.9, 0.1);
    assert_eq!(
        report(&mut harness, PathFault::Blamed(Blame::Between), true),
        None,
        "the probes have found something worse"
    );
    report_fault(&mut harness, "d0", None);
    assert_eq!(report(&mut harness, PathFault::Blamed(Blame::Between), true), Some(Blame::Destination));
}

fn named(policy: &Policy) -> Vec<u8> {
    let mut bytes = Vec::new();
    append_named("policy", policy, &mut bytes).unwrap();
    bytes
}

#[test]
fn a_fault_at_the_source_limits_all_its_paths_and_improves_none() {
    let mut harness = harness(&["d0", "d1"]);
    harness.report("d1", PathState::Quarantined, 0.9, 0.1);
    report_fault(&mut harness, "p0", Some(0.5));
    let expected = [PathState::DegradedUsable, PathState::Quarantined].map(|state| (state, Some(Blame::Source)));
    assert_eq!(states(&harness.policy, harness.now), expected);
}

#[test]
fn a_fault_neither_blames_the_whole_host_nor_proves_a_path() {
    let mut harness = Harness::new();
    report_fault(&mut harness, "p0", Some(0.1));
    assert_eq!(harness.policy.view().blamed_sources(), []);
    assert!(harness.policy.view().paths(harness.now).all(|path| path.evidence == Evidence::None));
}

#[test]
fn retransmissions_count_against_no_path_because_one_peer_can_cause_them() {
    let own = node_record("p0", Role::Prefill);
    let peer = node_record("d0", Role::Decode);
    let nic = Nic { may_be_remote: true, ..Nic::default() };
    assert_eq!(paths::reports(&own, [&peer].into_iter(), &[(&rail().name, &nic)], &Thresholds::default()), []);
}

#[test]
fn refiled_chunks_of_a_snapshot_count_as_faults() {
    let mut harness = harness(&["d0", "d1"]);
    let path = harness.policy.view().paths(harness.now).next().unwrap().spec.id;
    let health = PathHealth { state: PathState::DegradedUsable, sample_count: 1, ..PathHealth::UNKNOWN };
    let paths = vec![ObservedPath { path, health }];
    harness.step(Input::Faults { fault: PathFault::GrayPair, paths: paths.clone() });
    harness.step(Input::Paths { observer: name("p0"), record: PathsRecord { chunk: 5, paths } });
    let mut snapshot = harness.policy.snapshot();
    snapshot.refile_own_chunks(|_| Some(PathFault::Blamed(Blame::Between)));
    let restored = Policy::restore(decode_named("policy", &named(&snapshot)).unwrap());
    assert_eq!(states(&restored, harness.now)[0], (PathState::DegradedUsable, Some(Blame::Between)));
}
