//! Failed fetches that the decode engine hides by computing the prompt itself.

use seam_types::diagnosis::Topic;

use super::cluster::{Cluster, HEALTHY, Network};
use super::*;

const FOUR: [&str; 4] = ["p0", "p1", "d0", "d1"];

fn fails_if(has_failed: bool) -> Option<u64> {
    if has_failed { None } else { Some(USUAL_MS) }
}

/// A fleet whose ranks have eight workers. Polls see some of a transfer's reads before the others.
fn sharded(good_workers: u64, poll_ms: u64) -> Cluster {
    let mut cluster = Cluster { workers: 8, good_workers, has_torn_polls: true, poll_ms, ..Cluster::new(&FOUR, 1) };
    assert_eq!(cluster.run(20, HEALTHY), [""]);
    cluster
}

fn notices(cluster: &Cluster) -> Vec<String> {
    let all = cluster.lab.gateway.fleet().diagnoses();
    all.into_iter().filter(|it| it.fault.topic == Topic::Paths).map(|it| it.line).collect()
}

#[test]
fn a_failing_nic_or_pair_is_named_exactly_however_many_workers_fail() {
    let faults: [(Network, &str); 3] = [
        (|from, _, _| fails_if(from == "p0"), "from p0"),
        (|_, to, _| fails_if(to == "d0"), "to d0"),
        (|from, to, _| fails_if((from, to) == ("p0", "d0")), "from p0 to d0"),
    ];
    for (network, scope) in faults {
        for (good_workers, poll_ms) in [(0, 500), (7, 500), (0, 2_000), (0, 4_000)] {
            let case = format!("{scope}, {good_workers} good workers, polls every {poll_ms} ms");
            let expected = format!("KV transfers {scope} are failing");
            let mut cluster = sharded(good_workers, poll_ms);
            // The first poll comes at once, and shows nothing.
            let findings = cluster.run((5 * poll_ms / 1_000 + 1).max(10), network);
            assert_eq!(findings.last(), Some(&expected), "{case}");
            assert_eq!(cluster.run(40, network), [expected], "{case}");
            assert_eq!(cluster.run(60, HEALTHY).last().unwrap(), "", "{case}");
        }
    }
}

#[test]
fn the_failures_of_other_clients_blame_no_path_and_are_reported() {
    for every_ms in [250, 1_000, 5_000] {
        let mut cluster = Cluster { outside_failures: Some(("d0", every_ms)), ..Cluster::warm(&["p0", "d0"], 1) };
        cluster.lab.gateway.send(peer_input(serde_json::json!({"hash_version": 1})));
        assert_eq!(cluster.run(120, HEALTHY), [""], "a failure every {every_ms} ms");
        assert!(!cluster.lab.tests.is_empty() || !notices(&cluster).is_empty());
        if every_ms < 500 {
            assert_eq!(notices(&cluster), ["d0 fails to fetch KV caches from an unknown sender"]);
        }
        cluster.outside_failures = None;
        cluster.run(45, HEALTHY);
        assert_eq!((notices(&cluster), cluster.lab.is_all_clear()), (vec![], true));
    }
}

#[test]
fn a_failing_worker_is_named_if_the_prompt_then_takes_long_to_compute() {
    let mut cluster = Cluster { recompute_ms: 900, ..sharded(7, 2_000) };
    let findings = cluster.run(15, |_, to, _| fails_if(to == "d0"));
    assert_eq!(findings.last().unwrap(), "KV transfers to d0 are failing");
}

#[test]
fn the_notice_of_a_gateway_without_requests_ends_with_the_failures() {
    let mut cluster = Cluster::new(&["p0", "d0"], 1);
    for failed in [0, 1] {
        cluster.totals.insert("d0".to_owned(), Fetches { failed, ..Fetches::default() });
        cluster.lab.gateway.after(500);
        cluster.poll();
    }
    assert_eq!(notices(&cluster).len(), 1);
    for _ in 0..70 {
        cluster.lab.gateway.after(500).send(Input::Tick);
        cluster.poll();
    }
    assert_eq!(notices(&cluster), [""; 0]);
}
