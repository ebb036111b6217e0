//! Replay reproduces the recorded outputs.

use seam_journal::{Entry, Gap, Part, Taped};
use seam_lab::replay::journal::{Lost, Noted};
use seam_types::codec::{append_named, decode_named};
use seam_types::sweep::sweep;
use serde::Serialize;
use serde::de::DeserializeOwned;

use super::recorder::{STORY, turns, verify, write};

#[test]
fn all_four_cores_replay_identically_wherever_the_segments_are_split() {
    let dir = tempfile::tempdir().unwrap();
    let count = STORY.tape.len();
    let mut hashes = Vec::new();
    let cases = [vec![], vec![1], vec![count / 2], (1..8).map(|part| part * count / 8).collect(), vec![count - 1]];
    for splits in cases.into_iter().step_by(sweep(3, 1)) {
        let folder = dir.path().join(splits.len().to_string()).join(splits.first().unwrap_or(&0).to_string());
        std::fs::create_dir_all(&folder).unwrap();
        write(&folder, "n0", &STORY.segments(&splits));
        let report = verify(&[&folder]);
        let incarnation = &report.lives[0];
        assert!(report.is_identical(), "{:?}", incarnation.overview.notes);
        assert_eq!((report.verified(), report.unverifiable()), (count as u64, 0));
        for part in Part::ALL {
            assert!(turns(&report, *part).1 > 20, "{part}: {:?}", turns(&report, *part));
        }
        let compared: Vec<u64> = incarnation.cores.iter().map(|core| core.snapshots_compared).collect();
        assert_eq!(compared, [splits.len() as u64; 4]);
        assert!(incarnation.overview.tally.closed && incarnation.overview.tally.decisions > 20);
        hashes.push(report.hash);
    }
    hashes.dedup();
    assert_eq!(hashes.len(), 1, "the hash depends on the outputs alone");
}

/// A snapshot may omit state that can be derived from it.
#[test]
fn a_core_restored_from_a_serialised_snapshot_behaves_identically() {
    fn round_trip<C: Taped>(core: &mut C)
    where
        C::Snapshot: Serialize + DeserializeOwned,
    {
        let mut bytes = Vec::new();
        append_named("snapshot", &core.snapshot(), &mut bytes).unwrap();
        *core = C::restore(decode_named("snapshot", &bytes).unwrap());
    }
    let (mut cores, mut copies) = (STORY.cores(), STORY.cores());
    for (index, (now, input)) in STORY.tape.iter().enumerate() {
        match index % sweep(29, 3) {
            0 => round_trip(&mut copies.health),
            1 => round_trip(&mut copies.policy),
            2 => round_trip(&mut copies.ledger),
            _ => {}
        }
        let (turn, copy) = (cores.turn(*now, input.clone()), copies.turn(*now, input.clone()));
        assert_eq!((&turn.said, turn.digest), (&copy.said, copy.digest), "step {index}: {input:?}");
    }
}

#[test]
fn repeated_replays_give_the_same_hash_and_another_history_another() {
    let dir = tempfile::tempdir().unwrap();
    let paths = write(dir.path(), "n0", &STORY.segments(&[300]));
    let first = verify(&[dir.path()]).hash;
    for _ in 0..sweep(1, 3) {
        assert_eq!(verify(&[dir.path()]).hash, first);
    }
    assert_ne!(verify(&paths[..1]).hash, first);
}

#[test]
fn after_a_gap_every_core_but_the_mesh_resumes_at_its_next_snapshot() {
    let dir = tempfile::tempdir().unwrap();
    let mut cores = STORY.cores();
    let mut entries: Vec<Entry> = Part::ALL.iter().map(|part| Entry::Snapshot(cores.snapshot(*part))).collect();
    let (from, until) = (STORY.tape.len() / 3, STORY.tape.len() / 2);
    let mut lost = [0; 4];
    for (index, (now, input)) in STORY.tape.iter().enumerate() {
        let turn = cores.turn(*now, input.clone());
        let part = turn.input.part() as usize;
        if (from..until).contains(&index) {
            lost[part] += 1;
            continue;
        }
        if index == until {
            for part in Part::ALL.iter().filter(|part| lost[**part as usize] > 0) {
                let gap = Gap { part: *part, lost: lost[*part as usize], since: STORY.tape[from].0, until: *now };
                entries.push(Entry::Gap(gap));
            }
            // One step comes before the snapshots.
            entries.push(Entry::Turn(turn));
            entries.extend(Part::ALL.iter().map(|part| Entry::Snapshot(cores.snapshot(*part))));
            continue;
        }
        entries.push(Entry::Turn(turn));
    }
    write(dir.path(), "n0", &[entries]);
    let report = verify(&[dir.path()]);
    assert!(report.is_identical(), "a gap is no failure");
    assert_eq!(report.lives[0].overview.tally.lost_turns, lost.iter().sum::<u64>());
    let mesh = &report.lives[0].cores[3];
    assert!(mesh.not_verifiable[&Lost::MeshRunning] > 0 && mesh.verified > 0, "{mesh:?}");
    let others: u64 = report.lives[0].cores[..3].iter().map(|core| core.unverifiable()).sum();
    assert!(others <= 1, "only the step before the snapshots is unverifiable: {others}");
    let noted: Vec<Noted> = report.lives[0].overview.notes.iter().map(|note| note.noted).collect();
    assert_eq!(noted, [Noted::Gap, Noted::Gap, Noted::Gap, Noted::Gap, Noted::MeshRunning]);
}

#[test]
fn a_panic_is_reported_and_not_replayed() {
    let dir = tempfile::tempdir().unwrap();
    let mut segments = STORY.segments(&[]);
    segments[0].pop();
    let (now, input) = STORY.tape.last().unwrap().clone();
    segments[0].push(Entry::Panicked(input, now));
    write(dir.path(), "n0", &segments);
    let report = verify(&[dir.path()]);
    assert!(report.is_identical());
    let note = &report.lives[0].overview.notes[0];
    assert_eq!(note.noted, Noted::Panicked);
    assert!(note.text.contains(" core panicked at this input: "), "{}", note.text);
    assert!(!report.lives[0].overview.tally.closed);
}
