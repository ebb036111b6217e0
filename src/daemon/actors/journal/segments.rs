//! Writes and rotates the journal segments of one incarnation.
//!
//! ```text
//!                 size, age, moved away                  backoff over
//! open ──────────────────────────────────▶ next segment ◀──────────── outage
//!   │                                                                    ▲
//!   └──── write fails: the buffered entries are lost ────────────────────┘
//! ```
//!
//! Once a step of a core is dropped, that core's later steps are dropped too. Recording resumes with a gap entry and a
//! new snapshot.
//!
//! The recorders are notified of a new segment before it is opened. Steps that were already queued are written to it
//! ahead of any snapshot, and their timestamps are no later than the one in its header. Every later step follows its
//! core's snapshot.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Instant;

use seam_config::JournalConfig;
use seam_cores::host::Heard;
use seam_journal::{Entry, Header, Input, Part, Said, Writer, list, segment_name};
use seam_types::core::Now;
use seam_types::model::{Generation, NodeName};

use super::epoch::{Epoch, next_epoch};
use super::lost::{Losses, Lost};
use super::outage::Outage;
use super::output::{self, Output};
use super::queue::{RecordedStep, Resumed};
use super::retention;
use crate::clock::Clock;
use crate::folder::Folder;
use crate::metrics::{JOURNAL_QUEUE, Metrics};

/// The incarnation's details, written to every segment header.
pub(super) struct Incarnation {
    pub(super) node: NodeName,
    pub(super) generation: Generation,
    pub(super) config_hash: Box<dyn Fn() -> String + Send>,
    pub(super) clock: Clock,
}

/// The segments of one incarnation.
pub(super) struct Segments {
    incarnation: Incarnation,
    config: JournalConfig,
    folder: Folder,
    epoch: Epoch,
    metrics: Arc<Metrics>,
    /// External events dropped since the last recorded one.
    missed: Arc<AtomicU64>,
    /// The number of the next segment.
    next: u64,
    /// Opening a segment has been attempted.
    has_tried_open: bool,
    open: Option<Open>,
    /// Dropped steps that no gap entry covers yet.
    lost: Losses,
    outage: Outage,
    scratch: Vec<u8>,
}

/// The segment being written.
struct Open {
    writer: Writer<Output>,
    /// Steps that are still buffered.
    unwritten: Losses,
    /// The dropped steps whose gap entries are still buffered. A gap entry reports a run of dropped steps, and `gaps`
    /// is the number of such entries in the buffer.
    unwritten_gaps: Losses,
    gaps: u64,
    /// External events that are still buffered.
    unwritten_events: u64,
    /// Bytes of the snapshots in this segment.
    snapshots: u64,
    /// Bytes of the retention limit that are reserved for this segment.
    reserved: u64,
}

impl Segments {
    pub(super) fn new(
        incarnation: Incarnation,
        config: JournalConfig,
        folder: Folder,
        epoch: Epoch,
        (metrics, missed): (Arc<Metrics>, Arc<AtomicU64>),
    ) -> Self {
        Self {
            incarnation,
            config,
            folder,
            epoch,
            metrics,
            missed,
            next: 0,
            has_tried_open: false,
            open: None,
            lost: Losses::default(),
            outage: Outage::new(JOURNAL_QUEUE),
            scratch: Vec::new(),
        }
    }

    pub(super) fn write_step(&mut self, step: Box<dyn RecordedStep>) {
        let part = step.part();
        let now = step.now();
        if self.open.is_none() || self.lost.has(part) {
            return self.drop_step(part, now);
        }
        let entry = step.entry(&mut self.scratch);
        if self.append(&entry) {
            self.open.iter_mut().for_each(|open| open.unwritten.add(part, now))
        } else {
            self.drop_step(part, now)
        }
        self.flush_or_rotate();
    }

    pub(super) fn write_snapshot(&mut self, Resumed { snapshot, now, lost }: Resumed) {
        let part = snapshot.part();
        self.lost.merge(part, lost);
        if !self.write_gap(part, now) {
            return;
        }
        // Write the snapshot as a pack (a batch of entries) of its own, so that its size on disk can be measured.
        let before = self.packed_bytes();
        if self.append(&Entry::Snapshot(snapshot)) {
            let bytes = self.packed_bytes().saturating_sub(before);
            self.open.iter_mut().for_each(|open| open.snapshots += bytes);
        }
        self.flush_or_rotate();
    }

    /// Writes an external event, or drops it if no segment is open.
    pub(super) fn write_event(&mut self, now: Now, event: Heard) {
        if self.append(&Entry::Heard(event, now)) {
            self.open.iter_mut().for_each(|open| open.unwritten_events += 1)
        } else {
            self.drop_events(1)
        }
        self.flush_or_rotate();
    }

    /// Counts dropped external events. The count is recorded with the next event.
    fn drop_events(&mut self, count: u64) {
        self.missed.fetch_add(count, Ordering::Relaxed);
        self.metrics.dropped_many(JOURNAL_QUEUE, count);
    }

    /// Counts steps that a recorder dropped just before it stopped or its core panicked. Dropped steps are normally
    /// reported with the next snapshot, but this recorder will send none.
    pub(super) fn add_lost(&mut self, part: Part, lost: Lost) {
        self.lost.merge(part, Some(lost));
    }

    pub(super) fn write_panic(&mut self, input: Input, now: Now) {
        self.write_gap(input.part(), now);
        self.append(&Entry::Panicked(input, now));
    }

    /// Writes the buffer to the file.
    pub(super) fn write_out(&mut self) {
        let Some(open) = &mut self.open else { return };
        match open.writer.flush().and_then(|()| open.writer.get_mut().write_out()) {
            Ok(bytes) => {
                open.unwritten = Losses::default();
                open.unwritten_gaps = Losses::default();
                open.unwritten_events = 0;
                self.metrics.journal_written(bytes, std::mem::take(&mut open.gaps));
            }
            Err(error) => self.fail(&error),
        }
    }

    /// Writes the buffer and syncs the file.
    pub(super) fn sync(&mut self) {
        self.write_out();
        let Some(open) = &mut self.open else { return };
        let output = open.writer.get_mut();
        match output.sync() {
            Ok(()) => self.outage.record_success(output.path()),
            Err(error) => self.fail(&error),
        }
    }

    /// Runs periodic work: sync, rotation by age, and retry after a failure.
    pub(super) fn tick(&mut self, now: Instant) {
        let Some(open) = &self.open else {
            if !self.outage.is_backing_off(now) {
                self.open_next();
            }
            return;
        };
        let output = open.writer.get_ref();
        let due = now.saturating_duration_since(output.synced()) >= self.config.fsync;
        let old = now.saturating_duration_since(output.opened()) >= self.config.max_age;
        if due {
            self.sync();
            let moved = |open: &&Open| !open.writer.get_ref().is_in_place();
            if let Some(open) = self.open.as_ref().filter(moved) {
                let path = open.writer.get_ref().path().display();
                tracing::warn!(%path, "journal segment was deleted, moved or truncated; starting a new one");
                self.open_next();
                return;
            }
        }
        if old {
            self.rotate();
        }
    }

    /// Records a clean shutdown.
    pub(super) fn close(mut self) {
        let now = self.incarnation.clock.now();
        for &part in Part::ALL {
            self.write_gap(part, now);
        }
        self.append(&Entry::Closed(now));
        self.sync();
    }

    /// Redirects further writes to `file`.
    #[cfg(test)]
    pub(super) fn replace_file(&mut self, file: std::fs::File) {
        self.open.iter_mut().for_each(|open| open.writer.get_mut().replace_file(file.try_clone().unwrap()));
    }

    /// Finishes the current pack of entries, and returns the segment's size in bytes.
    fn packed_bytes(&mut self) -> u64 {
        let Some(open) = &mut self.open else { return 0 };
        // This only writes to the buffer, so it cannot fail.
        let _ = open.writer.flush();
        open.writer.written()
    }

    fn drop_step(&mut self, part: Part, now: Now) {
        self.lost.add(part, now);
        self.metrics.dropped(JOURNAL_QUEUE);
    }

    /// Writes a gap entry if the core has dropped steps. Returns false if no segment is open.
    fn write_gap(&mut self, part: Part, until: Now) -> bool {
        let Some(open) = &mut self.open else { return false };
        if let Some(lost) = self.lost.take(part) {
            open.unwritten_gaps.merge(part, Some(lost));
            open.gaps += 1;
            self.append(&Entry::Gap(lost.gap(part, until)));
        }
        true
    }

    /// Appends an entry to the open segment. Returns false if the entry is too large or no segment is open.
    fn append(&mut self, entry: &Entry) -> bool {
        let Some(open) = &mut self.open else { return false };
        let appended = open.writer.append(entry);
        appended.inspect_err(|error| tracing::error!(%error, "journal append failed; dropping the entry")).is_ok()
    }

    /// Rotates the segment if it is full, or else writes the buffer to the file if the buffer is full. A segment is
    /// full at `segment_size` or at twice the size of its snapshots, whichever is larger. Otherwise large snapshots
    /// would fill every new segment at once.
    fn flush_or_rotate(&mut self) {
        let Some(open) = &mut self.open else { return };
        let written = open.writer.written();
        let full = written >= self.config.segment_size.max(open.snapshots.saturating_mul(2));
        if written > open.reserved {
            open.reserved = written.saturating_add(self.config.segment_size);
            let path = open.writer.get_ref().path().to_owned();
            let reserved = open.reserved;
            self.trim(&path, reserved);
        }
        let Some(open) = &self.open else { return };
        if full {
            self.rotate()
        } else if open.writer.get_ref().is_full() {
            self.write_out()
        }
    }

    fn rotate(&mut self) {
        self.sync();
        if self.open.is_some() {
            self.open_next();
        }
    }

    /// Opens the next segment.
    fn open_next(&mut self) {
        // Assume that the new segment will be about as large as the previous one.
        let reserved = self.packed_bytes().max(self.config.segment_size);
        self.open = None;
        let first = !std::mem::replace(&mut self.has_tried_open, true);
        let path =
            self.folder.path().join(segment_name(&self.incarnation.node, self.incarnation.generation, self.next));
        // Start a new epoch, which makes every core send a snapshot. The first segment needs no new epoch, because each
        // core begins with a snapshot anyway.
        if !first {
            next_epoch(&self.epoch);
        }
        // Delete old segments first, because a full disk has no room for the new one until they are gone.
        self.trim(&path, reserved);
        match self.create(path.clone()) {
            Ok(writer) => {
                self.next += 1;
                let (unwritten, unwritten_gaps) = Default::default();
                self.open = Some(Open {
                    writer,
                    unwritten,
                    unwritten_gaps,
                    gaps: 0,
                    unwritten_events: 0,
                    snapshots: 0,
                    reserved,
                });
            }
            Err(error) => self.outage.record_failure(&path, &error, Instant::now()),
        }
    }

    /// Builds the header for a new file with the number `segment`.
    pub(super) fn header(&self, segment: u64) -> Header {
        Header {
            node: self.incarnation.node.clone(),
            generation: self.incarnation.generation,
            segment,
            build: seam_journal::BUILD.to_owned(),
            config_hash: (self.incarnation.config_hash)(),
            opened: self.incarnation.clock.now(),
            says: Said::KINDS.iter().map(ToString::to_string).collect(),
        }
    }

    fn create(&mut self, path: PathBuf) -> io::Result<Writer<Output>> {
        self.folder.renew().map_err(io::Error::other)?;
        let begun = Writer::begin(Output::create(path.clone())?, &self.header(self.next))
            .and_then(|mut writer| Ok((writer.get_mut().write_out()?, writer)));
        // A segment without a header is useless.
        let (written, writer) = begun.inspect_err(|_| output::discard(&path))?;
        self.metrics.journal_written(written, 0);
        Ok(writer)
    }

    /// Deletes the oldest segments of this node, so that `reserved` bytes of the one at `kept` fit within the retention
    /// limit.
    fn trim(&self, kept: &Path, reserved: u64) {
        let Ok(segments) = list(self.folder.path()) else { return };
        let own = segments.into_iter().filter(|segment| segment.node == self.incarnation.node);
        let limit = self.config.retain.saturating_sub(reserved);
        retention::trim(own.map(|segment| segment.path), kept, limit);
    }

    /// Closes the segment after a failed write, and counts the buffered entries as dropped.
    fn fail(&mut self, error: &io::Error) {
        let Some(mut open) = self.open.take() else { return };
        open.unwritten_gaps.move_into(&mut self.lost);
        let lost = open.unwritten.move_into(&mut self.lost);
        self.metrics.dropped_many(JOURNAL_QUEUE, lost);
        self.drop_events(open.unwritten_events);
        self.outage.record_failure(open.writer.get_ref().path(), error, Instant::now());
    }
}
