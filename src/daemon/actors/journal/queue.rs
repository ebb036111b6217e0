//! The queue from the recorders to the writer. It is bounded by entries and by bytes, and the writer polls it.
//!
//! Capacity is reserved before outputs are cloned or a snapshot is taken. A step that does not fit costs only the clone
//! of its input, which is kept until the step ends in case it panics.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::mpsc::{self, Receiver, SyncSender, TryRecvError, TrySendError};

use seam_cores::host::Heard;
use seam_cores::policy::record::DecisionRecord;
use seam_journal::routing::RoutingEntry;
use seam_journal::{Entry, Input, Part, Snapshot};
use seam_types::core::Now;

use super::control::Control;
use super::epoch::{Epoch, first_epoch};
use super::lost::Lost;

/// The `queue` label of `seam_queue_dropped_total` for dropped decision records.
pub(super) const RECORDS_QUEUE: &str = "records";

/// Maximum number of queued entries.
pub(super) const MAX_ENTRIES: usize = 16_384;
/// Maximum estimated size of all queued entries.
pub(super) const MAX_BYTES: usize = 64 * 1024 * 1024;
/// Extra slots for the messages that each core sends at most once: `Lost` and `Panicked`.
const SLACK: usize = 16;

/// A message to the writer.
pub(super) enum Message {
    /// A core took a step.
    Step(Box<dyn RecordedStep>),
    /// Recording of a core starts or resumes from this snapshot.
    Snapshot(Box<Resumed>),
    /// A core panicked in this step.
    Panicked(Box<(Input, Now)>),
    /// A core's steps were dropped, and no snapshot follows.
    Lost(Part, Lost),
    /// An external event.
    Event(Box<(Now, Heard)>),
    /// A decision was made.
    Decision(Arc<DecisionRecord>),
    /// An entry of the routing log.
    Routing(Box<RoutingEntry>),
}

/// A recorded step, which the writer turns into an entry.
pub(super) trait RecordedStep: Send {
    fn part(&self) -> Part;
    fn now(&self) -> Now;
    /// Builds the journal entry. The contents of `scratch` are overwritten.
    fn entry(self: Box<Self>, scratch: &mut Vec<u8>) -> Entry;
}

/// A core's state before its next step.
pub(super) struct Resumed {
    pub(super) snapshot: Snapshot,
    pub(super) now: Now,
    /// Steps dropped before the snapshot.
    pub(super) lost: Option<Lost>,
}

/// A queued message, with the reservation that it holds until it is dropped.
pub(super) struct Queued {
    pub(super) message: Message,
    _reservation: Reservation,
}

#[derive(Default)]
struct Usage {
    entries: AtomicUsize,
    bytes: AtomicUsize,
}

/// A reservation of queue capacity, released on drop.
pub(super) struct Reservation {
    usage: Arc<Usage>,
    bytes: usize,
}

/// The sending end.
#[derive(Clone)]
pub(super) struct Sender {
    queue: SyncSender<Queued>,
    usage: Arc<Usage>,
    pub(super) epoch: Epoch,
    pub(super) control: Arc<Control>,
}

/// The writer's end.
pub(super) struct Queue(Receiver<Queued>);

pub(super) fn queue(control: Arc<Control>) -> (Sender, Queue) {
    let (sender, receiver) = mpsc::sync_channel(MAX_ENTRIES + SLACK);
    (Sender { queue: sender, usage: Arc::default(), epoch: first_epoch(), control }, Queue(receiver))
}

impl Sender {
    /// Reserves capacity for one entry, or returns `None` if it does not fit. An empty queue accepts any size.
    pub(super) fn reserve(&self, bytes: usize) -> Option<Reservation> {
        let reservation = self.force_reserve(bytes);
        let entries = self.usage.entries.load(Ordering::Relaxed);
        let all = self.usage.bytes.load(Ordering::Relaxed);
        (entries <= MAX_ENTRIES && (all <= MAX_BYTES || entries == 1)).then_some(reservation)
    }

    /// Reserves capacity for one entry, ignoring the limits.
    pub(super) fn force_reserve(&self, bytes: usize) -> Reservation {
        self.usage.entries.fetch_add(1, Ordering::Relaxed);
        self.usage.bytes.fetch_add(bytes, Ordering::Relaxed);
        Reservation { usage: self.usage.clone(), bytes }
    }

    /// Whether at least half of the capacity is free.
    pub(super) fn is_half_free(&self) -> bool {
        self.usage.entries.load(Ordering::Relaxed) <= MAX_ENTRIES / 2
            && self.usage.bytes.load(Ordering::Relaxed) <= MAX_BYTES / 2
    }

    /// Sends a message, using capacity that was reserved for it. Returns false if it is lost because the writer died.
    /// After a requested close, messages are discarded but do not count as lost.
    #[must_use]
    pub(super) fn send(&self, reservation: Reservation, message: Message) -> bool {
        match self.queue.try_send(Queued { message, _reservation: reservation }) {
            Ok(()) => true,
            // Not expected: a reservation guarantees a slot.
            Err(TrySendError::Full(_)) => false,
            Err(TrySendError::Disconnected(_)) => !self.control.has_died(),
        }
    }
}

impl Reservation {
    /// Adds bytes that were not known at the time of the reservation.
    pub(super) fn grow(&mut self, bytes: usize) {
        self.usage.bytes.fetch_add(bytes, Ordering::Relaxed);
        self.bytes += bytes;
    }
}

impl Drop for Reservation {
    fn drop(&mut self) {
        self.usage.entries.fetch_sub(1, Ordering::Relaxed);
        self.usage.bytes.fetch_sub(self.bytes, Ordering::Relaxed);
    }
}

impl Queue {
    /// The next entry. Fails if the queue is empty, with [`Disconnected`](TryRecvError::Disconnected) once all senders
    /// are gone.
    pub(super) fn next(&self) -> Result<Queued, TryRecvError> {
        self.0.try_recv()
    }
}
