//! Queues the router's steps for the journal's writer. It runs under the router's lock, and never waits.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use seam_journal::routing::RoutingEntry;
use seam_router::{Input, Router};
use seam_types::core::Mono;

use super::queue::{Message, Sender};
use crate::metrics::{JOURNAL_QUEUE, Metrics};

/// How long recording pauses after the queue was full, in milliseconds. The pause keeps recording from resuming too
/// often, because each resumption takes a snapshot of the router, which delays requests.
const PAUSE_MS: u64 = 5_000;
/// The assumed size of an engine's status, and of each model in it.
const STATUS_BYTES: usize = 4_096;
const MODEL_BYTES: usize = 256;
/// The assumed size of a request's record, and of each attempt in it.
const ATTEMPT_BYTES: usize = 1_024;

/// The sending end of a routing log.
pub(crate) struct RoutingRecorder {
    sender: Sender,
    metrics: Arc<Metrics>,
    /// Set by the writer when it needs a new file.
    wants_snapshot: Arc<AtomicBool>,
    /// The earliest time at which recording may resume with a new snapshot. It is set when an entry is dropped, and all
    /// further entries are dropped until that snapshot.
    paused_until: Option<Mono>,
    lost: u64,
}

impl RoutingRecorder {
    pub(super) fn new(sender: Sender, metrics: Arc<Metrics>, wants_snapshot: Arc<AtomicBool>) -> Self {
        Self { sender, metrics, wants_snapshot, paused_until: None, lost: 0 }
    }

    /// Begins a new file if one is needed. Call it before each step.
    pub(crate) fn snapshot_if_due(&mut self, router: &Router, now: Mono) {
        let is_due = match self.paused_until {
            Some(until) => now >= until && self.sender.is_half_free(),
            None => self.wants_snapshot.load(Ordering::Relaxed),
        };
        if let Some(reservation) = is_due.then(|| self.sender.reserve(0)).flatten() {
            self.wants_snapshot.store(false, Ordering::Relaxed);
            let snapshot = RoutingEntry::snapshot(router, self.lost);
            if self.sender.send(reservation, Message::Routing(Box::new(snapshot))) {
                (self.paused_until, self.lost) = (None, 0)
            } else {
                self.paused_until = Some(now.plus_ms(PAUSE_MS))
            }
        }
    }

    pub(crate) fn record(&mut self, entry: RoutingEntry, now: Mono) {
        let reservation = self.paused_until.is_none().then(|| self.sender.reserve(bytes_of(&entry))).flatten();
        if !reservation.is_some_and(|reservation| self.sender.send(reservation, Message::Routing(Box::new(entry)))) {
            self.paused_until.get_or_insert(now.plus_ms(PAUSE_MS));
            self.lost += 1;
            self.metrics.dropped(JOURNAL_QUEUE);
        }
    }
}

/// Estimates an entry's memory, for the limit of the queue.
fn bytes_of(entry: &RoutingEntry) -> usize {
    let input = match entry {
        RoutingEntry::Step { input, .. } => input,
        RoutingEntry::Response { ids, .. } => {
            return size_of::<RoutingEntry>() + ids.iter().map(String::len).sum::<usize>();
        }
        RoutingEntry::Request { record, .. } => return ATTEMPT_BYTES * (record.tries.len() + 1),
        RoutingEntry::Event { text, .. } => return size_of::<RoutingEntry>() + text.len(),
        RoutingEntry::Snapshot { .. } => return size_of::<RoutingEntry>(),
    };
    size_of::<RoutingEntry>()
        + match input {
            Input::Begin { demand, .. } | Input::Continue { demand, .. } => size_of_val(&*demand.blocks),
            Input::Peer(_, update) => update.block_count() * size_of::<u64>() + size_of_val(&*update.samples),
            Input::PeerPrefixes(.., blocks) => size_of_val(blocks.as_slice()),
            Input::Status(update) => STATUS_BYTES + MODEL_BYTES * update.status.models.len(),
            Input::StatusOfRemoved(_, status) => STATUS_BYTES + MODEL_BYTES * status.models.len(),
            _ => 0,
        }
}
