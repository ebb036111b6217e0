//! Segment discovery, and the time axis of an incarnation.

use seam_cores::health;
use seam_journal::{Entry, Input, Turn, segment_name};
use seam_lab::replay::journal::{History, What};
use seam_sim::START_MS;
use seam_types::core::{Mono, Now};

use super::recorder::{GENERATION, bytes, header, node};

fn tick(mono: u64, wall_ms: u64) -> Entry {
    let now = Now { mono: Mono(mono), wall_ms };
    Entry::Turn(Turn { now, input: Input::Health(health::Input::Tick), said: Vec::new(), digest: 0 })
}

#[test]
fn segments_are_found_in_files_and_directories_and_ordered_by_header() {
    let dir = tempfile::tempdir().unwrap();
    for (folder, name, number, file) in [
        ("n1", "n1", 0, "n1-1-000000.journal"),
        ("n0", "n0", 1, "n0-1-000009.journal"),
        ("n0", "n0", 0, "n0-9-000010.journal"),
    ] {
        std::fs::create_dir_all(dir.path().join(folder)).unwrap();
        std::fs::write(dir.path().join(folder).join(file), bytes(&header(name, number), &[tick(1, 1)])).unwrap();
    }
    let renamed = dir.path().join("kept.bin");
    std::fs::write(&renamed, bytes(&header("n0", 2), &[])).unwrap();
    let history = History::open(&[dir.path(), &renamed]).unwrap();
    let found: Vec<(String, Vec<u64>)> = history
        .lives()
        .iter()
        .map(|life| (life.node.to_string(), life.segments.iter().map(|segment| segment.number).collect()))
        .collect();
    assert_eq!(found, [("n0".to_owned(), vec![0, 1, 2]), ("n1".to_owned(), vec![0])]);
    assert!(history.bytes() > 0 && history.is_readable());
}

#[test]
fn invalid_histories_are_rejected_with_the_cause() {
    let dir = tempfile::tempdir().unwrap();
    let refused = |paths: &[&std::path::Path]| History::open(paths).unwrap_err().to_string();
    assert!(refused(&[dir.path()]).contains("no journal in this directory"));
    let [one, two] = ["one.journal", "two.journal"].map(|name| dir.path().join(name));
    std::fs::write(&one, bytes(&header("n0", 3), &[])).unwrap();
    std::fs::write(&two, bytes(&header("n0", 3), &[])).unwrap();
    let message = refused(&[&one, &two]);
    assert!(message.starts_with("segment 3 of n0, incarnation 1800000000000, is given twice: "), "{message}");
    assert!(message.contains("one.journal and ") && message.ends_with("two.journal"), "{message}");
    assert!(refused(&[&one, &one]).contains("is given twice"));
    std::fs::write(&two, "timestamp,request_id").unwrap();
    assert!(refused(&[&two]).contains("not a journal: it begins with"));
    assert!(refused(&[&dir.path().join("none")]).contains("none: No such file"));
}

#[test]
fn a_segment_of_another_format_is_reported_in_its_place() {
    let dir = tempfile::tempdir().unwrap();
    let file = |number| dir.path().join(segment_name(&node("n0"), GENERATION, number));
    let mut newer = bytes(&header("n0", 1), &[]);
    newer[8] = 3;
    std::fs::write(file(0), bytes(&header("n0", 0), &[])).unwrap();
    std::fs::write(file(1), newer).unwrap();
    std::fs::write(file(2), bytes(&header("n0", 2), &[])).unwrap();
    let history = History::open(&[dir.path()]).unwrap();
    let broken = history.lives()[0].items().find_map(|item| match item.what {
        What::Broken(broken) => Some((item.place, broken.fault.to_string())),
        _ => None,
    });
    let (place, message) = broken.unwrap();
    assert_eq!(&*place.path, file(1));
    assert_eq!(message, "journal format 3: this program reads formats 1 to 2; a newer Seam wrote it");
    let report = history.verify(|_| ());
    assert!(!report.is_damaged() && !report.is_identical() && report.other_formats() == 1);
}

#[test]
fn a_clock_jump_does_not_change_the_times_of_an_incarnation() {
    let dir = tempfile::tempdir().unwrap();
    const MS: u64 = 1_000_000;
    // The clock is set back by an hour after the first step.
    let back = START_MS - 3_600_000;
    let first = [tick(MS, START_MS + 1), tick(8 * MS, back), tick(20 * MS, back + 12)];
    std::fs::write(dir.path().join("a"), bytes(&header("n0", 0), &first)).unwrap();
    let history = History::open(&[dir.path().join("a")]).unwrap();
    let life = &history.overviews(|_| ())[0].tally;
    assert_eq!((life.from_ms, life.to_ms), (Some(START_MS), Some(START_MS + 20)));
}
