//! The finding about a lasting fault has no gaps, and changes only when the fault does.

use std::cell::RefCell;

use rand::{RngExt, SeedableRng};
use rand_chacha::ChaCha8Rng;

use super::cluster::{Cluster, HEALTHY};
use super::*;

thread_local! {
    /// The source of the stalls, and the share of the transfers to d0 that they hit.
    static STALLS: RefCell<(ChaCha8Rng, f64)> = RefCell::new((ChaCha8Rng::seed_from_u64(0), 0.0));
}

/// Stalls of one to three retransmission timeouts on the way to d0, and rare brief ones everywhere.
fn lossy_host(_: &str, to: &str, _: u64) -> Option<u64> {
    STALLS.with_borrow_mut(|(random, share)| {
        if to == "d0" && random.random_bool(*share) {
            Some(USUAL_MS + 200 * random.random_range(1..=3))
        } else {
            Some(USUAL_MS + if random.random_bool(0.01) { 50 } else { 0 })
        }
    })
}

/// Returns a cluster in which d0 has lost packets for this long, and each change of its findings.
fn after_losses(share: f64, seed: u64, seconds: u64) -> (Cluster, Vec<String>) {
    STALLS.set((ChaCha8Rng::seed_from_u64(seed), share));
    let mut cluster = Cluster::warm(&["p0", "p1", "d0", "d1"], 1);
    cluster.run(20, HEALTHY);
    let findings = cluster.run(seconds, lossy_host);
    (cluster, findings)
}

#[test]
fn the_finding_about_a_stalling_host_stays_put() {
    for (share, seed) in [(0.15, 4), (0.15, 8), (0.3, 0), (0.3, 11), (0.6, 0), (0.6, 1), (0.6, 7), (0.6, 11)] {
        let (_, findings) = after_losses(share, seed, 150);
        let settled = Vec::from_iter(findings.iter().skip_while(|it| *it != "KV transfers to d0 are stalling"));
        assert_eq!(settled.len(), 1, "{share} {seed}: {findings:?}");
        assert_eq!(findings.iter().filter(|it| it.is_empty()).count(), 1, "{share} {seed}: {findings:?}");
    }
}

#[test]
fn the_finding_narrows_to_a_pair_once_the_hosts_other_partner_is_spared() {
    let (mut cluster, _) = after_losses(0.6, 2, 30);
    let findings =
        cluster.run(150, |from, to, _| Some(if (from, to) == ("p0", "d0") { 5 * USUAL_MS } else { USUAL_MS }));
    assert_eq!(findings.last().unwrap(), "KV transfers from p0 to d0 are slow", "{findings:?}");
}

#[test]
fn a_pair_that_begins_to_fail_is_not_hidden_by_its_stalling_host() {
    let (mut cluster, _) = after_losses(0.6, 2, 30);
    let findings =
        cluster.run(30, |from, to, count| if (from, to) == ("p0", "d0") { None } else { lossy_host(from, to, count) });
    assert!(findings.last().unwrap().contains("from p0 to d0 are failing"), "{findings:?}");
}
