//! Tests that agents write journals and decision records, and that the journals replay.

use std::path::{Path, PathBuf};

use seam_config::Config;
use seam_daemon::Agent;
use seam_journal::{Entry, Part, Said};
use seam_types::api::TransferResult;

use crate::support::in_process::{Host, HostOptions, World, decode_section, request, until};
use crate::support::journals::{Start, read_segments, replay};
use crate::support::process::{Setup, Site};
use rustix::process::Signal;
use serde_json::Value;

const MIB: u64 = 1 << 20;

/// The config sections that enable one host's journal and decision records.
fn journal_config(world: &World, name: &str) -> String {
    let at = |what: &str| world.path().join(format!("{name}-{what}")).display().to_string();
    format!(
        "[journal]\ndir = \"{}\"\nsegment_size = \"64KiB\"\nfsync = \"20ms\"\n[records]\ndir = \"{}\"\n",
        at("journal"),
        at("records")
    )
}

fn folder(world: &World, name: &str, what: &str) -> PathBuf {
    world.path().join(format!("{name}-{what}"))
}

/// The lines of every file in a directory of decision records, in order.
fn lines(dir: &Path) -> Vec<Value> {
    let mut files: Vec<_> = dir.read_dir().unwrap().map(|entry| entry.unwrap().path()).collect();
    files.sort();
    let texts = files.iter().map(|path| std::fs::read_to_string(path).unwrap());
    texts.flat_map(|text| text.lines().map(|line| serde_json::from_str(line).unwrap()).collect::<Vec<_>>()).collect()
}

async fn decisions(host: &Host) -> Vec<Value> {
    let mut newest_first: Vec<Value> = host.client.get("/v1/decisions?limit=1000").await.unwrap();
    newest_first.reverse();
    newest_first
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn both_ends_journals_replay_and_match_the_decision_records() {
    let mut world = World::new().await;
    let (keep_d0, keep_p0) = (journal_config(&world, "d0"), journal_config(&world, "p0"));
    let d0 = world.decode("d0", HostOptions { sessions: 64, more: &keep_d0, ..HostOptions::default() }).await;
    let p0 = world.prefill("p0", HostOptions { more: &keep_p0, ..HostOptions::default() }).await;
    p0.settled(1).await;
    run_transfers(&p0, &d0).await;
    until("both write their second segment", async || {
        run_transfers(&p0, &d0).await;
        let second = |name: &&str| seam_journal::list(&folder(&world, name, "journal")).unwrap().len() > 1;
        ["d0", "p0"].iter().all(second)
    })
    .await;
    run_transfers(&p0, &d0).await;
    let p0_decided = decisions(&p0).await;
    assert!(p0_decided.len() >= 20);
    let mut incarnations = Vec::new();
    for host in [&p0, &d0] {
        let status: seam_types::api::Status = host.client.get("/v1/status").await.unwrap();
        incarnations.push((host.agent.node().clone(), status.config_hash, status.generation));
    }
    for host in [p0, d0] {
        host.agent.shutdown().await;
    }

    assert!(lines(&folder(&world, "p0", "records")) == p0_decided);
    for (node, config_hash, generation) in incarnations {
        let name = node.as_str();
        let segments = read_segments(&folder(&world, name, "journal"));
        for (number, (header, _)) in segments.iter().enumerate() {
            assert_eq!((&header.node, header.generation, header.segment), (&node, generation, number as u64));
            assert_eq!(header.build, seam_journal::BUILD);
            assert_eq!(header.config_hash, config_hash);
        }
        assert!(segments.len() > 1, "{name}: {} segments", segments.len());
        let entries: Vec<&Entry> = segments.iter().flat_map(|(_, entries)| entries).collect();
        assert!(matches!(entries.last(), Some(Entry::Closed(_))), "{:?}", entries.last());
        assert_eq!(entries.iter().filter(|entry| matches!(entry, Entry::Closed(_) | Entry::Gap(_))).count(), 1);

        let mut from_start = replay(entries.iter().copied(), Start::FirstSnapshot);
        let from_last = replay(entries.iter().copied(), Start::EverySnapshot);
        // A host with no outgoing paths has no health core, and one that grants no leases has no ledger.
        let own = if name == "p0" { Part::Health } else { Part::Ledger };
        let parts: Vec<Part> = from_start.turns.keys().copied().collect();
        assert_eq!(parts, if name == "p0" { [own, Part::Policy, Part::Mesh] } else { [Part::Policy, own, Part::Mesh] });
        assert!(from_start.turns.values().all(|turns| *turns > 10), "{name}: {:?}", from_start.turns);
        assert_eq!(from_start.turns, from_last.turns);
        let decided: Vec<Value> = from_start.outputs.drain(..).filter_map(decision).collect();
        assert!(decided == if name == "p0" { p0_decided.clone() } else { Vec::new() });
    }
}

async fn run_transfers(p0: &Host, d0: &Host) {
    for number in 0..10 {
        let record = p0.route(&request(["batch", "interactive"][number % 2], MIB / 8)).await.unwrap();
        let Some(lease) = record.lease else { continue };
        let report = p0.transfer(&lease.id, &[(0, MIB / 8)]).await.unwrap();
        assert_eq!(report.result, TransferResult::Delivered);
        d0.release(&lease.id).await;
    }
}

/// A decision as the API returns it, with rounded numbers.
fn decision(said: Said) -> Option<Value> {
    match said {
        Said::Decided(record) => Some(serde_json::to_value(&*record).unwrap()),
        _ => None,
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_second_agent_on_one_directory_fails_to_start_and_names_the_owner() {
    let mut world = World::new().await;
    let keep = journal_config(&world, "d0");
    let terms = HostOptions { more: &keep, ..HostOptions::default() };
    let d0 = world.decode("d0", terms).await;
    let start = async |name: &str, keep: &str| {
        let terms = HostOptions { more: keep, ..HostOptions::default() };
        let (text, _) = world.config(name, "decode", &decode_section(name, terms), terms);
        Agent::start(Config::from_toml(&text, name).unwrap()).await
    };
    let refused = |result: Result<Agent, seam_daemon::StartError>| result.map(drop).unwrap_err().to_string();
    let own = std::process::id();
    let held = |key: &str, dir: &Path| {
        format!("{key}: {} is in use by d0, process {own}; allowed a directory that no other agent uses", dir.display())
    };
    assert_eq!(
        refused(start("d1", &keep).await),
        held("journal.dir", &folder(&world, "d0", "journal")),
        "another node, the same journal"
    );
    assert_eq!(refused(start("d0", "").await), held("node.data_dir", &world.path().join("d0")));
    // An arena is exclusive to one agent, like its directories.
    let (text, arena) =
        world.config("d2", "decode", &decode_section("d2", HostOptions::default()), HostOptions::default());
    let same = text.replace(&arena.display().to_string(), &d0.arena.display().to_string());
    let refused_arena = refused(Agent::start(Config::from_toml(&same, "d2").unwrap()).await);
    let found = format!("arena.path: {} is in use by d0, process {own}", d0.arena.display());
    assert!(refused_arena.starts_with(&found), "{refused_arena}");
    let findings = seam_tools::doctor::examine(Some(&Config::from_toml(&same, "d2").unwrap()));
    let arena = findings.iter().find(|finding| finding.what == "arena").unwrap();
    assert!(arena.verdict == seam_tools::doctor::Verdict::Fail && arena.found.contains("in use by d0"), "{arena:?}");
    d0.agent.shutdown().await;

    // Both directories are free again, and the next incarnation writes beside the first.
    let again = start("d0", &keep).await.unwrap();
    again.shutdown().await;
    let segments = read_segments(&folder(&world, "d0", "journal"));
    let generations: std::collections::BTreeSet<_> = segments.iter().map(|(header, _)| header.generation).collect();
    assert_eq!(generations.len(), 2);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_killed_agents_journal_replays_and_a_restart_adds_a_segment() {
    let site = Site::new();
    let dir = site.path().join("journal");
    let more = format!("[journal]\ndir = \"{}\"\nfsync = \"10ms\"\n", dir.display());
    let mut d0 = site.start("d0", Setup { more: &more, ..Setup::DECODE }).await;
    until("the first segment has steps of every core", async || {
        let segments = crate::support::journals::read_segments_so_far(&dir);
        let entries = segments.iter().flat_map(|(_, entries)| entries);
        replay(entries, Start::FirstSnapshot).turns.len() >= 3
    })
    .await;
    d0.kill();
    // Truncate the last entry, as a power failure would.
    let first = seam_journal::list(&dir).unwrap().remove(0).path;
    let length = first.metadata().unwrap().len();
    std::fs::File::options().write(true).open(&first).unwrap().set_len(length - 1).unwrap();
    d0.restart().await;
    assert!(d0.log().contains("newest journal segment ends in a partial entry"), "{}", d0.log());
    d0.signal(Signal::TERM);
    assert_eq!(d0.wait_for_exit().await.code(), Some(0));
    let segments = read_segments(&dir);
    assert_eq!(segments.len(), 2);
    for (number, (_, entries)) in segments.iter().enumerate() {
        replay(entries, Start::FirstSnapshot);
        assert_eq!(matches!(entries.last(), Some(Entry::Closed(_))), number == 1);
    }
}
