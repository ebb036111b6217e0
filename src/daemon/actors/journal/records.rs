//! Writes decision records as JSON lines to rotating files.

use std::io::Write;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

use seam_config::RecordsConfig;
use seam_cores::policy::record::DecisionRecord;
use seam_types::model::{Generation, NodeName};

use super::outage::Outage;
use super::output::Output;
use super::queue::RECORDS_QUEUE;
use super::retention;
use crate::folder;
use crate::metrics::Metrics;

/// Interval between syncs, and between checks that the file still exists.
const SYNC_INTERVAL: Duration = Duration::from_secs(1);

/// The record files of one incarnation. The first decision creates the first file.
pub(super) struct RecordFiles {
    node: NodeName,
    generation: Generation,
    config: RecordsConfig,
    metrics: Arc<Metrics>,
    /// The number of the next file.
    next: u64,
    open: Option<Output>,
    /// Lines that have not reached the file yet.
    unwritten: u64,
    outage: Outage,
}

impl RecordFiles {
    pub(super) fn new(node: NodeName, generation: Generation, config: RecordsConfig, metrics: Arc<Metrics>) -> Self {
        let outage = Outage::new("decision record");
        Self { node, generation, config, metrics, next: 0, open: None, unwritten: 0, outage }
    }

    pub(super) fn write_record(&mut self, record: &DecisionRecord, now: Instant) {
        if self.open.is_none() && !self.outage.is_backing_off(now) {
            self.open_next();
        }
        let Some(output) = &mut self.open else { return self.metrics.dropped(RECORDS_QUEUE) };
        // Serialising to memory cannot fail, because a record has only string keys.
        if serde_json::to_writer(&mut *output, record)
            .and_then(|()| output.write_all(b"\n").map_err(serde_json::Error::io))
            .is_err()
        {
            return self.metrics.dropped(RECORDS_QUEUE);
        }
        self.unwritten += 1;
        if output.len() >= self.config.rotate {
            self.sync();
            self.open = None;
        } else if output.is_full() {
            self.write_out();
        }
    }

    /// Writes the buffer to the file.
    pub(super) fn write_out(&mut self) {
        let Some(output) = &mut self.open else { return };
        match output.write_out() {
            Ok(_) => self.unwritten = 0,
            Err(error) => self.fail(&error),
        }
    }

    /// Writes the buffer and syncs the file.
    pub(super) fn sync(&mut self) {
        self.write_out();
        let Some(output) = &mut self.open else { return };
        match output.sync() {
            Ok(()) => self.outage.record_success(output.path()),
            Err(error) => self.fail(&error),
        }
    }

    /// Syncs when due, and checks that the file is still in place.
    pub(super) fn tick(&mut self, now: Instant) {
        if self.open.as_ref().is_none_or(|output| now.saturating_duration_since(output.synced()) < SYNC_INTERVAL) {
            return;
        }
        self.sync();
        if let Some(output) = self.open.take_if(|output| !output.is_in_place()) {
            let path = output.path().display();
            tracing::warn!(%path, "decision record file was deleted, moved or truncated; starting a new one");
        }
    }

    fn open_next(&mut self) {
        let name = format!("decisions-{}-{}-{:06}.jsonl", self.node, self.generation, self.next);
        let path = self.config.dir.join(name);
        match folder::make(&self.config.dir).and_then(|()| Output::create(path.clone())) {
            Ok(output) => {
                self.next += 1;
                let limit = self.config.retain.saturating_sub(self.config.rotate);
                retention::trim(files(&self.config.dir, &self.node), output.path(), limit);
                self.open = Some(output);
            }
            Err(error) => self.outage.record_failure(&path, &error, Instant::now()),
        }
    }

    fn fail(&mut self, error: &std::io::Error) {
        let Some(output) = self.open.take() else { return };
        self.metrics.dropped_many(RECORDS_QUEUE, std::mem::take(&mut self.unwritten));
        self.outage.record_failure(output.path(), error, Instant::now());
    }
}

/// A node's record files, oldest first. Other file names are ignored.
fn files(dir: &Path, node: &NodeName) -> Vec<PathBuf> {
    let named = |path: PathBuf| {
        let (rest, number) = path.file_name()?.to_str()?.strip_suffix(".jsonl")?.rsplit_once('-')?;
        let (name, generation) = rest.strip_prefix("decisions-")?.rsplit_once('-')?;
        let generation: Generation = generation.parse().ok()?;
        let number: u64 = number.parse().ok()?;
        (name == node.as_str()).then_some((generation, number, path))
    };
    let Ok(entries) = dir.read_dir() else { return Vec::new() };
    let mut found: Vec<_> = entries.filter_map(|entry| named(entry.ok()?.path())).collect();
    found.sort();
    found.into_iter().map(|(_, _, path)| path).collect()
}
