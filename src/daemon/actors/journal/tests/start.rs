use std::fs::OpenOptions;

use super::*;

fn settings(dir: &Path) -> Settings {
    Settings { node: node(), journal: Some(config(dir)), records: None, config_hash: Box::new(String::new) }
}

fn prepared(dir: &Path) -> Result<Option<Prepared>, FolderError> {
    prepare(settings(dir), Arc::new(Metrics::new("mesh", 8)))
}

/// Creates a directory with one segment that was never closed, as if its agent had crashed.
fn left_behind() -> (TempDir, PathBuf, PathBuf) {
    let mut fixture = Fixture::new(|_| {});
    // Write one pack (a batch of entries) per round, so that a torn end loses only the last pack.
    for _ in 0..5 {
        fixture.samples(1);
        fixture.writer.round(Instant::now());
    }
    let folder = fixture.folder();
    let path = list(&fixture.folder()).unwrap().remove(0).path;
    let Fixture { dir, .. } = fixture;
    (dir, folder, path)
}

#[test]
fn prepare_returns_none_when_disabled() {
    let settings = Settings { journal: None, ..settings(Path::new("/nowhere")) };
    assert!(prepare(settings, Arc::new(Metrics::new("mesh", 8))).unwrap().is_none());
}

#[test]
fn locked_directory_refuses_a_second_journal_and_names_the_holder() {
    let fixture = Fixture::new(|_| {});
    let folder = fixture.folder();
    let error = prepared(&folder).map(drop).unwrap_err().to_string();
    let holder = format!("journal.dir: {} is in use by p0, process {};", folder.display(), std::process::id());
    assert!(error.starts_with(&holder), "{error}");
    let (dir, _) = fixture.close();
    assert!(prepared(&folder).unwrap().is_some());
    drop(dir);
}

#[test]
fn journal_may_share_the_agents_data_dir() {
    let dir = TempDir::new().unwrap();
    let data_dir = Folder::hold("node.data_dir", dir.path(), &node()).unwrap();
    let metrics = Arc::new(Metrics::new("mesh", 8));
    let prepared = prepare_with(settings(dir.path()), metrics, Clock::start(), Some(&data_dir)).unwrap().unwrap();
    let (_journal, mut writer) = prepared.assemble(GENERATION);
    writer.round(Instant::now());
    assert_eq!(entries(dir.path()).len(), 1);
}

#[test]
fn torn_end_of_the_previous_incarnation_is_truncated() {
    let (_dir, folder, path) = left_behind();
    let full_length = path.metadata().unwrap().len();
    // The last bytes are missing, as after a power failure.
    OpenOptions::new().write(true).open(&path).unwrap().set_len(full_length - 3).unwrap();
    prepared(&folder).unwrap();
    let length = path.metadata().unwrap().len();
    assert!(length < full_length - 3, "{length} of {full_length}");
    assert_eq!(replay(&entries(&folder)[0]), 8);
}

#[test]
fn a_segment_torn_before_its_first_entry_is_deleted() {
    let (_dir, folder, path) = left_behind();
    OpenOptions::new().write(true).open(&path).unwrap().set_len(15).unwrap();
    prepared(&folder).unwrap();
    assert!(!path.exists());
}

#[test]
fn other_damage_is_left_as_it_is() {
    let (_dir, folder, path) = left_behind();
    let mut bytes = std::fs::read(&path).unwrap();
    let middle = bytes.len() / 2;
    bytes[middle] ^= 1;
    std::fs::write(&path, &bytes).unwrap();
    prepared(&folder).unwrap();
    assert_eq!(std::fs::read(&path).unwrap(), bytes);
}

#[test]
fn second_incarnation_keeps_the_segments_of_the_first() {
    let mut fixture = Fixture::new(|_| {});
    fixture.samples(2);
    let (dir, _) = fixture.close();
    let mut fixture = Fixture::with_dir(dir, GENERATION + 1, |_| {});
    fixture.samples(4);
    let (dir, _) = fixture.close();
    let segments = entries(&dir.path().join("journal"));
    assert_eq!(segments.iter().map(replay).collect::<Vec<_>>(), [3, 5]);
}

#[test]
fn flush_and_drop_both_write_all_entries() {
    let mut fixture = Fixture::new(|_| {});
    fixture.samples(2);
    let Fixture { dir, journal, writer, mut core, mut tape, .. } = fixture;
    let running = std::thread::spawn(move || writer.run());
    assert!(journal.flush(Duration::from_secs(60)));
    let folder = dir.path().join("journal");
    assert_eq!(replay(&entries(&folder)[0]), 3);
    let now = Now { mono: Mono(9), wall_ms: 9 };
    let mut out = Vec::new();
    let turn = Turn::begin(&mut tape, &core, now, &Input::Tick);
    core.step(now, Input::Tick, &mut out);
    turn.end(&out);
    drop((journal, tape));
    running.join().unwrap();
    let entries = entries(&folder);
    assert_eq!(replay(&entries[0]), 4);
    assert!(!entries[0].iter().any(|entry| matches!(entry, Entry::Closed(_))));
}
