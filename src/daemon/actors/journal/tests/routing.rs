//! The routing log's files: rotation, retention and losses.

use seam_engines::{EngineStatus, Model};
use seam_journal::routing::RoutingEntry;
use seam_router::{Address, Router, StatusUpdate};

use super::super::queue::MAX_ENTRIES;
use super::*;

/// A recorder of a router's steps, and the writer that stores them.
struct Recording {
    dir: TempDir,
    metrics: Arc<Metrics>,
    recorder: RoutingRecorder,
    writer: Writer,
    now: Mono,
}

impl Recording {
    fn new(change: impl FnOnce(&mut JournalConfig)) -> Self {
        let dir = TempDir::new().unwrap();
        let metrics = Arc::new(Metrics::new("mesh", 8));
        let mut journal = config(dir.path());
        change(&mut journal);
        let settings =
            Settings { node: node(), journal: Some(journal), records: None, config_hash: Box::new(String::new) };
        let prepared = prepare(settings, metrics.clone()).unwrap().unwrap().with_routing_log();
        let (journal, writer) = prepared.assemble(GENERATION);
        Self { dir, metrics, recorder: journal.routing_recorder().unwrap(), writer, now: Mono(0) }
    }

    fn step(&mut self, count: usize) {
        for _ in 0..count {
            self.now.0 += 1;
            let now = Now { mono: self.now, wall_ms: 0 };
            let input = seam_router::Input::Tick;
            self.recorder.snapshot_if_due(&Router::default(), self.now);
            self.recorder.record(RoutingEntry::Step { now, input, decision: None }, self.now);
        }
    }

    fn write(&mut self, now: Instant) {
        while self.writer.round(now).1 {}
    }

    fn paths(&self) -> Vec<PathBuf> {
        let paths = self.dir.path().read_dir().unwrap().map(|entry| entry.unwrap().path());
        let mut paths: Vec<_> = paths.filter(|path| seam_journal::routing::named(path.clone()).is_some()).collect();
        paths.sort();
        paths
    }

    /// Returns two numbers for each file: the dropped entries that its snapshot reports, and the steps in the file.
    fn files(&self) -> Vec<(u64, usize)> {
        let read = |path| {
            let mut reader = Reader::open(BufReader::new(File::open(path).unwrap())).unwrap();
            let Some(RoutingEntry::Snapshot { lost, .. }) = reader.next_routing().unwrap().map(|it| it.entry) else {
                panic!("no snapshot")
            };
            (lost, std::iter::from_fn(|| reader.next_routing().unwrap()).count())
        };
        self.paths().iter().map(read).collect()
    }
}

#[test]
fn rotation_loses_no_step_and_retention_keeps_half_of_the_limit() {
    let segment_size = 16 << 10;
    let retain = 256 << 10;
    let mut recording = Recording::new(|config| (config.segment_size, config.retain) = (segment_size, retain));
    let record = |recording: &mut Recording, rounds| {
        for _ in 0..rounds {
            recording.step(100);
            recording.write(Instant::now());
        }
    };
    record(&mut recording, 100);
    let files = recording.files();
    assert!(files.len() > 1 && files.iter().all(|(lost, _)| *lost == 0), "{files:?}");
    assert_eq!(files.iter().map(|(_, steps)| steps).sum::<usize>(), 10_000);
    let first = recording.paths().remove(0);
    record(&mut recording, 500);
    let bytes: u64 = recording.paths().iter().map(|path| path.metadata().unwrap().len()).sum();
    assert!(!first.exists() && (retain / 4..=retain / 2 + 1_024).contains(&bytes), "{bytes}");
}

#[test]
fn the_smallest_retention_keeps_the_previous_file() {
    let mut recording = Recording::new(|config| (config.segment_size, config.retain) = (64 << 10, 128 << 10));
    for _ in 0..2 {
        recording.step(10);
        recording.write(Instant::now());
        recording.write(Instant::now() + Duration::from_secs(7_200));
    }
    assert_eq!(recording.files(), [(0, 10), (0, 10)]);
}

#[test]
fn steps_that_find_the_queue_full_are_counted_in_the_next_file() {
    let mut recording = Recording::new(|_| {});
    // The snapshot takes one slot in the queue.
    recording.step(MAX_ENTRIES + 9);
    recording.write(Instant::now());
    recording.step(5);
    recording.now = recording.now.plus_ms(60_000);
    recording.step(3);
    recording.write(Instant::now());
    assert_eq!(recording.files(), [(0, MAX_ENTRIES - 1), (15, 3)]);
    assert_eq!([LOST, GAPS].map(|series| counted(&recording.metrics, series)), [15, 1]);
}

#[test]
fn a_file_that_cannot_be_created_is_retried_and_a_deleted_one_replaced() {
    let mut recording = Recording::new(|_| {});
    let first = recording.dir.path().join(format!("p0-{GENERATION}-000000.routing"));
    std::fs::create_dir(&first).unwrap();
    recording.step(4);
    recording.write(Instant::now());
    std::fs::remove_dir(&first).unwrap();
    let later = || Instant::now() + Duration::from_secs(120);
    recording.write(later());
    recording.step(2);
    recording.write(Instant::now());
    assert_eq!(recording.files(), [(4, 2)]);
    std::fs::remove_file(&first).unwrap();
    recording.write(later());
    recording.step(1);
    recording.write(Instant::now());
    assert_eq!(recording.files(), [(0, 1)]);
}

#[test]
fn files_beyond_the_retention_are_deleted_even_if_no_new_one_can_be_created() {
    let mut recording = Recording::new(|journal| (journal.retain, journal.segment_size) = (1 << 20, 1 << 16));
    let old = recording.dir.path().join(format!("p0-{}-000000.routing", GENERATION - 1));
    std::fs::write(&old, vec![0; 2 << 20]).unwrap();
    std::fs::create_dir(recording.dir.path().join(format!("p0-{GENERATION}-000000.routing"))).unwrap();
    recording.step(1);
    recording.write(Instant::now());
    assert!(!old.exists());
}

#[test]
fn an_unchanged_list_of_adapters_is_stored_once_and_read_each_time() {
    let mut recording = Recording::new(|_| {});
    recording.step(1);
    let adapter =
        |number: u64| Model { id: format!("{:016x}", number.wrapping_mul(0x9e37_79b9_7f4a_7c15)), ..Model::default() };
    let lists: Vec<Vec<Model>> = (0..200).map(|poll| (poll / 100..5_000).map(adapter).collect()).collect();
    for models in lists.clone() {
        let update = StatusUpdate {
            name: node(),
            agent: None,
            address: Address::default(),
            status: EngineStatus { models, ..EngineStatus::default() },
            poll_began: None,
            age_ms: 0,
            credentials: Default::default(),
        };
        let input = seam_router::Input::Status(Box::new(update));
        recording.recorder.record(RoutingEntry::Step { now: Now::default(), input, decision: None }, recording.now);
        recording.write(Instant::now());
    }
    let [path] = &recording.paths()[..] else { panic!("{:?}", recording.paths()) };
    assert!(path.metadata().unwrap().len() < 500_000);
    let mut reader = Reader::open(BufReader::new(File::open(path).unwrap())).unwrap();
    let mut read = Vec::new();
    while let Some(stored) = reader.next_routing().unwrap() {
        if let RoutingEntry::Step { input: seam_router::Input::Status(update), .. } = stored.entry {
            read.push(update.status.models);
        }
    }
    assert!(read == lists);
}
