//! Missing, torn and damaged data is detected, and the rest still replays.

use std::path::Path;

use seam_cores::health::{self, HealthCore, Sample, SampleKind, SampleOutcome};
use seam_journal::{Entry, Header, Input, Part, Taped};
use seam_lab::replay::journal::{History, LifeReport, Lost, Noted, Report, Verifier, segment_items};
use seam_types::core::{Mono, Now};
use seam_types::model::PathSpec;
use seam_types::sweep::sweep;

use super::recorder::{GENERATION, STORY, bytes, header, node, turns, verify, write};

#[test]
fn a_missing_segment_is_reported_and_every_core_but_the_mesh_resumes() {
    let dir = tempfile::tempdir().unwrap();
    let third = STORY.tape.len() / 3;
    let paths = write(dir.path(), "n0", &STORY.segments(&[third, 2 * third]));
    std::fs::remove_file(&paths[1]).unwrap();
    let report = verify(&[dir.path()]);
    assert!(!report.is_identical() && report.differences() == 0 && report.is_damaged());
    let incarnation = &report.lives[0];
    assert_eq!(incarnation.overview.notes[0].text, "segment 1 is missing before this one");
    assert_eq!(incarnation.overview.tally.missing_segments, 1);
    for part in [Part::Health, Part::Policy, Part::Ledger] {
        assert_eq!(turns(&report, part).2, 0, "{part}");
    }
    let (all, verified, lost) = turns(&report, Part::Mesh);
    assert!(lost > 0 && verified + lost == all);
    assert_eq!(incarnation.cores[3].not_verifiable.keys().collect::<Vec<_>>(), [&Lost::MeshRunning]);

    // A missing first segment is not damage, but leaves no mesh core to verify.
    std::fs::remove_file(&paths[0]).unwrap();
    let report = verify(&[dir.path()]);
    assert!(report.is_identical());
    assert_eq!(turns(&report, Part::Mesh).1, 0);
    let noted: Vec<Noted> = report.lives[0].overview.notes.iter().map(|note| note.noted).collect();
    assert_eq!(noted, [Noted::BeginsLate, Noted::MeshRunning]);
}

#[test]
fn segments_deleted_meanwhile_are_skipped_and_unreadable_ones_are_reported() {
    let dir = tempfile::tempdir().unwrap();
    let quarter = STORY.tape.len() / 4;
    let paths = write(dir.path(), "n0", &STORY.segments(&[quarter, 2 * quarter, 3 * quarter]));
    let history = History::open(&[dir.path()]).unwrap();
    std::fs::remove_file(&paths[0]).unwrap();
    let overview = history.overviews(|_| {}).remove(0);
    assert!(!overview.is_damaged());
    let noted: Vec<Noted> = overview.notes.iter().map(|note| note.noted).collect();
    assert_eq!((noted, overview.tally.first_segment), (vec![Noted::BeginsLate], Some(1)));
    // A segment deleted in the middle counts as missing.
    let kept = std::fs::read(&paths[2]).unwrap();
    std::fs::remove_file(&paths[2]).unwrap();
    let overview = history.overviews(|_| {}).remove(0);
    assert_eq!(overview.tally.missing_segments, 1);
    std::fs::create_dir(&paths[2]).unwrap();
    let overview = History::open(&[dir.path()]).unwrap().overviews(|_| {}).remove(0);
    assert_eq!((overview.tally.damaged_segments, overview.tally.missing_segments), (1, 0));
    assert!(overview.notes.iter().any(|note| note.file == paths[2] && note.noted == Noted::Damaged));
    std::fs::remove_dir(&paths[2]).unwrap();
    std::fs::write(&paths[2], kept).unwrap();
    assert!(!History::open(&[dir.path()]).unwrap().overviews(|_| {})[0].is_damaged());
}

#[test]
fn a_torn_end_is_no_failure_and_a_torn_middle_is_damage() {
    let dir = tempfile::tempdir().unwrap();
    let half = STORY.tape.len() / 2;
    let paths = write(dir.path(), "n0", &STORY.segments(&[half]));
    let cut = |path: &Path, by: usize| {
        let mut bytes = std::fs::read(path).unwrap();
        bytes.truncate(bytes.len() - by);
        std::fs::write(path, bytes).unwrap();
    };
    cut(&paths[1], 40);
    let report = verify(&[dir.path()]);
    assert!(report.is_identical());
    assert_eq!(report.lives[0].overview.notes[0].noted, Noted::TornEnd);
    assert_eq!(report.unverifiable(), 0);

    cut(&paths[0], 3);
    let report = verify(&[dir.path()]);
    assert!(report.is_damaged() && report.differences() == 0);
    assert_eq!(report.lives[0].overview.notes[0].noted, Noted::Damaged);

    // The newest segment is empty, or only its length reached the disk.
    std::fs::write(&paths[0], bytes(&header("n0", 0), &STORY.segments(&[half])[0])).unwrap();
    for nothing in ["", &"\0".repeat(5_000)] {
        std::fs::write(&paths[1], nothing).unwrap();
        let report = verify(&[dir.path()]);
        assert!(report.is_identical() && report.lives[0].overview.tally.torn_end);
    }
}

#[test]
fn a_flipped_bit_loses_the_rest_of_its_segment_and_is_reported_with_its_offset() {
    let dir = tempfile::tempdir().unwrap();
    let third = STORY.tape.len() / 3;
    let paths = write(dir.path(), "n0", &STORY.segments(&[third, 2 * third]));
    let mut bytes = std::fs::read(&paths[1]).unwrap();
    let middle = bytes.len() / 2;
    bytes[middle] ^= 4;
    std::fs::write(&paths[1], bytes).unwrap();
    let report = verify(&[dir.path()]);
    assert!(report.is_damaged() && report.differences() == 0);
    let note = &report.lives[0].overview.notes[0];
    assert_eq!((note.noted, &note.file), (Noted::Damaged, &paths[1]));
    assert!(note.at as usize <= middle && note.text.starts_with("damaged at byte "), "{note:?}");
    assert!(report.verified() as usize > third && report.unverifiable() > 0);
}

#[test]
fn steps_without_a_preceding_snapshot_do_not_verify() {
    let dir = tempfile::tempdir().unwrap();
    let mut segments = STORY.segments(&[]);
    segments[0].retain(|entry| !matches!(entry, Entry::Snapshot(snapshot) if snapshot.part() == Part::Ledger));
    write(dir.path(), "n0", &segments);
    let report = verify(&[dir.path()]);
    assert!(!report.is_identical() && report.differences() == 0);
    assert_eq!(report.lives[0].cores[2].not_verifiable.keys().collect::<Vec<_>>(), [&Lost::NoSnapshot]);
}

#[test]
fn steps_queued_before_the_oldest_remaining_segment_opened_are_not_damage() {
    const WAITED: usize = 40;
    let half = STORY.tape.len() / 2;
    let [_, waited, rest] = STORY.segments(&[half - WAITED, half]).try_into().unwrap();
    let entries: Vec<Entry> = waited.into_iter().skip(Part::ALL.len()).chain(rest).collect();
    let report = |opened: Now| {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("n0.journal");
        std::fs::write(&path, bytes(&Header { opened, ..header("n0", 1) }, &entries)).unwrap();
        verify(&[path])
    };
    let (last, _) = STORY.tape[half - 1];
    let opened = report(last);
    assert!(opened.is_identical() && opened.verified() > 0);
    let why =
        |report: &Report, why| report.lives[0].cores.iter().filter_map(|c| c.not_verifiable.get(&why)).sum::<u64>();
    let not_known = (WAITED as u64, 0);
    assert_eq!((why(&opened, Lost::BegunBefore), why(&opened, Lost::NoSnapshot)), not_known);
    // A step newer than the segment must follow a snapshot.
    let earlier = report(Now { mono: Mono(last.mono.0 - 1), ..last });
    assert!(earlier.is_damaged() && why(&earlier, Lost::NoSnapshot) > 0);
}

/// A small journal of the health core, as bytes.
fn small() -> Vec<u8> {
    let mut core = HealthCore::default();
    let id: seam_types::model::PathId = "p0>d0/r0/quic".parse().unwrap();
    let spec = PathSpec { id: id.clone(), address: "127.0.0.1:1".into(), bandwidth_gbps: 10.0 };
    let sample = |elapsed_ms| {
        health::Input::Sample(Sample {
            path: id.clone(),
            kind: SampleKind::Probe,
            outcome: SampleOutcome::Ok,
            elapsed_ms,
            bytes: 64,
            attempted_bytes: 64,
            inflight_bytes: 0,
            late_ms: 0.0,
            taken: None,
        })
    };
    let mut entries = vec![Entry::Snapshot(core.taped_snapshot())];
    for (at, input) in [health::Input::PathUp(spec), sample(1.0), sample(90.0)].into_iter().enumerate() {
        let now = Now { mono: Mono(at as u64), wall_ms: 3 };
        let mut out = Vec::new();
        seam_types::core::Core::step(&mut core, now, input.clone(), &mut out);
        let said = out.iter().filter_map(HealthCore::said).collect();
        let digest = seam_journal::digest(&out, &mut Vec::new());
        entries.push(Entry::Turn(seam_journal::Turn { now, input: Input::Health(input), said, digest }));
    }
    entries.push(Entry::Closed(Now::default()));
    bytes(&header("n0", 0), &entries)
}

fn played(bytes: &[u8]) -> LifeReport {
    let mut verifier = Verifier::new(node("n0"), GENERATION);
    segment_items(Path::new("small"), bytes, true).for_each(|item| verifier.take(item));
    verifier.finish()
}

/// Whether the report shows any problem.
fn is_found(incarnation: &LifeReport) -> bool {
    let tally = &incarnation.overview.tally;
    incarnation.differences() > 0 || incarnation.overview.is_damaged() || tally.torn_end || tally.other_formats > 0
}

#[test]
fn every_flipped_bit_of_a_journal_is_found() {
    let bytes = small();
    let intact = played(&bytes);
    assert!(!is_found(&intact) && intact.cores[0].verified == 3 && intact.overview.tally.closed);
    for bit in (0..bytes.len() * 8).step_by(sweep(7, 1)) {
        let mut bytes = bytes.clone();
        bytes[bit / 8] ^= 1 << (bit % 8);
        let incarnation = played(&bytes);
        assert!(is_found(&incarnation), "bit {bit} goes unnoticed");
        assert_eq!(incarnation.differences(), 0, "bit {bit}: no damaged entry is replayed");
    }
}

#[test]
fn every_truncation_is_detected_or_falls_between_two_entries() {
    let bytes = small();
    let mut undetected = 0;
    for length in 0..bytes.len() {
        let incarnation = played(&bytes[..length]);
        assert_eq!(incarnation.differences(), 0, "cut at {length}");
        if !is_found(&incarnation) {
            assert!(!incarnation.overview.tally.closed, "cut at {length}: the end is missing");
            undetected += 1;
        }
    }
    assert_eq!(undetected, 5, "only cuts after the header, the snapshot or one of the three steps go undetected");
}
