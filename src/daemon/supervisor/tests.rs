//! Tests a core's panic in a child process (this test binary), with an agent's real supervisor, owner and journal. A
//! correct core does not panic, so the test corrupts a ledger's counter to make it overflow, which panics in debug
//! builds.
#![cfg(dev_profile)]

use std::convert::Infallible;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};

use seam_config::JournalConfig;
use seam_cores::ledger::{self, EngineWord, Input, Ledger, LongestLease, Output};
use seam_lab::replay::journal::{History, Lost, Noted};
use seam_types::core::Now;
use seam_types::model::{NodeName, PAGE_BYTES};

use super::*;
use crate::actors::journal::{Settings, prepare_with};
use crate::actors::owner::{Effects, Owner};
use crate::clock::Clock;
use crate::metrics::Metrics;

/// The variable that gives the child its journal directory.
const JOURNAL: &str = "SEAM_TEST_PANICKED_JOURNAL";
/// Successful steps before the one that panics.
const SOUND: u64 = 3;

fn name(text: &str) -> NodeName {
    NodeName::new(text).unwrap()
}

/// Does nothing.
struct Nothing;

impl Effects for Nothing {
    type Core = Ledger;
    type Response = Infallible;

    fn tick() -> Input {
        Input::Tick
    }

    fn perform(&mut self, _: &Ledger, _: Now, _: Output) -> Option<(u64, Infallible)> {
        None
    }
}

/// A ledger whose revision overflows after `SOUND` steps.
fn overflowing_ledger() -> Ledger {
    let settings = ledger::Settings {
        max_sessions: 2,
        soft_fraction: 0.75,
        kv_bytes: 8 * PAGE_BYTES,
        arena_bytes: Some(8 * PAGE_BYTES),
        model: None,
        max_leases: 100,
        max_ttl_ms: 600_000,
        fence_max_ms: 5_000,
        writes_are_gated: true,
        load_interval_ms: 100,
    };
    let mut state = serde_json::to_value(Ledger::new(name("d0"), 7, settings)).unwrap();
    // Each step increments the revision.
    state["revision"] = (u64::MAX - SOUND).into();
    serde_json::from_value(state).unwrap()
}

/// The child's body, which runs until the supervisor exits the process.
async fn run_child(dir: PathBuf) {
    let journal = JournalConfig {
        dir,
        segment_size: 64 << 20,
        max_age: Duration::from_secs(3600),
        fsync: Duration::from_secs(60),
        retain: 1 << 30,
    };
    let settings =
        Settings { node: name("d0"), journal: Some(journal), records: None, config_hash: Box::new(|| "c0ffee".into()) };
    let clock = Clock::start();
    let journal = prepare_with(settings, Arc::new(Metrics::new("mesh", 8)), clock, None).unwrap().unwrap();
    let journal = journal.begin(7).unwrap();
    let (supervisor, _) = start().await.unwrap();
    let owner =
        Owner::spawn(supervisor.get_cell(), clock, (overflowing_ledger(), journal.tape()), Nothing, 8).await.unwrap();
    // In recovery, the ledger reports no free capacity until the engine reports.
    owner.send(Input::Recover(LongestLease { ttl_ms: 600_000, fence_max_ms: 5_000 }));
    (1..SOUND).for_each(|_| owner.send(Input::Tick));
    owner.send(Input::Engine { key: 1, word: EngineWord::default() });
    // Bounded, so that the parent does not hang if the exit never happens.
    tokio::time::sleep(Duration::from_secs(60)).await;
}

#[test]
#[ignore = "run as a child process by the next test"]
fn the_process_that_a_panicked_core_ends() {
    let Some(dir) = std::env::var_os(JOURNAL) else { return };
    let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(2).enable_all().build().unwrap();
    runtime.block_on(run_child(Path::new(&dir).to_owned()));
}

#[test]
fn core_panic_exits_with_70_and_is_the_last_journal_entry() {
    let dir = tempfile::tempdir().unwrap();
    let child = "supervisor::tests::the_process_that_a_panicked_core_ends";
    let output = Command::new(std::env::current_exe().unwrap())
        .args(["--exact", child, "--ignored", "--nocapture"])
        .env(JOURNAL, dir.path())
        .output()
        .unwrap();
    assert_eq!(output.status.code(), Some(CORE_FAILED), "{}", String::from_utf8_lossy(&output.stderr));

    let report = History::open(&[dir.path()]).unwrap().verify(|_| ());
    assert!(report.is_identical(), "{report:#?}");
    let life = &report.lives[0];
    let tally = &life.overview.tally;
    assert_eq!((tally.panics, tally.closed, tally.torn_end), (1, false, false));
    let [note] = &life.overview.notes[..] else { panic!("{:?}", life.overview.notes) };
    assert_eq!(note.noted, Noted::Panicked);
    assert!(note.text.starts_with("the ledger core panicked at this input: Engine"), "{}", note.text);
    let ledger = &life.cores[2];
    assert!(ledger.verified >= SOUND && ledger.turns == ledger.verified, "{ledger:?}");
    assert!(!ledger.not_verifiable.contains_key(&Lost::Panicked), "the panicked step must not be replayed");
}

/// Does no I/O.
struct Idle;

impl Actor for Idle {
    type Msg = ();
    type State = ();
    type Arguments = ();

    async fn pre_start(&self, _: ActorRef<()>, (): ()) -> Result<(), ActorProcessingErr> {
        Ok(())
    }
}

#[tokio::test]
async fn failed_actor_start_is_retried_with_backoff() {
    let (supervisor, _) = start().await.unwrap();
    let (attempted, mut attempts) = tokio::sync::mpsc::unbounded_channel();
    let count = Arc::new(AtomicU32::new(0));
    let starter: Starter = Arc::new(move |supervisor| {
        let attempted = attempted.clone();
        let attempt = count.fetch_add(1, Ordering::Relaxed);
        Box::pin(async move {
            let started = match attempt {
                0 | 1 => Err(SpawnErr::StartupFailed("refused".into())),
                _ => Actor::spawn_linked(None, Idle, (), supervisor).await.map(|(actor, _)| actor.get_cell()),
            };
            let _ = attempted.send(started.is_ok());
            started
        })
    });
    supervisor.send_message(Message::Supervise("idle", starter)).unwrap();
    for expected in [false, false, true] {
        assert_eq!(attempts.recv().await, Some(expected));
    }
    supervisor.stop(None);
    let pauses: Vec<_> = (1..=START_ATTEMPTS).map(retry_pause).collect();
    assert_eq!(pauses[..2], [Some(RESTART_PAUSE), Some(2 * RESTART_PAUSE)]);
    assert_eq!(pauses.iter().filter(|pause| pause.is_none()).count(), 1);
}

#[tokio::test(start_paused = true)]
async fn a_task_is_restarted_after_each_panic_and_not_after_it_has_ended() {
    let starts = AtomicU32::new(0);
    restarting("test", || {
        let start = starts.fetch_add(1, Ordering::Relaxed);
        async move { assert!(start >= 2, "a failure of the task") }
    })
    .await;
    assert_eq!(starts.into_inner(), 3);
}
