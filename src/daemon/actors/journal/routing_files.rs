//! Writes and rotates the files of the routing log.
//!
//! Every snapshot starts a new file. To rotate the log or recover from a failed write, the writer therefore asks the
//! recorder for a snapshot.

use std::io;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Instant;

use seam_config::JournalConfig;
use seam_journal::routing::{self, RoutingEntry};
use seam_journal::{Header, Writer};

use super::outage::Outage;
use super::output::{self, Output};
use super::retention;
use crate::metrics::{JOURNAL_QUEUE, Metrics};

/// The routing log of one incarnation.
pub(super) struct RoutingFiles {
    config: JournalConfig,
    metrics: Arc<Metrics>,
    wants_snapshot: Arc<AtomicBool>,
    /// A snapshot was asked for, and has not arrived.
    has_asked: bool,
    /// The number of the next file.
    next: u64,
    open: Option<Open>,
    /// The number of dropped entries that have not been reported in a file yet.
    lost: u64,
    outage: Outage,
}

struct Open {
    writer: Writer<Output>,
    /// The size in bytes at which the file is rotated.
    full_at: u64,
    /// Entries that are still buffered.
    unwritten: u64,
}

impl RoutingFiles {
    /// The flag `wants_snapshot` must already be true, so that the recorder's first entry is a snapshot.
    pub(super) fn new(config: JournalConfig, metrics: Arc<Metrics>, wants_snapshot: Arc<AtomicBool>) -> Self {
        let outage = Outage::new("routing log");
        Self { config, metrics, wants_snapshot, has_asked: true, next: 0, open: None, lost: 0, outage }
    }

    /// Writes one entry, starting a new file if it is a snapshot. `header` builds the file's header from its number.
    pub(super) fn write(&mut self, mut entry: RoutingEntry, header: impl FnOnce(u64) -> Header) {
        if let RoutingEntry::Snapshot { lost, .. } = &mut entry {
            self.sync();
            self.open = None;
            self.has_asked = false;
            self.lost += *lost;
            *lost = self.lost;
            return self.begin_file(&header(self.next), entry);
        }
        let Some(open) = &mut self.open else { return self.count_lost(1) };
        open.unwritten += 1;
        match open.writer.append_routing(entry) {
            Err(error) => self.fail(&error),
            Ok(()) if open.writer.get_ref().is_full() => self.write_out(),
            Ok(()) => {}
        }
    }

    /// Writes the buffer to the file. If the file is then full, asks the recorder for a snapshot, which starts the next
    /// file.
    pub(super) fn write_out(&mut self) {
        let Some(open) = &mut self.open else { return };
        match open.writer.flush().and_then(|()| open.writer.get_mut().write_out()) {
            Ok(bytes) => {
                open.unwritten = 0;
                self.metrics.journal_written(bytes, 0);
                if open.writer.written() >= open.full_at {
                    self.ask_for_snapshot();
                }
            }
            Err(error) => self.fail(&error),
        }
    }

    /// Writes the buffer and syncs the file.
    pub(super) fn sync(&mut self) {
        self.write_out();
        let Some(output) = self.open.as_mut().map(|open| open.writer.get_mut()) else { return };
        match output.sync() {
            Ok(()) => self.outage.record_success(output.path()),
            Err(error) => self.fail(&error),
        }
    }

    /// Runs periodic work: sync, rotation by age, and retry after a failure.
    pub(super) fn tick(&mut self, now: Instant) {
        let Some(output) = self.open.as_ref().map(|open| open.writer.get_ref()) else {
            if !self.outage.is_backing_off(now) {
                self.ask_for_snapshot();
            }
            return;
        };
        let is_sync_due = now.saturating_duration_since(output.synced()) >= self.config.fsync;
        let is_old = now.saturating_duration_since(output.opened()) >= self.config.max_age;
        if is_old || is_sync_due && !output.is_in_place() {
            self.ask_for_snapshot();
        }
        if is_sync_due {
            self.sync();
        }
    }

    fn ask_for_snapshot(&mut self) {
        if !std::mem::replace(&mut self.has_asked, true) {
            self.wants_snapshot.store(true, Ordering::Relaxed);
        }
    }

    fn begin_file(&mut self, header: &Header, snapshot: RoutingEntry) {
        let path = self.config.dir.join(routing::file_name(header));
        // Delete old files first, because a full disk has no room for the new one until they are gone.
        retention::trim(self.files(header), &path, self.config.retain.saturating_sub(self.config.segment_size));
        let begun = Output::create(path.clone()).and_then(|output| {
            let written = Writer::begin(output, header).and_then(|mut writer| {
                writer.append_routing(snapshot)?;
                writer.flush()?;
                Ok((writer.get_mut().write_out()?, writer))
            });
            // A file without its snapshot is useless.
            written.inspect_err(|_| output::discard(&path))
        });
        match begun {
            Ok((bytes, writer)) => {
                self.metrics.journal_written(bytes, u64::from(std::mem::take(&mut self.lost) > 0));
                // Let the file grow to at least twice the size of its snapshot. Otherwise a large snapshot would cause
                // constant rotation.
                let full_at = self.config.segment_size.max(bytes.saturating_mul(2));
                retention::trim(self.files(header), &path, self.config.retain.saturating_sub(full_at));
                self.next += 1;
                self.open = Some(Open { writer, full_at, unwritten: 0 });
            }
            Err(error) => self.outage.record_failure(&path, &error, Instant::now()),
        }
    }

    /// This node's files of all incarnations, oldest first.
    fn files(&self, header: &Header) -> impl Iterator<Item = PathBuf> {
        let entries = self.config.dir.read_dir().into_iter().flatten().flatten();
        let mut files: Vec<_> = entries.filter_map(|entry| routing::named(entry.path())).collect();
        files.sort();
        files.into_iter().filter(|file| file.node == header.node).map(|file| file.path)
    }

    fn count_lost(&mut self, entries: u64) {
        self.lost += entries;
        self.metrics.dropped_many(JOURNAL_QUEUE, entries);
    }

    fn fail(&mut self, error: &io::Error) {
        let Some(open) = self.open.take() else { return };
        self.count_lost(open.unwritten);
        self.outage.record_failure(open.writer.get_ref().path(), error, Instant::now());
    }
}
