use super::*;

#[test]
fn missing_directory_drops_and_counts_steps_until_it_is_back() {
    let mut fixture = Fixture::new(|config| config.fsync = Duration::ZERO);
    fixture.samples(3);
    fixture.writer.round(Instant::now());
    let moved = fixture.dir.path().join("moved");
    std::fs::rename(fixture.folder(), &moved).unwrap();
    std::fs::write(fixture.folder(), "no folder").unwrap();
    // The segment has moved, and the next one cannot be opened.
    fixture.writer.round(Instant::now());
    fixture.samples(9);
    fixture.writer.round(Instant::now());
    assert_eq!((fixture.counted(LOST), fixture.counted(GAPS)), (10, 0));
    std::fs::remove_file(fixture.folder()).unwrap();
    // Retry after the backoff.
    fixture.writer.round(Instant::now() + Duration::from_secs(60));
    assert!(fixture.folder().is_dir());
    fixture.samples(5);
    fixture.writer.round(Instant::now());
    assert_eq!((fixture.counted(LOST), fixture.counted(GAPS)), (10, 1));
    assert_eq!(replay(entries(&moved).iter().flatten()), 4);
    let segments = fixture.entries();
    assert_eq!(replay(segments.iter().flatten()), 6);
    let Entry::Gap(gap) = &segments[0][0] else { panic!("{:?}", segments[0][0]) };
    assert_eq!((gap.part, gap.lost, gap.since.wall_ms, gap.until.wall_ms), (seam_journal::Part::Health, 10, 5, 15));
    // The lock file moved with the directory, so the lock was taken again.
    assert!(matches!(
        Folder::hold("journal.dir", &fixture.folder(), &node()),
        Err(FolderError::Held { key: "journal.dir", .. })
    ));
}

#[test]
fn failed_segment_creation_is_retried_with_the_same_number() {
    let mut fixture = Fixture::new(|config| config.fsync = Duration::ZERO);
    let path = fixture.folder().join(seam_journal::segment_name(&node(), GENERATION, 0));
    // Left by an attempt that failed and could not clean up.
    std::fs::write(&path, "").unwrap();
    fixture.samples(3);
    fixture.writer.round(Instant::now());
    assert_eq!((fixture.entries().len(), replay(&fixture.entries()[0]), fixture.counted(LOST)), (1, 4, 0));
    // If another file already has the next segment's name, the writer leaves that file alone. It creates the segment
    // once the file is gone.
    let next = fixture.folder().join(seam_journal::segment_name(&node(), GENERATION, 1));
    std::fs::write(&next, "no segment").unwrap();
    std::fs::remove_file(&path).unwrap();
    fixture.writer.round(Instant::now());
    assert_eq!(std::fs::read(&next).unwrap(), b"no segment");
    std::fs::remove_file(&next).unwrap();
    fixture.samples(3);
    fixture.writer.round(Instant::now() + Duration::from_secs(60));
    fixture.samples(3);
    fixture.writer.round(Instant::now() + Duration::from_secs(60));
    assert_eq!(list(&fixture.folder()).unwrap()[0].number, 1);
    assert!(replay(&fixture.entries()[0]) >= 4);
}

#[test]
fn deleted_segment_is_replaced_at_the_next_sync() {
    let mut fixture = Fixture::new(|config| config.fsync = Duration::ZERO);
    fixture.samples(3);
    fixture.writer.round(Instant::now());
    let first = list(&fixture.folder()).unwrap().remove(0);
    std::fs::remove_file(&first.path).unwrap();
    fixture.writer.round(Instant::now());
    fixture.samples(3);
    fixture.writer.round(Instant::now());
    let found = list(&fixture.folder()).unwrap();
    assert_eq!(found.len(), 1);
    assert_eq!(found[0].number, first.number + 1);
    assert_eq!(replay(&fixture.entries()[0]), 4);
    assert_eq!(fixture.counted(LOST), 0);
}

#[test]
fn truncated_segment_is_replaced() {
    let mut fixture = Fixture::new(|config| config.fsync = Duration::ZERO);
    fixture.samples(3);
    fixture.writer.round(Instant::now());
    let first = list(&fixture.folder()).unwrap().remove(0).path;
    File::options().write(true).open(&first).unwrap().set_len(0).unwrap();
    fixture.writer.round(Instant::now());
    fixture.samples(3);
    fixture.writer.round(Instant::now());
    assert_eq!(first.metadata().unwrap().len(), 0);
    std::fs::remove_file(&first).unwrap();
    assert_eq!((fixture.entries().len(), replay(&fixture.entries()[0])), (1, 4));
}

#[test]
fn full_disk_keeps_written_entries_and_records_a_gap() {
    if !Path::new("/dev/full").exists() {
        eprintln!("skipped: this machine has no /dev/full");
        return;
    }
    let mut fixture = Fixture::new(|_| {});
    fixture.samples(3);
    fixture.writer.round(Instant::now());
    let first = list(&fixture.folder()).unwrap().remove(0).path;
    // Further writes fail with ENOSPC.
    fixture.writer.replace_file(File::options().write(true).open("/dev/full").unwrap());
    fixture.samples(7);
    fixture.writer.round(Instant::now());
    assert_eq!(fixture.counted(LOST), 8);
    fixture.samples(1);
    fixture.writer.round(Instant::now());
    assert_eq!(fixture.counted(LOST), 10);
    // Retry after the backoff.
    fixture.writer.round(Instant::now() + Duration::from_secs(60));
    assert_eq!(list(&fixture.folder()).unwrap().len(), 2);
    fixture.samples(2);
    fixture.writer.round(Instant::now());
    let segments = fixture.entries();
    assert_eq!((replay(&segments[0]), replay(&segments[1])), (4, 3));
    assert!(matches!(&segments[1][0], Entry::Gap(gap) if gap.lost == 10), "{:?}", segments[1][0]);
    assert!(first.exists());
    assert_eq!((fixture.counted(LOST), fixture.counted(GAPS)), (10, 1));
}
