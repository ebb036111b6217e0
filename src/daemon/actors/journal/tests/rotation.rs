use super::*;

#[test]
fn full_segment_is_rotated_and_each_segment_has_a_snapshot() {
    let mut fixture = Fixture::new(|config| config.segment_size = 64 << 10);
    for _ in 0..20 {
        fixture.samples(200);
        fixture.writer.round(Instant::now());
    }
    let steps = fixture.steps;
    let (dir, metrics) = fixture.close();
    let segments = entries(&dir.path().join("journal"));
    assert!(segments.len() > 3, "{}", segments.len());
    let (last, others) = segments.split_last().unwrap();
    for entries in others {
        let snapshots = entries.iter().filter(|entry| matches!(entry, Entry::Snapshot(_))).count();
        assert_eq!(snapshots, 1, "one in each segment");
    }
    assert!(matches!(last.last(), Some(Entry::Closed(_))));
    assert_eq!(replay(segments.iter().flatten()), steps);
    let bytes: u64 = list(&dir.path().join("journal")).unwrap().iter().map(|s| s.path.metadata().unwrap().len()).sum();
    assert_eq!(counted(&metrics, "seam_journal_bytes_total"), bytes);
    assert_eq!((counted(&metrics, LOST), counted(&metrics, GAPS)), (0, 0));
}

#[test]
fn segment_is_rotated_at_max_age() {
    let mut fixture = Fixture::new(|config| config.max_age = Duration::ZERO);
    for expected in 1..4 {
        fixture.step(Input::Tick);
        fixture.writer.round(Instant::now());
        assert_eq!(fixture.entries().len(), expected);
    }
}

#[test]
fn retention_deletes_only_this_nodes_oldest_segments() {
    let size = 64 << 10;
    let dir = TempDir::new().unwrap();
    let folder = dir.path().join("journal");
    std::fs::create_dir(&folder).unwrap();
    let old = |name: &str, generation| {
        let path = folder.join(seam_journal::segment_name(&NodeName::new(name).unwrap(), generation, 0));
        std::fs::write(&path, vec![0; 2 * size as usize]).unwrap();
        path
    };
    let own = old("p0", 3);
    let other = old("p1", 3);
    let mut fixture =
        Fixture::with_dir(dir, GENERATION, |config| (config.segment_size, config.retain) = (size, 4 * size));
    for _ in 0..40 {
        fixture.samples(200);
        fixture.writer.round(Instant::now());
        let own: Vec<_> = list(&fixture.folder()).unwrap().into_iter().filter(|found| found.node == node()).collect();
        let bytes: u64 = own.iter().map(|segment| segment.path.metadata().unwrap().len()).sum();
        // One step and one snapshot may exceed the limit.
        assert!(bytes <= 4 * size + 8192, "{bytes}");
    }
    assert!(!own.exists() && other.exists());
    std::fs::remove_file(other).unwrap();
    let segments = fixture.entries();
    assert!(segments.len() >= 3, "{}", segments.len());
    let tape: Vec<&Entry> =
        segments.iter().flatten().skip_while(|entry| !matches!(entry, Entry::Snapshot(_))).collect();
    assert!(replay(tape) > 500, "replay must work from any snapshot");
}

#[test]
fn segment_grows_to_twice_the_size_of_large_snapshots() {
    let mut fixture = Fixture::new(|config| config.segment_size = 64 << 10);
    for number in 0..800 {
        fixture.step(Input::PathUp(PathSpec { id: format!("p0>d{number}/r0/quic").parse().unwrap(), ..spec() }));
    }
    fixture.writer.round(Instant::now());
    let before = fixture.entries().len();
    for _ in 0..50 {
        fixture.step(Input::Tick);
        fixture.writer.round(Instant::now());
    }
    // Each segment begins with a snapshot that is larger than the configured segment size.
    assert!(fixture.entries().len() <= before + 1, "{} from {before}", fixture.entries().len());
}

#[test]
fn segments_that_snapshots_fill_are_retained_within_the_same_limit() {
    let size = 16 << 10;
    let retain = 256 << 10;
    let mut fixture = Fixture::new(|config| (config.segment_size, config.retain) = (size, retain));
    for number in 0..3_000 {
        fixture.step(Input::PathUp(PathSpec { id: format!("p0>d{number}/r0/quic").parse().unwrap(), ..spec() }));
    }
    let mut largest = 0;
    for _ in 0..60 {
        fixture.samples(200);
        fixture.writer.round(Instant::now());
        let bytes: Vec<u64> =
            list(&fixture.folder()).unwrap().iter().map(|segment| segment.path.metadata().unwrap().len()).collect();
        largest = largest.max(bytes.iter().copied().max().unwrap());
        let all: u64 = bytes.iter().sum();
        // One buffer may exceed the limit.
        assert!(all <= retain + (64 << 10), "{bytes:?}");
    }
    assert!(largest > 2 * size, "{largest}");
    assert!(list(&fixture.folder()).unwrap()[0].number > 0);
}

#[test]
fn only_steps_queued_before_rotation_precede_the_snapshot() {
    let mut fixture = Fixture::new(|config| config.segment_size = 64 << 10);
    let clock = Clock::start();
    let turn = |fixture: &mut Fixture, input: Input| {
        let now = clock.now();
        let mut out = Vec::new();
        let turn = Turn::begin(&mut fixture.tape, &fixture.core, now, &input);
        fixture.core.step(now, input, &mut out);
        turn.end(&out);
    };
    turn(&mut fixture, Input::PathUp(spec()));
    for _ in 0..5 {
        // Queue all steps at once, so that they fill several segments before the recorder sees a new epoch.
        (0..2_000).for_each(|number| turn(&mut fixture, sample(f64::from(number))));
        fixture.writer.round(Instant::now());
    }
    let mut waited = 0;
    let mut segments = 0;
    for segment in list(&fixture.folder()).unwrap() {
        let reader = Reader::open(BufReader::new(File::open(segment.path).unwrap())).unwrap();
        let opened = reader.header().opened.mono;
        segments += 1;
        let before = reader.map(Result::unwrap).take_while(|entry| !matches!(entry, Entry::Snapshot(_)));
        for entry in before {
            assert!(entry.now().unwrap().mono <= opened, "segment {}: {entry:?}", segment.number);
            waited += 1;
        }
    }
    assert!(segments > 5 && waited > 0, "{segments} segments, {waited} steps before a snapshot");
}

#[test]
fn step_is_dropped_if_its_required_snapshot_does_not_fit() {
    let mut fixture = Fixture::new(|config| config.max_age = Duration::ZERO);
    for number in 0..100 {
        fixture.step(Input::PathUp(PathSpec { id: format!("p0>d{number}/r0/quic").parse().unwrap(), ..spec() }));
    }
    fixture.writer.round(Instant::now());
    fixture.writer.round(Instant::now());
    // Leave enough queue capacity for a tick, but not for a snapshot.
    let rest = fixture.core.core_bytes() - 1;
    let held = fixture.journal.sender.reserve(queue::MAX_BYTES - rest).unwrap();
    fixture.step(Input::Tick);
    assert_eq!(fixture.counted(LOST), 1);
    drop(held);
    fixture.step(Input::Tick);
    fixture.writer.round(Instant::now());
    let last = fixture.entries().pop().unwrap();
    assert!(matches!(last[..], [Entry::Gap(_), Entry::Snapshot(_), Entry::Turn(_)]), "{last:?}");
}
