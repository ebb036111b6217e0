//! Checked-in journals of earlier formats. Each must stay readable and replay under the current rules.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::io::{BufReader, Read};
use std::path::{Path, PathBuf};

use flate2::read::GzDecoder;
use seam_cores::health::HealthCore;
use seam_cores::ledger::{self, EngineWord, Ledger};
use seam_cores::mesh::{self, Aged, Envelope, MeshCore, RecordKind, SyncAsk, SyncPush, SyncReply, first};
use seam_cores::policy::{self, Policy};
use seam_journal::{Entry, Input, Part, Reader, Snapshot, Turn};
use seam_lab::replay::journal::{Noted, to_json};
use seam_types::api::RouteRequest;
use seam_types::codec::{self, Wire};
use seam_types::core::Core;
use seam_types::core::Now;
use seam_types::model::{HostEngine, HostRecord, LeaseId, LoadRecord, NodeRecord, PathsRecord};

use super::command::seamctl;
use super::recorder::verify;

/// Ten decisions of a simulated node, written by format 1.
const GOLDEN: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/data/journal-format-1.journal");
/// Synthetic values: every variant, every list empty and non-empty, every option set and unset.
const VARIANTS: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/data/journal-format-1-variants.journal");
/// The values of both files in format 2, plus those added up to that format. This file must not change.
pub(crate) const SECOND: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/data/journal-format-2.journal");
/// Files written by the first release.
const RELEASED: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/data/release-57d8bda");

fn entries(path: &Path) -> Vec<Entry> {
    Reader::open(BufReader::new(File::open(path).unwrap())).unwrap().map(Result::unwrap).collect()
}

/// The golden journal as this build would write it, with every step run again.
pub(crate) fn played_today() -> Vec<Entry> {
    let (mut health, mut policy, mut ledger, mut mesh) = (None, None, None, None);
    let mut rerun = |entry| match entry {
        Entry::Snapshot(snapshot) => {
            match snapshot.clone() {
                Snapshot::Health(snapshot) => health = Some(HealthCore::restore(*snapshot)),
                Snapshot::Policy(snapshot) => policy = Some(Policy::restore(*snapshot)),
                Snapshot::Ledger(snapshot) => ledger = Some(Ledger::restore(*snapshot)),
                Snapshot::Mesh(snapshot) => mesh = Some(MeshCore::restore(*snapshot)),
                Snapshot::MeshRunning => {}
            }
            Entry::Snapshot(snapshot)
        }
        Entry::Turn(turn) => {
            let now = turn.now;
            Entry::Turn(match turn.input {
                Input::Health(input) => Turn::take(health.as_mut().unwrap(), now, input),
                Input::Policy(input) => Turn::take(policy.as_mut().unwrap(), now, input),
                Input::Ledger(input) => Turn::take(ledger.as_mut().unwrap(), now, input),
                Input::Mesh(input) => Turn::take(mesh.as_mut().unwrap(), now, input),
            })
        }
        other => other,
    };
    entries(Path::new(GOLDEN)).into_iter().map(&mut rerun).collect()
}

#[test]
fn a_format_1_journal_replays_with_the_same_outputs() {
    let report = verify(&[GOLDEN]);
    let incarnation = &report.lives[0];
    assert!(!report.is_of_this_build() && incarnation.overview.tally.builds == ["0.1.0"]);
    assert_eq!((report.differences(), report.departures()), (0, 0), "{incarnation:#?}");
    assert!(report.is_identical() && incarnation.overview.tally.closed);
    for core in &incarnation.cores {
        assert_eq!((core.verified, core.unverifiable()), (core.turns, 0), "{}", core.part);
        assert!(core.verified > 0, "{}", core.part);
    }
    assert!(incarnation.overview.tally.decisions > 0 && incarnation.overview.tally.gaps == 1);
    assert!(incarnation.overview.tally.skipped.is_empty());
}

#[test]
fn every_value_that_format_one_can_hold_is_read() {
    let entries = entries(Path::new(VARIANTS));
    assert_eq!(entries.len(), 104);
    assert!(entries.iter().all(|entry| !matches!(entry, Entry::Unknown(_))));
}

/// The contents of `SECOND`: every entry of the other two files, and one input of each later kind.
fn second() -> Vec<Entry> {
    let mut entries = played_today();
    let closed = entries.pop().unwrap();
    entries.extend(self::entries(Path::new(VARIANTS)).into_iter().filter(|entry| !matches!(entry, Entry::Closed(_))));
    let lease: LeaseId = "d0.7.3".parse().unwrap();
    let host = HostRecord {
        build: "0.2.0+a1b2c3d4e5f6".to_owned(),
        recovering: true,
        engine_silent: false,
        engine: Some(HostEngine { kind: "vllm".to_owned(), url: "http://10.0.0.1:8000".to_owned() }),
        orders: Vec::new(),
    };
    let word = EngineWord { active_sessions: 3, ..EngineWord::default() };
    let added = [
        Input::Policy(policy::Input::Serve {
            key: 1,
            request_id: "r1".parse().unwrap(),
            request: RouteRequest::new("batch".parse().unwrap(), 9),
            traceparent: None,
            forecast: None,
        }),
        Input::Policy(policy::Input::Host { node: "d0".parse().unwrap(), generation: 7, record: host.clone() }),
        Input::Ledger(ledger::Input::Begun(vec![lease.clone()])),
        Input::Ledger(ledger::Input::Read { word, contained: vec![lease] }),
        Input::Mesh(mesh::Input::PublishHost(host)),
    ];
    let turn = |input| Entry::Turn(Turn { now: Now::default(), input, said: Vec::new(), digest: 0 });
    entries.extend(added.map(turn));
    entries.push(closed);
    entries
}

#[test]
fn a_journal_of_format_two_is_read_value_by_value() {
    let stored = entries(Path::new(SECOND));
    let expected = second();
    assert_eq!(stored.len(), expected.len());
    for (stored, expected) in stored.iter().zip(&expected) {
        // The outputs may have changed since the file was written.
        let (Entry::Turn(stored), Entry::Turn(expected)) = (stored, expected) else {
            assert_eq!(format!("{stored:?}"), format!("{expected:?}"));
            continue;
        };
        assert_eq!(format!("{:?} {:?}", stored.now, stored.input), format!("{:?} {:?}", expected.now, expected.input));
    }
}

/// The journals of the first release, unpacked.
fn released() -> (tempfile::TempDir, Vec<PathBuf>) {
    let dir = tempfile::tempdir().unwrap();
    let mut files = Vec::new();
    for entry in Path::new(RELEASED).read_dir().unwrap() {
        let path = entry.unwrap().path();
        if path.extension().is_some_and(|extension| extension == "gz") {
            let mut bytes = Vec::new();
            GzDecoder::new(File::open(&path).unwrap()).read_to_end(&mut bytes).unwrap();
            let file = dir.path().join(path.file_stem().unwrap());
            std::fs::write(&file, bytes).unwrap();
            files.push(file);
        }
    }
    (dir, files)
}

/// An input's variant, by the name that JSON gives it.
fn variant(input: &Input) -> String {
    let json = match input {
        Input::Health(input) => to_json(input),
        Input::Policy(input) => to_json(input),
        Input::Ledger(input) => to_json(input),
        Input::Mesh(input) => to_json(input),
    };
    match json.unwrap() {
        serde_json::Value::Object(fields) => fields.keys().next().unwrap().clone(),
        other => other.as_str().unwrap().to_owned(),
    }
}

#[test]
fn every_journal_of_the_first_release_opens_and_replays() {
    let (dir, files) = released();
    let mut variants: BTreeMap<Part, BTreeSet<String>> = BTreeMap::new();
    let mut kinds: BTreeMap<&str, u64> = BTreeMap::new();
    for file in &files {
        let mut reader = Reader::open(BufReader::new(File::open(file).unwrap())).unwrap();
        while let Ok(Some(entry)) = reader.next_entry() {
            let kind = match &entry {
                Entry::Snapshot(Snapshot::MeshRunning) => "mesh running",
                Entry::Snapshot(_) => "snapshot",
                Entry::Turn(turn) => {
                    variants.entry(turn.input.part()).or_default().insert(variant(&turn.input));
                    "turn"
                }
                Entry::Gap(_) => "gap",
                Entry::Panicked(..) => "panicked",
                Entry::Closed(_) => "closed",
                Entry::Heard(..) => "heard",
                Entry::Unknown(unknown) => panic!("{}: {unknown:?}", file.display()),
            };
            *kinds.entry(kind).or_default() += 1;
        }
        assert!(reader.skipped().is_empty());
    }
    let counts: Vec<usize> = Part::ALL.iter().map(|part| variants.get(part).map_or(0, |of| of.len())).collect();
    assert_eq!(counts, [5, 18, 11, 12], "inputs of the first release: {variants:#?}");
    assert!(["gap", "mesh running", "snapshot", "closed"].iter().all(|kind| kinds.contains_key(kind)), "{kinds:?}");

    let report = verify(&[dir.path()]);
    let tally = |of: fn(&seam_lab::replay::journal::Tally) -> bool| {
        report.lives.iter().any(|incarnation| of(&incarnation.overview.tally))
    };
    assert!(tally(|tally| tally.torn_end) && tally(|tally| !tally.closed) && tally(|tally| tally.decisions > 0));
    assert_eq!(report.differences(), 0);
    assert!(!report.is_damaged(), "{report:#?}");
    // These match that release's own report. A mesh core cannot resume after lost steps.
    let unverifiable: u64 =
        report.lives.iter().flat_map(|incarnation| &incarnation.cores).map(|core| core.unverifiable()).sum();
    assert_eq!((report.verified(), unverifiable), (688, 132));
    let departures = report.lives.iter().flat_map(|incarnation| &incarnation.overview.notes);
    let departures: Vec<&str> =
        departures.filter(|note| note.noted == Noted::OtherRules).map(|note| note.text.as_str()).collect();
    assert_eq!(departures, [""; 0]);
}

#[test]
fn every_journal_command_accepts_first_release_journals() {
    let (dir, _) = released();
    for args in [
        &["journal", "verify", "."][..],
        &["journal", "cat", "--snapshots", "."],
        &["replay", "."],
        &["replay", "--verify", "."],
        &["replay", "--policy", "round_robin", "."],
        &["timeline", "--out", "picture.svg", "."],
    ] {
        let output = seamctl(dir.path(), args);
        assert_eq!(output.status.code(), Some(0), "{args:?}: {}", String::from_utf8_lossy(&output.stderr));
    }
    assert!(dir.path().join("picture.svg").metadata().unwrap().len() > 1_000);
}

/// In each release, a gateway, a prefill and a decode host served twelve split requests.
#[test]
fn the_journals_of_0_3_and_0_4_open_whole_and_replay() {
    for (commit, count) in [("452068d", 1216), ("6cb6844", 1276)] {
        let dir = Path::new(env!("CARGO_MANIFEST_DIR")).join(format!("tests/data/journal-{commit}"));
        assert_eq!(stdout_of(&dir, &["journal", "verify", "--json", "."]).matches(r#""sound""#).count(), 3);
        let entries = stdout_of(&dir, &["journal", "cat", "--snapshots", "."]);
        assert_eq!(entries.lines().count(), count);
        assert!(entries.contains(r#""Decided""#) && !entries.contains(r#""kind":"unknown""#));
        assert!(!stdout_of(&dir, &["replay", "--verify", "."]).contains("this build decided"));
    }
}

/// A gateway, a prefill and a decode host of 0.5 served twelve split requests.
#[test]
fn the_journals_of_0_5_open_whole_and_replay() {
    let dir = Path::new(concat!(env!("CARGO_MANIFEST_DIR"), "/tests/data/journal-e7ad922"));
    let print = |args: &[&str]| stdout_of(dir, args);
    assert_eq!(print(&["journal", "verify", "--json", "."]).matches(r#""sound""#).count(), 3);
    assert!(print(&["journal", "cat", "--snapshots", "."]).contains(r#""Handover""#));
    assert!(!print(&["replay", "--verify", "."]).contains("this build decided"));
}

/// A gateway, a prefill and two decode hosts of 0.6 served twelve split requests and a copy. One pair turned gray.
#[test]
fn the_journals_of_0_6_open_whole_and_replay() {
    let dir = Path::new(concat!(env!("CARGO_MANIFEST_DIR"), "/tests/data/journal-573ef63"));
    let print = |args: &[&str]| stdout_of(dir, args);
    assert_eq!(print(&["journal", "verify", "--json", "."]).matches(r#""sound""#).count(), 6);
    assert!(print(&["journal", "cat", "--snapshots", "."]).contains(r#""degraded_restricted""#));
    assert!(!print(&["replay", "--verify", "."]).contains("this build decided"));
}

/// A gateway, a prefill and two decode hosts of 0.7 served sixteen split requests. Another prefill host moved KV caches
/// itself, and took their spread of sizes for a fault, which today's rules do not.
#[test]
fn the_journals_of_0_7_open_whole_and_replay() {
    let dir = Path::new(concat!(env!("CARGO_MANIFEST_DIR"), "/tests/data/journal-65eda0b"));
    let print = |args: &[&str]| stdout_of(dir, args);
    assert_eq!(print(&["journal", "verify", "--json", "."]).matches(r#""sound""#).count(), 7);
    assert!(print(&["journal", "cat", "--snapshots", "."]).contains(r#""short_probes""#));
    let replay = print(&["replay", "--verify", "."]);
    assert!(!replay.contains("this build decided") && replay.contains("this build nothing (health core"), "{replay}");
}

/// A gateway, a prefill and two decode hosts of 0.8 served split requests, with drains and a path taken out of service.
/// One decode host's agent was killed.
#[test]
fn the_journals_of_0_8_open_whole_and_replay() {
    let dir = Path::new(concat!(env!("CARGO_MANIFEST_DIR"), "/tests/data/journal-2743c37"));
    assert_eq!(stdout_of(dir, &["journal", "verify", "--json", "."]).matches(r#""sound""#).count(), 6);
    let entries = stdout_of(dir, &["journal", "cat", "--snapshots", "."]);
    assert_eq!(entries.lines().count(), 6382);
    assert!(!entries.contains(r#""kind":"unknown""#));
    // The only other rule is the choice among decode hosts that cost a gateway the same.
    let replay = stdout_of(dir, &["replay", "--verify", "."]);
    assert!(replay.contains("6084 steps as recorded, 1 step where the current rules give other outputs"), "{replay}");
    assert!(replay.contains("decided d0, this build decided d1 (policy core"), "{replay}");
}

/// Runs `seamctl`, which must succeed.
fn stdout_of(dir: &Path, args: &[&str]) -> String {
    let output = seamctl(dir, args);
    assert_eq!(output.status.code(), Some(0), "{args:?}: {}", String::from_utf8_lossy(&output.stderr));
    String::from_utf8(output.stdout).unwrap()
}

/// Covers the sync messages of the first release and the records in them.
#[test]
fn the_exchanges_of_the_first_release_are_read_and_written_byte_for_byte() {
    fn same<T: Wire>(bytes: &[u8]) -> T {
        let message = codec::decode::<T>(bytes).unwrap();
        assert_eq!(codec::encode(&message).unwrap(), bytes);
        message
    }
    let (_dir, files) = released();
    let mut records = BTreeMap::new();
    let mut see = |aged: &Aged| {
        let Envelope { kind, body, .. } = &aged.envelope;
        match kind {
            RecordKind::Node => drop(NodeRecord::from(same::<first::Node>(&body.0))),
            RecordKind::Load => drop(LoadRecord::from(same::<first::Load>(&body.0))),
            RecordKind::Paths(_) => drop(PathsRecord::from(same::<first::Paths>(&body.0))),
            RecordKind::Host => panic!("the first release has no host records"),
        }
        *records.entry(kind.as_str()).or_insert(0) += 1;
    };
    for entry in files.iter().flat_map(|file| Reader::open(BufReader::new(File::open(file).unwrap())).unwrap()) {
        let Ok(Entry::Turn(turn)) = entry else { continue };
        match turn.input {
            Input::Mesh(mesh::Input::SyncAsked { bytes, .. }) => drop(same::<SyncAsk>(&bytes.0)),
            Input::Mesh(mesh::Input::SyncPushed { bytes, .. }) => {
                same::<SyncPush>(&bytes.0).records.iter().for_each(&mut see)
            }
            Input::Mesh(mesh::Input::SyncReplied { bytes, .. }) => {
                if let SyncReply::Delta { records, .. } = same::<SyncReply>(&bytes.0) {
                    records.iter().for_each(&mut see);
                }
            }
            _ => {}
        }
    }
    assert!(records["node"] > 3 && records["load"] > 3, "{records:?}");
}
