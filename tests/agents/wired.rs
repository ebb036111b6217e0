//! Checks the journals of a live mesh against the wiring in `seam_cores::host`.
//!
//! An agent that is short of CPU discards its own measurements, so nothing here waits for a path to be measured:
//! requests take any path, and the one verdict on a path comes from a reported sample.

use std::collections::BTreeSet;
use std::time::Duration;

use rustix::process::Signal;
use seam_journal::Entry;
use seam_types::api::{Done, PathLine, RouteRequest, SampleVerdict, TransferResult};
use seam_types::model::{Extent, LeaseId, PathState};
use serde_json::json;

use crate::support::journals::{read_segments, read_segments_so_far};
use crate::support::process::{Pace, Process, Setup, Site, request, until};
use crate::support::wiring::{Sender, check_wiring};

const MIB: u64 = 1 << 20;

/// Batch work is routed whatever is known of the paths, and a failed path gets its canary soon.
const POLICY: &str = r#"
    [policy.thresholds]
    stale_after_ms = 10800000
    fresh_ms = 10800000
    quarantine_hold_ms = 500
    [[policy.workloads]]
    name = "batch"
    criticality = 0.2
    latency_sla = "1m"
    jitter_tolerance = 1.0
    on_no_admissible = "least_bad"
"#;

/// Every input that an agent without an engine can give its cores while its address does not change.
const INPUTS: &[&str] = &[
    "health Configure",
    "health PathUp",
    "health PathGone",
    "health Sample",
    "health Tick",
    "policy Peer",
    "policy PeerGone",
    "policy Load",
    "policy Paths",
    "policy Report",
    "policy Route",
    "policy LeaseAnswer",
    "policy TransferStart",
    "policy TransferFailed",
    "policy TransferEnded",
    "policy Release",
    "policy Renewed",
    "policy Cancel",
    "policy Override",
    "policy Withdraw",
    "policy Configure",
    "policy Tick",
    "policy TransferWaited",
    "policy Host",
    "policy Unheard",
    "ledger Call",
    "ledger Open",
    "ledger Delivered",
    "ledger Quiet",
    "ledger EngineRelease",
    "ledger Engine",
    "ledger Drain",
    "ledger Configure",
    "ledger Recover",
    "ledger HolderDown",
    "ledger Tick",
    "mesh SeedSeen",
    "mesh Packet",
    "mesh SyncAsked",
    "mesh SyncReplied",
    "mesh SyncPushed",
    "mesh SyncFailed",
    "mesh PublishNode",
    "mesh PublishLoad",
    "mesh PublishPaths",
    "mesh Signed",
    "mesh Leave",
    "mesh Tick",
    "mesh PublishHost",
];

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_recorded_core_inputs_of_six_hosts_match_the_wiring() {
    let site = Site::new();
    let names = ["d0", "d1", "d2", "p0", "p1", "p2"];
    let journal = |name: &str| site.path().join(format!("{name}-journal"));
    let mut hosts: Vec<Process> = Vec::new();
    for name in names {
        let more = format!("[journal]\ndir = \"{}\"\nfsync = \"20ms\"\n{POLICY}", journal(name).display());
        let kind = if name.starts_with('d') { Setup::DECODE } else { Setup::PREFILL };
        let pace = if name == "p0" { Pace::UNPROBED } else { Pace::SPARSE };
        hosts.push(site.start(name, Setup { first: name == "d0", more: &more, pace, ..kind }).await);
    }
    let [d0, d1, d2, p0, p1, p2] = &mut hosts[..] else { unreachable!() };
    let inputs_of = |names: &[&str]| -> BTreeSet<String> {
        let incarnations = names.iter().flat_map(|name| by_incarnation(read_segments_so_far(&journal(name))));
        incarnations
            .flat_map(|(header, entries)| check_wiring(&header.node, header.generation, &entries).inputs)
            .collect()
    };

    // A caller disconnects while the only decode host that its request allows is stopped.
    let only_d1 = RouteRequest { exclude: vec!["d0".parse().unwrap(), "d2".parse().unwrap()], ..request("batch", 1) };
    until("a lease is granted to a caller that has left", async || {
        release(p2, &p2.leased(&only_d1).await).await;
        d1.stop().await;
        let _ = tokio::time::timeout(Duration::from_millis(30), p2.route(&only_d1)).await;
        p2.status().await;
        d1.signal(Signal::CONT);
        inputs_of(&["p2"]).contains("policy Unheard")
    })
    .await;

    // A path is quarantined, the others learn of it, and its canary comes due.
    let timeout = json!([{"destination": "d1", "duration_ms": 1.0, "bytes": MIB, "outcome": "timeout"}]);
    until("p0 quarantines its path to d1", async || {
        let _: Vec<SampleVerdict> = p0.client.post("/v1/samples", &timeout).await.unwrap();
        let paths: Vec<PathLine> = p0.client.get("/v1/paths").await.unwrap();
        paths.iter().any(|line| line.path.destination.as_str() == "d1" && line.health.state == PathState::Quarantined)
    })
    .await;

    work(p1).await;
    work(p2).await;
    // Use p2 rather than p1, which is killed and may lose the end of its journal.
    call_engine_and_operator_apis(d1, p2).await;

    // One host dies while it has granted leases, and comes back.
    let only_d2 = RouteRequest { exclude: vec!["d0".parse().unwrap(), "d1".parse().unwrap()], ..request("batch", MIB) };
    p2.transfer(&p2.leased(&only_d2).await, MIB).await.unwrap();
    fail(p2).await;
    // A mesh sync fails only if its peer is the dead host. Peers are drawn at random, so this may take several rounds.
    for _ in 0..10 {
        d2.kill();
        until("d2 is down", async || p0.alive("d2").await.is_none() && d0.alive("d2").await.is_none()).await;
        d2.restart().await;
        until("d2 is back", async || p0.alive("d2").await.is_some() && d0.alive("d2").await.is_some()).await;
        if inputs_of(&["d0", "d1", "p0", "p2"]).contains("mesh SyncFailed") {
            break;
        }
    }
    p1.kill();
    until("d0 sees that p1, a lease holder, is gone", async || d0.alive("p1").await.is_none()).await;

    until("every input but the shutdown is in the journals", async || {
        let seen = inputs_of(&names);
        let missing: Vec<_> = INPUTS.iter().filter(|input| !seen.contains(**input)).collect();
        println!("not in the journals: {missing:?}");
        missing.iter().all(|input| **input == "mesh Leave")
    })
    .await;
    for host in [&*p0, &*p2, &*d0, &*d1, &*d2] {
        host.signal(Signal::TERM);
    }
    for host in &mut hosts {
        if host.name != "p1" {
            assert_eq!(host.wait_for_exit().await.code(), Some(0), "{}", host.name);
        }
    }

    let (mut senders, mut seen) = (BTreeSet::new(), BTreeSet::new());
    for name in names {
        for (header, entries) in by_incarnation(read_segments(&journal(name))) {
            let found = check_wiring(&header.node, header.generation, &entries);
            println!("{name} {}: {:?}", header.generation, found.told);
            senders.extend(found.told.into_keys());
            seen.extend(found.inputs);
        }
    }
    let all = [Sender::Directory, Sender::Reports, Sender::Headroom, Sender::Calls, Sender::Attempts, Sender::Probes];
    assert_eq!(senders, BTreeSet::from(all));
    assert_eq!(seen, INPUTS.iter().map(ToString::to_string).collect());
}

/// Merges the segments of each incarnation.
fn by_incarnation(segments: Vec<(seam_journal::Header, Vec<Entry>)>) -> Vec<(seam_journal::Header, Vec<Entry>)> {
    let mut merged: Vec<(seam_journal::Header, Vec<Entry>)> = Vec::new();
    for (header, entries) in segments {
        match merged.last_mut().filter(|(last, _)| last.generation == header.generation) {
            Some((_, all)) => all.extend(entries),
            None => merged.push((header, entries)),
        }
    }
    merged
}

/// Exercises every call that a client makes.
async fn work(host: &Process) {
    for _ in 0..5 {
        let lease = host.leased(&request("batch", MIB / 8)).await;
        let _: Done = host.client.post(&format!("/v1/leases/{lease}/renew"), &json!({"ttl_ms": 20_000})).await.unwrap();
        assert!(host.transfer(&lease, MIB / 8).await.is_ok());
        release(host, &lease).await;
    }
    // A transfer whose source is slow.
    let lease = host.leased(&request("batch", MIB / 8)).await;
    let half = MIB / 16;
    for (index, is_final) in [(0, false), (1, true)] {
        let blocks = vec![Extent { offset: index * half, bytes: half }];
        let chunk = json!({"index": index, "final": is_final});
        let body = json!({"lease": lease, "blocks": blocks, "chunk": chunk});
        let _: serde_json::Value = host.client.post("/v1/transfers", &body).await.unwrap();
        tokio::time::sleep(Duration::from_millis(700)).await;
    }
    let record = host.route(&request("batch", MIB / 8)).await.unwrap();
    let id = record.request_id.unwrap();
    let _: Done = host.client.delete(&format!("/v1/requests/{id}")).await.unwrap();
}

async fn release(host: &Process, lease: &LeaseId) {
    let _: Done = host.client.delete(&format!("/v1/leases/{lease}")).await.unwrap();
}

/// Every attempt of one transfer is refused.
async fn fail(host: &Process) {
    let lease = host.leased(&request("batch", MIB / 8)).await;
    let _: Done = host.client.put("/v1/faults", &json!({"rail": "r0", "mode": "refuse"})).await.unwrap();
    assert_ne!(host.transfer(&lease, MIB / 8).await.unwrap().result, TransferResult::Delivered);
    let _: Done = host.client.put("/v1/faults", &json!({"rail": "r0"})).await.unwrap();
}

/// Exercises the calls that an engine and an operator make.
async fn call_engine_and_operator_apis(decode: &Process, prefill: &Process) {
    let _: serde_json::Value = decode.client.put("/v1/capacity", &json!({"active_sessions": 0})).await.unwrap();
    let _: Done = decode.client.post("/v1/drain", &json!({})).await.unwrap();
    let _: Done = decode.client.delete("/v1/drain").await.unwrap();
    let none: Result<Done, _> = decode.client.delete(&format!("/v1/leases/{}.1.1", decode.name)).await;
    assert!(none.is_ok_and(|done| !done.changed));
    let body = json!({"target": decode.name, "state": "quarantined", "ttl": "1m", "reason": "a test"});
    let _: serde_json::Value = prefill.client.put("/v1/overrides", &body).await.unwrap();
    let _: Done = prefill.client.delete(&format!("/v1/overrides?target={}", decode.name)).await.unwrap();
    for (host, from, to) in [(decode, "max_sessions = 4", "max_sessions = 5"), (prefill, "250ms", "260ms")] {
        let before = host.status().await;
        host.rewrite(from, to);
        host.signal(Signal::HUP);
        until("the reload is complete", async || host.status().await.config_reloads > before.config_reloads).await;
        assert_ne!(host.status().await.config_hash, before.config_hash);
    }
}
