//! The journal's writer thread, which polls the queue and writes segments, the routing log and decision records.

use std::sync::Arc;
use std::sync::mpsc::TryRecvError;
use std::time::{Duration, Instant};

use super::control::{Control, Requests};
use super::queue::{MAX_ENTRIES, Message, Queue};
use super::records::RecordFiles;
use super::routing_files::RoutingFiles;
use super::segments::Segments;

/// The interval at which the writer polls the queue after a write. While the queue stays empty, the interval doubles up
/// to `MAX_POLL`. That maximum is long enough to cost almost no CPU, and short enough that a burst of hundreds of
/// thousands of steps a second does not fill the queue.
const POLL: Duration = Duration::from_millis(10);
const MAX_POLL: Duration = Duration::from_millis(40);

/// Drains the queue into files.
pub(super) struct Writer {
    queue: Queue,
    segments: Option<Segments>,
    record_files: Option<RecordFiles>,
    routing_files: Option<RoutingFiles>,
    control: Arc<Control>,
}

/// The state of the queue after one round.
pub(super) enum QueueState {
    /// The queue is empty.
    Empty,
    /// More entries may be queued.
    Backlog,
    /// All senders are gone.
    Disconnected,
}

/// The pending flush and close requests. Each is stored with the number of rounds of writes that have passed since the
/// writer first saw it.
#[derive(Default)]
struct Pending {
    /// The oldest pending flush.
    flush: Option<(u64, u32)>,
    close: Option<u32>,
}

/// After this many rounds of writes, every entry that was queued before a flush or close request has been written, even
/// if more entries keep arriving. One round is not enough: it writes up to `MAX_ENTRIES` entries, but the queue can
/// hold `SLACK` more than that.
const ROUNDS: u32 = 2;

impl Pending {
    /// Called after each round of writes, with the `requests` that were read before it. Returns the number of the flush
    /// that can complete now, if any, and whether the writer can close now.
    fn round(&mut self, requests: &Requests, queue_state: &QueueState) -> (Option<u64>, bool) {
        if requests.close {
            self.close.get_or_insert(0);
        }
        if !matches!(queue_state, QueueState::Backlog) {
            self.flush = None;
            return (requests.due.then_some(requests.flush), requests.close);
        }
        let passed = |rounds: &mut u32| {
            *rounds += 1;
            *rounds >= ROUNDS
        };
        if requests.due {
            self.flush.get_or_insert((requests.flush, 0));
        }
        let flush = self.flush.take_if(|(_, rounds)| passed(rounds)).map(|(flush, _)| flush);
        (flush, self.close.as_mut().is_some_and(passed))
    }
}

/// Allocates and frees one large block, so that glibc keeps freed memory. By default, glibc trims the heap whenever 128
/// KiB are free at its top, but freeing a larger block raises that threshold.
///
/// This thread frees the cores' entries in bursts. If glibc trimmed the heap after each burst, the cores would fault in
/// fresh pages on their next steps, which triples the cost of recording a step.
fn keep_freed_memory() {
    drop(std::hint::black_box(vec![1_u8; FREED_ONCE]));
}

/// The size of the block that `keep_freed_memory` frees. It is larger than any burst of entries.
const FREED_ONCE: usize = 16 * 1024 * 1024;

impl Writer {
    pub(super) fn new(
        queue: Queue,
        segments: Option<Segments>,
        record_files: Option<RecordFiles>,
        routing_files: Option<RoutingFiles>,
        control: Arc<Control>,
    ) -> Self {
        Self { queue, segments, record_files, routing_files, control }
    }

    /// Runs until a close is requested or all senders are gone.
    pub(super) fn run(mut self) {
        keep_freed_memory();
        let control = self.control.clone();
        let mut pause = POLL;
        let mut pending = Pending::default();
        loop {
            // Read the requests before the queue, so that a flush covers every entry that preceded it.
            let requests = control.requests();
            let (queue_state, has_written) = self.round(Instant::now());
            let (flush, close) = pending.round(&requests, &queue_state);
            if let Some(flush) = flush {
                self.sync();
                control.mark_flushed(flush);
            }
            match queue_state {
                QueueState::Backlog | QueueState::Empty if close => break,
                QueueState::Backlog => {}
                QueueState::Empty => {
                    pause = if has_written { POLL } else { (pause * 2).min(MAX_POLL) };
                    std::thread::sleep(pause);
                }
                QueueState::Disconnected => {
                    self.sync();
                    drop(self);
                    return control.mark_ended();
                }
            }
        }
        self.close();
        control.mark_ended();
    }

    #[cfg(test)]
    pub(super) fn replace_file(&mut self, file: std::fs::File) {
        self.segments.as_mut().unwrap().replace_file(file);
    }

    /// Opens the first segment if necessary, and writes one entry.
    #[cfg(test)]
    pub(super) fn write_one(&mut self) {
        self.segments.iter_mut().for_each(|segments| segments.tick(Instant::now()));
        let queued = self.queue.next().ok().unwrap();
        self.dispatch(queued.message, Instant::now());
    }

    /// Runs periodic work and writes up to `MAX_ENTRIES` entries. Also returns whether there were any.
    pub(super) fn round(&mut self, now: Instant) -> (QueueState, bool) {
        // Tick first, so that a segment is open for the entries.
        self.segments.iter_mut().for_each(|segments| segments.tick(now));
        self.record_files.iter_mut().for_each(|record_files| record_files.tick(now));
        self.routing_files.iter_mut().for_each(|routing_files| routing_files.tick(now));
        let mut queue_state = QueueState::Backlog;
        let mut has_written = false;
        for _ in 0..MAX_ENTRIES {
            match self.queue.next() {
                Ok(queued) => {
                    self.dispatch(queued.message, now);
                    has_written = true;
                }
                Err(TryRecvError::Empty) => {
                    queue_state = QueueState::Empty;
                    break;
                }
                Err(TryRecvError::Disconnected) => {
                    queue_state = QueueState::Disconnected;
                    break;
                }
            }
        }
        self.segments.iter_mut().for_each(Segments::write_out);
        self.record_files.iter_mut().for_each(RecordFiles::write_out);
        self.routing_files.iter_mut().for_each(RoutingFiles::write_out);
        (queue_state, has_written)
    }

    fn dispatch(&mut self, message: Message, now: Instant) {
        if let Message::Decision(record) = message {
            return self.record_files.iter_mut().for_each(|record_files| record_files.write_record(&record, now));
        }
        let Some(segments) = &mut self.segments else { return };
        match message {
            Message::Step(step) => segments.write_step(step),
            Message::Snapshot(resumed) => segments.write_snapshot(*resumed),
            Message::Panicked(panicked) => segments.write_panic(panicked.0, panicked.1),
            Message::Lost(part, lost) => segments.add_lost(part, lost),
            Message::Event(event) => segments.write_event(event.0, event.1),
            Message::Routing(entry) => {
                if let Some(routing_files) = &mut self.routing_files {
                    routing_files.write(*entry, |number| segments.header(number));
                }
            }
            Message::Decision(_) => {}
        }
    }

    fn sync(&mut self) {
        self.segments.iter_mut().for_each(Segments::sync);
        self.record_files.iter_mut().for_each(RecordFiles::sync);
        self.routing_files.iter_mut().for_each(RoutingFiles::sync);
    }

    /// Records a clean shutdown.
    fn close(mut self) {
        self.record_files.iter_mut().for_each(RecordFiles::sync);
        self.routing_files.iter_mut().for_each(RoutingFiles::sync);
        if let Some(segments) = self.segments.take() {
            segments.close();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn flush_completes_on_an_empty_queue_or_after_two_rounds() {
        let requests = |flush, due, close| Requests { flush, due, close };
        let mut pending = Pending::default();
        assert_eq!(pending.round(&requests(0, false, false), &QueueState::Backlog), (None, false));
        assert_eq!(pending.round(&requests(1, true, false), &QueueState::Empty), (Some(1), false));
        // Entries keep arriving, and a second flush is requested meanwhile.
        assert_eq!(pending.round(&requests(2, true, false), &QueueState::Backlog), (None, false));
        assert_eq!(pending.round(&requests(3, true, false), &QueueState::Backlog), (Some(2), false));
        assert_eq!(pending.round(&requests(3, true, false), &QueueState::Backlog), (None, false));
        assert_eq!(pending.round(&requests(3, true, true), &QueueState::Backlog), (Some(3), false));
        assert_eq!(pending.round(&requests(3, false, true), &QueueState::Backlog), (None, true));
        assert_eq!(Pending::default().round(&requests(3, false, true), &QueueState::Empty), (None, true));
    }
}
