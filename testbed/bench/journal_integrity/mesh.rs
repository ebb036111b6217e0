//! Runs a mesh through faults and membership changes, then checks its journals.

use std::path::Path;
use std::time::Duration;

use rustix::process::Signal;
use seam_types::api::Done;
use seam_types::model::Reason;
use serde_json::{Value, json};
use tokio::time::sleep;

use crate::journals::{folder, seamctl_replay, start_host, verify_from_each_segment};
use crate::load::Load;
use crate::support::process::{Setup, Site};

pub(crate) const REQUESTS: u64 = 2_000;
/// Callers per prefill host.
const CALLERS: usize = 2;
/// Rules under which jitter hardly matters, and no path is fast enough for batch. The second rule changes choices even
/// if the hosts were too short of CPU to notice the injected jitter.
const CHANGED: &str = r#"
[policy.thresholds]
jitter_restricted_ms = 800.0

[[policy.workloads]]
name = "batch"
criticality = 0.1
latency_sla = "1us"
jitter_tolerance = 1.0
"#;

pub(crate) async fn run(requests: u64) {
    let site = Site::new();
    let load = Load::default();
    let mut d0 = start_host(&site, &load, "d0", Setup::DECODE).await;
    let later = Setup { first: false, ..Setup::DECODE };
    let mut d1 = start_host(&site, &load, "d1", later).await;
    let mut p0 = start_host(&site, &load, "p0", Setup::PREFILL).await;
    let mut p1 = start_host(&site, &load, "p1", Setup::PREFILL).await;
    for prefill in [&p0, &p1] {
        prefill.settled(2).await;
    }
    let calls = (0..CALLERS * 2).map(|number| load.call(["p0", "p1"][number % 2], |sent| sent < requests));
    let faults = async {
        let gray = json!({"rail": "r0", "mode": "jitter", "base_ms": 7.0, "peers": ["d0"], "seed": 1});
        wait_until_sent(&load, requests / 5).await;
        let _: Done = p0.client.put("/v1/faults", &gray).await.unwrap();
        wait_until_sent(&load, requests / 2).await;
        d1.kill();
        wait_until_sent(&load, requests * 6 / 10).await;
        let d2 = start_host(&site, &load, "d2", later).await;
        wait_until_sent(&load, requests * 8 / 10).await;
        let _: Done = p0.client.put("/v1/faults", &json!({"rail": "r0"})).await.unwrap();
        d2
    };
    let (_, mut d2) = tokio::join!(futures_util::future::join_all(calls), faults);
    println!(
        "{} requests sent, {} answered, {} with a lease, {} delivered",
        load.sent.get(),
        load.answered.get(),
        load.leased.get(),
        load.delivered.get()
    );
    assert_eq!(load.answered.get(), requests, "some requests got no response, although no prefill host was killed");
    // The bound is low because a busy machine makes paths look gray.
    assert!(load.delivered.get() * 4 > requests, "at most a quarter of the requests were delivered");
    for host in [&mut p0, &mut p1, &mut d0, &mut d2] {
        host.signal(Signal::TERM);
        assert_eq!(host.wait_for_exit().await.code(), Some(0), "{}", host.log());
    }
    for host in [&p0, &p1, &d0, &d1, &d2] {
        verify(&site, &host.name, host.name != "d1");
    }
    replay_with_changed_rules(&folder(&site, "p0"), &p0.config);
}

async fn wait_until_sent(load: &Load, requests: u64) {
    while load.sent.get() < requests {
        sleep(Duration::from_millis(5)).await;
    }
}

/// Every core's outputs must replay identically.
fn verify(site: &Site, name: &str, closed: bool) {
    let dir = folder(site, name);
    let (status, found) = seamctl_replay(&[dir.to_str().unwrap(), "--verify"]);
    let incarnation = &found["lives"][0];
    println!(
        "{name}: {} segments, {} steps verified, {} not verifiable, {} differ, {} gaps; {}",
        incarnation["segments"],
        found["verified"],
        found["not_verifiable"],
        found["differences"],
        incarnation["gaps"],
        if incarnation["closed"] == true { "shut down cleanly" } else { "killed" },
    );
    assert_eq!(status, Some(0), "{found:#}");
    assert_eq!((&found["identical"], &found["not_verifiable"]), (&true.into(), &0.into()), "{found:#}");
    assert!(found["verified"].as_u64().unwrap() > 100);
    assert_eq!(incarnation["closed"], closed);
    let starts = verify_from_each_segment(&dir);
    println!("{name}: also verified starting from each of {starts} later segments");
}

/// Replays under other rules. Each choice that differs must be listed with the rule that explains it.
fn replay_with_changed_rules(dir: &Path, config: &Path) {
    let changed = config.with_extension("changed.toml");
    std::fs::write(&changed, format!("{}\n{CHANGED}", std::fs::read_to_string(config).unwrap())).unwrap();
    let (status, found) = seamctl_replay(&[dir.to_str().unwrap(), "--config", changed.to_str().unwrap()]);
    assert_eq!(status, Some(0), "{found:#}");
    let changes: &Vec<Value> = found["changes"].as_array().unwrap();
    println!("under other rules, {} of {} requests get another choice", changes.len(), found["requests"]);
    assert!(!changes.is_empty(), "{found:#}");
    for change in changes {
        let codes = ["now", "then"].map(|when| change[when]["code"].as_str());
        let known = |code: &&str| Reason::ALL.iter().any(|reason| reason.as_str() == *code);
        assert!(
            codes.iter().flatten().count() > 0 && codes.iter().flatten().all(known),
            "no known reason code in {change:#}"
        );
    }
    println!("the first difference: {:#}", changes[0]);
}
