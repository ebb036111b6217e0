use super::*;
use crate::actors::journal::queue::{MAX_BYTES, MAX_ENTRIES};

/// Summarises the entries, collapsing each run of steps.
fn shape(entries: &[Entry]) -> Vec<String> {
    let mut shape: Vec<String> = Vec::new();
    let mut steps = 0;
    for entry in entries {
        if matches!(entry, Entry::Turn(_)) {
            steps += 1;
            continue;
        }
        if std::mem::take(&mut steps) > 0 {
            shape.push("turns".to_owned());
        }
        shape.push(match entry {
            Entry::Gap(gap) => format!("gap of {} from {} to {}", gap.lost, gap.since.wall_ms, gap.until.wall_ms),
            Entry::Snapshot(_) => "snapshot".to_owned(),
            Entry::Panicked(_, now) => format!("panicked at {}", now.wall_ms),
            Entry::Closed(_) | Entry::Heard(..) | Entry::Turn(_) | Entry::Unknown(_) => "closed".to_owned(),
        });
    }
    if steps > 0 {
        shape.push("turns".to_owned());
    }
    shape
}

#[test]
fn full_queue_drops_steps_and_resumes_with_a_gap_and_a_snapshot() {
    let mut fixture = Fixture::new(|_| {});
    // The writer is not running, so a snapshot and these steps fill the queue.
    let fit = MAX_ENTRIES as u64 - 1;
    let lost = 100;
    for _ in 0..fit + lost {
        fixture.step(Input::Tick);
    }
    assert_eq!(fixture.counted(LOST), lost);
    fixture.writer.round(Instant::now());
    fixture.step(Input::Tick);
    fixture.step(Input::Tick);
    fixture.writer.round(Instant::now());
    let segments = fixture.entries();
    let until = fit + lost + 1;
    let gap = format!("gap of {lost} from {} to {until}", fit + 1);
    assert_eq!(shape(&segments[0]), ["snapshot", "turns", &gap, "snapshot", "turns"]);
    assert_eq!(replay(&segments[0]), fit + 2);
    assert_eq!((fixture.counted(LOST), fixture.counted(GAPS)), (lost, 1));
}

#[test]
fn steps_count_as_dropped_after_a_writer_dies_but_not_after_close() {
    let steps = |fixture: Fixture, end: fn(Journal, Writer)| {
        let Fixture { metrics, journal, writer, core, mut tape, dir: _dir, .. } = fixture;
        end(journal, writer);
        for _ in 0..3 {
            Turn::begin(&mut tape, &core, Now::default(), &Input::Tick).end(&[]);
        }
        counted(&metrics, LOST)
    };
    assert_eq!(steps(Fixture::new(|_| {}), |_, writer| drop(writer)), 3);
    let in_order = |journal: Journal, writer: Writer| {
        let running = std::thread::spawn(move || writer.run());
        assert!(journal.close(Duration::from_secs(60)));
        running.join().unwrap();
    };
    assert_eq!(steps(Fixture::new(|_| {}), in_order), 0);
}

#[test]
fn recording_resumes_only_when_half_of_the_queue_is_free() {
    let mut fixture = Fixture::new(|_| {});
    for _ in 0..MAX_ENTRIES + 10 {
        fixture.step(Input::Tick);
    }
    for _ in 0..MAX_ENTRIES / 2 - 1 {
        fixture.writer.write_one();
    }
    fixture.step(Input::Tick);
    let before = fixture.counted(LOST);
    fixture.writer.write_one();
    fixture.writer.write_one();
    fixture.step(Input::Tick);
    assert_eq!(fixture.counted(LOST), before);
    fixture.writer.round(Instant::now());
    assert_eq!(fixture.counted(GAPS), 1);
}

#[test]
fn the_queue_is_bounded_by_bytes_and_an_empty_one_takes_an_entry_of_any_size() {
    let fixture = Fixture::new(|_| {});
    let sender = &fixture.journal.sender;
    let large = sender.reserve(MAX_BYTES + 1).unwrap();
    assert!(sender.reserve(1).is_none());
    drop(large);
    let half = sender.reserve(MAX_BYTES / 2).unwrap();
    assert!(sender.reserve(MAX_BYTES / 2 + 1).is_none());
    let other = sender.reserve(MAX_BYTES / 2).unwrap();
    assert!(sender.reserve(1).is_none());
    drop((half, other));
    assert!(sender.is_half_free());
}

#[test]
fn close_writes_a_gap_for_the_last_dropped_steps() {
    let mut fixture = Fixture::new(|_| {});
    for _ in 0..MAX_ENTRIES + 4 {
        fixture.step(Input::Tick);
    }
    let (dir, metrics) = fixture.close();
    let segments = entries(&dir.path().join("journal"));
    let shape = shape(&segments[0]);
    assert_eq!(shape[..2], ["snapshot", "turns"]);
    assert!(shape[2].starts_with("gap of 5 from 16384 to "), "{shape:?}");
    assert_eq!(shape[3..], ["closed"]);
    assert_eq!(counted(&metrics, GAPS), 1);
}

#[test]
fn panic_is_recorded_even_when_the_queue_is_full() {
    for full in [false, true] {
        let mut fixture = Fixture::new(|_| {});
        let before = if full { MAX_ENTRIES as u64 } else { 3 };
        for _ in 0..before - 1 {
            fixture.step(Input::Tick);
        }
        let tape = &mut fixture.tape;
        let core = &fixture.core;
        let now = Now { mono: Mono(before), wall_ms: before };
        let panicked = std::panic::catch_unwind(std::panic::AssertUnwindSafe(|| {
            let _turn = Turn::begin(tape, core, now, &Input::Tick);
            panic!("on purpose");
        }));
        assert!(panicked.is_err());
        // One round takes at most `MAX_ENTRIES`, and more are queued.
        fixture.writer.round(Instant::now());
        fixture.writer.round(Instant::now());
        let last = format!("panicked at {before}");
        assert_eq!(shape(&fixture.entries()[0]), ["snapshot", "turns", &last], "full: {full}");
    }
}

#[test]
fn flush_all_writes_a_panicked_step_to_disk() {
    let mut fixture = Fixture::new(|_| {});
    fixture.step(Input::Tick);
    let Fixture { dir, journal, writer, core, mut tape, .. } = fixture;
    journal.sender.control.register();
    let running = std::thread::spawn(move || writer.run());
    let now = Now { mono: Mono(2), wall_ms: 2 };
    let panicked = std::panic::catch_unwind(std::panic::AssertUnwindSafe(|| {
        let _turn = Turn::begin(&mut tape, &core, now, &Input::Tick);
        panic!("on purpose");
    }));
    assert!(panicked.is_err());
    flush_all(Duration::from_secs(60));
    let segments = entries(&dir.path().join("journal"));
    assert_eq!(shape(&segments[0]), ["snapshot", "turns", "panicked at 2"]);
    drop((tape, journal));
    running.join().unwrap();
}
