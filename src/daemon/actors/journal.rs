//! The agent's journal writer: records every core's steps (`Turn`) and every decision in files.
//!
//! ```text
//! owner of a core ──▶ recorder ──┐
//! owner of a core ──▶ recorder ──┼──▶ bounded queue ──▶ writer's thread ──┬──▶ segments (input logs)
//! the router ──────▶ recorder ───┤                                        ├──▶ routing log
//! policy's effects ── decided ───┘                                        └──▶ JSON lines (decisions)
//! ```
//!
//! A core's owner only clones each step's input and outputs. The writer thread does the rest: encoding, digests,
//! writes, rotation and retention. It polls the queue, because a wakeup would cost each sender some microseconds.
//! Entries that do not fit the queue or the disk are dropped and counted: routing never waits for the journal.

mod control;
mod epoch;
mod lost;
mod outage;
mod output;
mod queue;
mod recorder;
mod records;
mod repair;
mod retention;
mod routing_files;
mod routing_recorder;
mod segments;
mod tape;
#[cfg(test)]
mod tests;
mod weight;
mod writer;

use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use seam_config::{JournalConfig, RecordsConfig};
use seam_cores::host::Heard;
use seam_cores::policy::record::DecisionRecord;
use seam_types::core::Now;
use seam_types::model::{Generation, NodeName};

use crate::clock::Clock;
use crate::folder::{self, Folder};
use crate::metrics::{JOURNAL_QUEUE, Metrics};
use control::Control;
pub(crate) use control::flush_all;
use queue::{RECORDS_QUEUE, Sender};
use recorder::Recorder;
use records::RecordFiles;
use routing_files::RoutingFiles;
pub(crate) use routing_recorder::RoutingRecorder;
use segments::Segments;
use writer::Writer;

pub use crate::folder::FolderError;
pub use tape::{Tape, TapeOf, Turn};
pub use weight::Recorded;

/// The config key of the journal's directory.
const DIR: &str = "journal.dir";

/// Settings for the journal and the decision records.
pub struct Settings {
    /// The node's name.
    pub node: NodeName,
    /// `[journal]`; `None` disables the journal.
    pub journal: Option<JournalConfig>,
    /// `[records]`; `None` disables decision records.
    pub records: Option<RecordsConfig>,
    /// Returns the fingerprint of the current configuration.
    pub config_hash: Box<dyn Fn() -> String + Send>,
}

/// A journal that has locked its directory but has not started yet. It can start once the generation of this
/// incarnation is known.
pub struct Prepared {
    settings: Settings,
    folder: Option<Folder>,
    metrics: Arc<Metrics>,
    clock: Clock,
    has_routing_log: bool,
}

/// A running journal. Clones share it; it stops when the last clone and the last input log are dropped.
#[derive(Clone)]
pub struct Journal {
    sender: Sender,
    metrics: Arc<Metrics>,
    has_input_logs: bool,
    has_records: bool,
    /// External events dropped since the last recorded one.
    missed: Arc<AtomicU64>,
    /// The flag with which the writer asks for a snapshot of the router. `None` if there is no routing log.
    wants_routing_snapshot: Option<Arc<AtomicBool>>,
}

/// Creates and locks the directories, and repairs a torn end of the previous incarnation's newest segment. Returns
/// `None` if neither the journal nor decision records are configured.
///
/// # Errors
/// A directory cannot be created or locked.
pub fn prepare(settings: Settings, metrics: Arc<Metrics>) -> Result<Option<Prepared>, FolderError> {
    prepare_with(settings, metrics, Clock::start(), None)
}

/// As [`prepare`], with the clock of the agent's cores. `held` is a directory that the agent has already locked, and
/// may be the journal's own.
pub(crate) fn prepare_with(
    settings: Settings,
    metrics: Arc<Metrics>,
    clock: Clock,
    held: Option<&Folder>,
) -> Result<Option<Prepared>, FolderError> {
    if settings.journal.is_none() && settings.records.is_none() {
        return Ok(None);
    }
    let hold = |JournalConfig { dir, .. }: &JournalConfig| match held {
        Some(held) => held.hold_also(DIR, dir),
        None => Folder::hold(DIR, dir, &settings.node),
    };
    let folder = settings.journal.as_ref().map(hold).transpose()?;
    if let Some(folder) = &folder {
        repair::repair(folder.path(), &settings.node);
    }
    if let Some(records) = &settings.records {
        let path = &records.dir;
        folder::make(path).map_err(|source| FolderError::Io { key: "records.dir", path: path.clone(), source })?;
    }
    Ok(Some(Prepared { settings, folder, metrics, clock, has_routing_log: false }))
}

impl Prepared {
    /// Adds a routing log to the journal. It gets half of `journal.retain`.
    pub(crate) fn with_routing_log(self) -> Self {
        Self { has_routing_log: true, ..self }
    }

    /// Starts the writer.
    ///
    /// # Errors
    /// The thread cannot be spawned.
    pub fn begin(self, generation: Generation) -> io::Result<Journal> {
        let (journal, writer) = self.assemble(generation);
        journal.sender.control.register();
        std::thread::Builder::new().name("seam-journal".to_owned()).spawn(move || writer.run())?;
        Ok(journal)
    }

    /// Builds the journal and its writer without starting the writer.
    fn assemble(self, generation: Generation) -> (Journal, Writer) {
        let Self { settings, folder, metrics, clock, has_routing_log } = self;
        let Settings { node, mut journal, records, config_hash } = settings;
        let wants_routing_snapshot = (has_routing_log && journal.is_some()).then(|| Arc::new(AtomicBool::new(true)));
        let routing_files = journal.as_mut().zip(wants_routing_snapshot.clone()).map(|(journal, wants_snapshot)| {
            journal.retain /= 2;
            // Cap the segment size, so that two files fit within each half of the retention limit: the journal's half
            // and the routing log's half. With room for only one file, a restart would delete the log of the previous
            // run.
            journal.segment_size = journal.segment_size.min(journal.retain / 2);
            RoutingFiles::new(journal.clone(), metrics.clone(), wants_snapshot)
        });
        let (sender, queue) = queue::queue(Arc::new(Control::default()));
        let missed: Arc<AtomicU64> = Arc::default();
        let has_input_logs = journal.is_some();
        let has_records = records.is_some();
        let incarnation = segments::Incarnation { node: node.clone(), generation, config_hash, clock };
        let segments = journal.zip(folder).map(|(journal, folder)| {
            let epoch = sender.epoch.clone();
            Segments::new(incarnation, journal, folder, epoch, (metrics.clone(), missed.clone()))
        });
        let record_files = records.map(|records| RecordFiles::new(node, generation, records, metrics.clone()));
        let writer = Writer::new(queue, segments, record_files, routing_files, sender.control.clone());
        (Journal { sender, metrics, has_input_logs, has_records, missed, wants_routing_snapshot }, writer)
    }
}

impl Journal {
    /// The input log for one core, or `None` if the journal is disabled. Attach it before the core's first step.
    #[must_use]
    pub fn tape<C: Recorded>(&self) -> TapeOf<C> {
        if !self.has_input_logs {
            return None;
        }
        Some(Box::new(Recorder::<C>::new(self.sender.clone(), self.metrics.clone())))
    }

    /// The recorder for the router, or `None` without a routing log.
    pub(crate) fn routing_recorder(&self) -> Option<RoutingRecorder> {
        Some(RoutingRecorder::new(self.sender.clone(), self.metrics.clone(), self.wants_routing_snapshot.clone()?))
    }

    /// Queues a decision record.
    pub fn decided(&self, record: &Arc<DecisionRecord>) {
        if !self.has_records {
            return;
        }
        let reservation = self.sender.reserve(weight::record_bytes(record));
        let sent = reservation
            .is_some_and(|reservation| self.sender.send(reservation, queue::Message::Decision(Arc::clone(record))));
        if !sent {
            self.metrics.dropped(RECORDS_QUEUE);
        }
    }

    /// Queues an external event.
    pub(crate) fn record_event(&self, now: Now, event: impl FnOnce() -> Heard) {
        if !self.has_input_logs {
            return;
        }
        let Some(mut reservation) = self.sender.reserve(size_of::<Heard>()) else {
            self.missed.fetch_add(1, Ordering::Relaxed);
            return self.metrics.dropped(JOURNAL_QUEUE);
        };
        let missed = self.missed.swap(0, Ordering::Relaxed);
        if missed > 0 {
            let message = queue::Message::Event(Box::new((now, Heard::Missed(missed))));
            // Ignore a failure: if the writer is gone, sending the event itself fails too and reports it.
            let _ = self.sender.send(self.sender.force_reserve(0), message);
        }
        let event = event();
        reservation.grow(weight::event_bytes(&event));
        if !self.sender.send(reservation, queue::Message::Event(Box::new((now, event)))) {
            self.metrics.dropped(JOURNAL_QUEUE);
        }
    }

    /// Waits until all earlier entries are written and synced. Returns false if that takes longer than `limit`.
    #[must_use]
    pub fn flush(&self, limit: Duration) -> bool {
        self.sender.control.flush(limit)
    }

    /// Writes all earlier entries, records a clean shutdown and stops the writer. Returns false if that takes longer
    /// than `limit`. Later entries are discarded.
    #[must_use]
    pub fn close(&self, limit: Duration) -> bool {
        self.sender.control.close(limit)
    }
}
