//! The journal of a live mesh, and what `seam::host` makes of it.

use std::collections::BTreeSet;
use std::time::Duration;

use rustix::process::Signal;
use seam::api::{Done, PathLine};
use seam::journal::Entry;
use seam::model::{Extent, PathState};
use serde_json::json;

use crate::process::{Process, Setup, Site, request, until};
use crate::tapes::{life, life_so_far};
use crate::wiring::{Sender, follow};

const MIB: u64 = 1 << 20;

/// All that an agent without an engine can tell its cores, while its name leads to the same address.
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
async fn what_the_cores_of_six_hosts_were_told_is_what_the_wiring_makes_of_their_words() {
    let site = Site::new();
    let names = ["d0", "d1", "d2", "p0", "p1", "p2"];
    let journal = |name: &str| site.path().join(format!("{name}-journal"));
    let mut hosts: Vec<Process> = Vec::new();
    for name in names {
        let more = format!("[journal]\ndir = \"{}\"\nfsync = \"20ms\"\n", journal(name).display());
        let kind = if name.starts_with('d') { Setup::DECODE } else { Setup::PREFILL };
        hosts.push(site.start(name, Setup { first: name == "d0", more: &more, ..kind }).await);
    }
    let [d0, d1, d2, p0, p1, p2] = &mut hosts[..] else { unreachable!() };
    for host in [&*p0, &*p1, &*p2] {
        host.settled(3).await;
    }

    // A caller hangs up while the only host that it would take stands still.
    let impatient = json!({"workload": "batch", "kv_bytes": 1, "exclude": ["d0", "d2"]});
    until("a lease was granted for nobody", async || {
        d1.stop().await;
        let asking = p2.client.post::<serde_json::Value>("/v1/route", &impatient);
        let _ = tokio::time::timeout(Duration::from_millis(30), asking).await;
        p2.status().await;
        d1.signal(Signal::CONT);
        p2.settled(3).await;
        let (header, entries) = lives(life_so_far(&journal("p2"))).remove(0);
        follow(&header.node, header.generation, &entries).inputs.contains("policy Unheard")
    })
    .await;

    // One path is gray, and others hear of it.
    let gray = json!({"rail": "r0", "mode": "jitter", "base_ms": 20, "peers": ["d1"]});
    let _: Done = p0.client.put("/v1/faults", &gray).await.unwrap();
    until("p0 finds its path to d1 gray", async || {
        let paths: Vec<PathLine> = p0.client.get("/v1/paths").await.unwrap();
        paths.iter().any(|line| line.path.destination.as_str() == "d1" && line.health.state != PathState::Healthy)
    })
    .await;

    for host in [&*p0, &*p1, &*p2] {
        work(host).await;
        fail(host).await;
    }
    // A host that is late itself holds no failure against a path, and then has none to try again.
    until("a host that stays holds a failed transfer against a path", async || {
        for host in [&*p0, &*p2] {
            let paths: Vec<PathLine> = host.client.get("/v1/paths").await.unwrap();
            if paths.iter().any(|line| line.health.failed_bytes > 0) {
                return true;
            }
        }
        fail(p0).await;
        fail(p2).await;
        false
    })
    .await;
    speak_of(d1, p1).await;

    // One host dies while it has granted leases, and comes back.
    let held = p2.leased(&request("batch", MIB / 8)).await;
    let _delivered = p2.transfer(&held, MIB / 8).await;
    while !d2.leases().await.iter().any(|_| true) {
        let lease = p2.leased(&request("batch", MIB / 8)).await;
        let _delivered = p2.transfer(&lease, MIB / 8).await;
    }
    d2.kill();
    until("the others have lost it", async || p0.alive("d2").await.is_none() && d0.alive("d2").await.is_none()).await;
    d2.restart().await;
    until("they know its next life", async || p0.alive("d2").await.is_some() && d0.alive("d2").await.is_some()).await;
    p1.kill();
    until("d0 has lost a holder", async || d0.alive("p1").await.is_none()).await;

    let inputs = || -> BTreeSet<String> {
        let mut all = BTreeSet::new();
        for name in names {
            for (header, entries) in lives(life_so_far(&journal(name))) {
                all.extend(follow(&header.node, header.generation, &entries).inputs);
            }
        }
        all
    };
    // A path on which a transfer failed is tried again after ten seconds, and exchanges fail when chance has it.
    until("all but the end of a life is on the tapes", async || {
        let seen = inputs();
        let missing: Vec<_> = INPUTS.iter().filter(|input| !seen.contains(**input)).collect();
        println!("not on the tapes: {missing:?}");
        missing.iter().all(|input| **input == "mesh Leave")
    })
    .await;
    for host in [&*p0, &*p2, &*d0, &*d1, &*d2] {
        host.signal(Signal::TERM);
    }
    for host in &mut hosts {
        if host.name != "p1" {
            assert_eq!(host.ended().await.code(), Some(0), "{}", host.name);
        }
    }

    let (mut senders, mut seen) = (BTreeSet::new(), BTreeSet::new());
    for name in names {
        for (header, entries) in lives(life(&journal(name))) {
            let found = follow(&header.node, header.generation, &entries);
            println!("{name} {}: {:?}", header.generation, found.told);
            senders.extend(found.told.into_keys());
            seen.extend(found.inputs);
        }
    }
    let all = [Sender::Directory, Sender::Reports, Sender::Headroom, Sender::Calls, Sender::Attempts, Sender::Probes];
    assert_eq!(senders, BTreeSet::from(all));
    assert_eq!(seen, INPUTS.iter().map(ToString::to_string).collect());
}

/// The segments of each life as one.
fn lives(segments: Vec<(seam::journal::Header, Vec<Entry>)>) -> Vec<(seam::journal::Header, Vec<Entry>)> {
    let mut lives: Vec<(seam::journal::Header, Vec<Entry>)> = Vec::new();
    for (header, entries) in segments {
        match lives.last_mut().filter(|(last, _)| last.generation == header.generation) {
            Some((_, all)) => all.extend(entries),
            None => lives.push((header, entries)),
        }
    }
    lives
}

/// A caller does all that callers do.
async fn work(host: &Process) {
    for _ in 0..5 {
        let lease = host.leased(&request("batch", MIB / 8)).await;
        let _: Done = host.client.post(&format!("/v1/leases/{lease}/renew"), &json!({"ttl_ms": 20_000})).await.unwrap();
        assert!(host.transfer(&lease, MIB / 8).await.is_ok());
        let _: Done = host.client.delete(&format!("/v1/leases/{lease}")).await.unwrap();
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

/// Nothing gets through for a while: attempts fail.
async fn fail(host: &Process) {
    let _: Done = host.client.put("/v1/faults", &json!({"rail": "r0", "mode": "drops", "base_ms": 1})).await.unwrap();
    until("an attempt has failed", async || {
        let lease = host.leased(&request("batch", MIB / 8)).await;
        let report = host.transfer(&lease, MIB / 8).await.unwrap();
        let _: Done = host.client.delete(&format!("/v1/leases/{lease}")).await.unwrap();
        report.attempts.len() > 1
    })
    .await;
    let _: Done = host.client.put("/v1/faults", &json!({"rail": "r0"})).await.unwrap();
}

/// An engine and operators say what they have to say.
async fn speak_of(decode: &Process, prefill: &Process) {
    let _: serde_json::Value = decode.client.put("/v1/capacity", &json!({"active_sessions": 0})).await.unwrap();
    let _: Done = decode.client.post("/v1/drain", &json!({})).await.unwrap();
    let _: Done = decode.client.delete("/v1/drain").await.unwrap();
    let none: Result<Done, _> = decode.client.delete(&format!("/v1/leases/{}.1.1", decode.name)).await;
    assert!(none.is_ok_and(|done| !done.changed));
    let word = json!({"target": decode.name, "state": "quarantined", "ttl": "1m", "reason": "a test"});
    let _: serde_json::Value = prefill.client.put("/v1/overrides", &word).await.unwrap();
    let _: Done = prefill.client.delete(&format!("/v1/overrides?target={}", decode.name)).await.unwrap();
    for (host, from, to) in [(decode, "max_sessions = 4", "max_sessions = 5"), (prefill, "50ms", "60ms")] {
        let before = host.status().await.config_hash;
        host.rewrite(from, to);
        host.signal(Signal::HUP);
        until("its configuration has changed", async || host.status().await.config_hash != before).await;
    }
}
