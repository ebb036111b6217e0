//! The journal's writer thread, which polls the queue and writes segments and decision records.

use std::sync::Arc;
use std::sync::mpsc::TryRecvError;
use std::time::{Duration, Instant};

use super::control::{Control, Wish};
use super::lines::Lines;
use super::queue::{MAX_ENTRIES, Message, Queue};
use super::segments::Segments;

/// The poll interval after a write. While idle it doubles up to `LONGEST_POLL`, which is long enough to cost almost no
/// CPU, and short enough that a burst of hundreds of thousands of steps a second does not fill the queue.
const POLL: Duration = Duration::from_millis(10);
const LONGEST_POLL: Duration = Duration::from_millis(40);

/// Drains the queue into files.
pub(super) struct Writer {
    queue: Queue,
    segments: Option<Segments>,
    lines: Option<Lines>,
    control: Arc<Control>,
}

/// The state of the queue after one round.
pub(super) enum Found {
    /// The queue is empty.
    Nothing,
    /// More entries may be queued.
    Something,
    /// All senders are gone.
    Nobody,
}

/// Pending flush and close requests, each with the number of rounds since it was seen.
#[derive(Default)]
struct Pending {
    /// The oldest pending flush.
    flush: Option<(u64, u32)>,
    close: Option<u32>,
}

/// The rounds needed to drain all that was queued before the first of them, whatever arrives meanwhile. One round takes
/// `MAX_ENTRIES`, and the queue can hold `SLACK` more.
const ROUNDS: u32 = 2;

impl Pending {
    /// Accounts for a round that began with `wish`. Returns the flush that is due, and whether the close is.
    fn round(&mut self, wish: &Wish, found: &Found) -> (Option<u64>, bool) {
        if wish.close {
            self.close.get_or_insert(0);
        }
        if !matches!(found, Found::Something) {
            self.flush = None;
            return (wish.due.then_some(wish.flush), wish.close);
        }
        let passed = |rounds: &mut u32| {
            *rounds += 1;
            *rounds >= ROUNDS
        };
        if wish.due {
            self.flush.get_or_insert((wish.flush, 0));
        }
        let flush = self.flush.take_if(|(_, rounds)| passed(rounds)).map(|(flush, _)| flush);
        (flush, self.close.as_mut().is_some_and(passed))
    }
}

/// Makes the allocator keep freed memory. glibc trims the heap whenever 128 KiB are free at its top, until a larger
/// block has been freed once. This thread frees the cores' entries in bursts, so the cores would otherwise fault in
/// fresh pages on their next steps, which triples the cost of recording a step.
fn keep_freed_memory() {
    drop(std::hint::black_box(vec![1_u8; FREED_ONCE]));
}

/// More than the bytes of a burst.
const FREED_ONCE: usize = 16 * 1024 * 1024;

impl Writer {
    pub(super) fn new(queue: Queue, segments: Option<Segments>, lines: Option<Lines>, control: Arc<Control>) -> Self {
        Self { queue, segments, lines, control }
    }

    /// Runs until a close is requested or all senders are gone.
    pub(super) fn run(mut self) {
        keep_freed_memory();
        let control = self.control.clone();
        let (mut pause, mut pending) = (POLL, Pending::default());
        loop {
            // Read the requests before the queue, so that a flush covers every entry that preceded it.
            let wish = control.wish();
            let (found, took) = self.round(Instant::now());
            let (flush, close) = pending.round(&wish, &found);
            if let Some(flush) = flush {
                self.sync();
                control.flushed(flush);
            }
            match found {
                Found::Something | Found::Nothing if close => break,
                Found::Something => {}
                Found::Nothing => {
                    pause = if took { POLL } else { (pause * 2).min(LONGEST_POLL) };
                    std::thread::sleep(pause);
                }
                Found::Nobody => {
                    self.sync();
                    drop(self);
                    return control.ended();
                }
            }
        }
        self.close();
        control.ended();
    }

    #[cfg(test)]
    pub(super) fn replace_file(&mut self, file: std::fs::File) {
        self.segments.as_mut().unwrap().replace_file(file);
    }

    /// Opens the first segment if necessary, and writes one entry.
    #[cfg(test)]
    pub(super) fn take_one(&mut self) {
        self.segments.iter_mut().for_each(|segments| segments.tick(Instant::now()));
        let waiting = self.queue.next().ok().unwrap();
        self.take(waiting.message, Instant::now());
    }

    /// Runs periodic work and writes up to `MAX_ENTRIES` entries. Also returns whether there were any.
    pub(super) fn round(&mut self, now: Instant) -> (Found, bool) {
        // Tick first, so that a segment is open for the entries.
        self.segments.iter_mut().for_each(|segments| segments.tick(now));
        self.lines.iter_mut().for_each(|lines| lines.tick(now));
        let (mut found, mut took) = (Found::Something, false);
        for _ in 0..MAX_ENTRIES {
            match self.queue.next() {
                Ok(waiting) => {
                    self.take(waiting.message, now);
                    took = true;
                }
                Err(TryRecvError::Empty) => {
                    found = Found::Nothing;
                    break;
                }
                Err(TryRecvError::Disconnected) => {
                    found = Found::Nobody;
                    break;
                }
            }
        }
        self.segments.iter_mut().for_each(Segments::write_out);
        self.lines.iter_mut().for_each(Lines::write_out);
        (found, took)
    }

    fn take(&mut self, message: Message, now: Instant) {
        if let Message::Decision(record) = message {
            return self.lines.iter_mut().for_each(|lines| lines.decided(&record, now));
        }
        let Some(segments) = &mut self.segments else { return };
        match message {
            Message::Turn(turn) => segments.turn(turn),
            Message::Snapshot(resumed) => segments.snapshot(*resumed),
            Message::Panicked(panicked) => segments.panicked(panicked.0, panicked.1),
            Message::Lost(part, lost) => segments.lost(part, lost),
            Message::Heard(heard) => segments.heard(heard.0, heard.1),
            Message::Decision(_) => {}
        }
    }

    fn sync(&mut self) {
        self.segments.iter_mut().for_each(Segments::sync);
        self.lines.iter_mut().for_each(Lines::sync);
    }

    /// Records a clean shutdown.
    fn close(mut self) {
        self.lines.iter_mut().for_each(Lines::sync);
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
        let wish = |flush, due, close| Wish { flush, due, close };
        let mut pending = Pending::default();
        assert_eq!(pending.round(&wish(0, false, false), &Found::Something), (None, false));
        assert_eq!(pending.round(&wish(1, true, false), &Found::Nothing), (Some(1), false));
        // Entries keep arriving, and a second flush is requested meanwhile.
        assert_eq!(pending.round(&wish(2, true, false), &Found::Something), (None, false));
        assert_eq!(pending.round(&wish(3, true, false), &Found::Something), (Some(2), false));
        assert_eq!(pending.round(&wish(3, true, false), &Found::Something), (None, false));
        assert_eq!(pending.round(&wish(3, true, true), &Found::Something), (Some(3), false));
        assert_eq!(pending.round(&wish(3, false, true), &Found::Something), (None, true));
        assert_eq!(Pending::default().round(&wish(3, false, true), &Found::Nothing), (None, true));
    }
}
