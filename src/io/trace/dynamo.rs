//! Reads the request trace of Dynamo's frontend: JSON lines, plain or gzip, in rotated files (segments).

mod record;
mod segment;
mod workers;

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

use super::TraceError;
pub use record::Record;
pub use segment::Remainder;
use segment::Segment;
pub(super) use segment::{arrivals, is_event};
pub use workers::WorkerNames;

/// The maximum number of segments that may overlap in time. Each frontend writes one segment at a time.
const MAX_OPEN_SEGMENTS: usize = 256;

/// The files of one trace, from any number of frontends.
#[derive(Debug)]
pub struct DynamoTrace {
    files: Vec<PathBuf>,
}

impl DynamoTrace {
    /// Finds the trace in these files and directories. Returns `None` if none of them contains a Dynamo trace.
    #[must_use]
    pub fn find(paths: &[PathBuf]) -> Option<Self> {
        let mut files = Vec::new();
        let mut is_found = false;
        for path in paths {
            let segments = segments_in(path);
            is_found |= !segments.is_empty() || segment::is_dynamos(path);
            if segments.is_empty() {
                files.push(path.clone());
            } else {
                files.extend(segments);
            }
        }
        let mut seen = BTreeSet::new();
        files.retain(|file| seen.insert(file.canonicalize().unwrap_or_else(|_| file.clone())));
        if is_found { Some(Self { files }) } else { None }
    }

    /// The trace's segment files.
    #[must_use]
    pub fn files(&self) -> &[PathBuf] {
        &self.files
    }

    /// Merges the segments, and calls `take` for each request in the order in which the requests ended. A segment's
    /// file is kept open only while the merge is within that segment's time range.
    pub fn read(&self, mut take: impl FnMut(Record)) -> Result<Remainder, TraceError> {
        let mut remainder = Remainder::default();
        let mut waiting = Vec::new();
        for file in &self.files {
            let first = Segment::open(file)?.next_record(&mut Remainder::default())?;
            waiting.push((first.map_or(0.0, |record| record.written_ms), file));
        }
        waiting.sort_by(|a, b| b.0.total_cmp(&a.0).then(b.1.cmp(a.1)));
        let mut open = Vec::<(Record, Segment)>::new();
        loop {
            let times = open.iter().map(|(record, _)| record.written_ms).enumerate();
            let earliest = times.min_by(|a, b| a.1.total_cmp(&b.1));
            let is_due = |first_ms: f64| earliest.is_none_or(|(_, ms)| first_ms < ms && open.len() < MAX_OPEN_SEGMENTS);
            let mut segment = match (waiting.pop_if(|(first_ms, _)| is_due(*first_ms)), earliest) {
                (Some((_, file)), _) => Segment::open(file)?,
                (None, Some((at, _))) => {
                    let (record, segment) = open.swap_remove(at);
                    take(record);
                    segment
                }
                (None, None) => return Ok(remainder),
            };
            if let Some(record) = segment.next_record(&mut remainder)? {
                open.push((record, segment));
            }
        }
    }
}

/// The segments in a directory, by name.
fn segments_in(directory: &Path) -> Vec<PathBuf> {
    let entries = directory.read_dir().into_iter().flatten().flatten();
    let mut files = Vec::from_iter(entries.map(|entry| entry.path()));
    files.retain(|file| file.file_name().is_some_and(|name| name.to_string_lossy().contains(".jsonl")));
    if !files.iter().any(|file| segment::is_dynamos(file)) {
        return Vec::new();
    }
    // Keep every `.gz` file. An empty or damaged segment cannot be recognised by its content, and must not be skipped
    // silently.
    files.retain(|file| file.extension().is_some_and(|it| it == "gz") || segment::is_dynamos(file));
    files.sort();
    files
}
