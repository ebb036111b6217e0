//! The send window of one queue pair, with selective signalling.
//!
//! Only some writes are signalled, which means that they generate a completion. Writes on a queue pair complete in
//! order, so one completion covers all earlier writes, and the device and the host have far fewer to process.

use std::collections::VecDeque;

/// The maximum number of writes in flight.
pub(super) const MAX_WRITES: u32 = 128;
/// The maximum bytes in flight; once it is reached, no further write is posted. This bounds how long a probe waits
/// behind a put, and how many bytes must drain after an abort.
const MAX_BYTES: u64 = 4 * 1024 * 1024;
/// A write is signalled after this many writes. The number is well below the window's limit on writes, so a full window
/// always holds a signalled write.
const SIGNAL_WRITES: u64 = 16;
/// A write is also signalled after this many bytes. The number is well below `MAX_BYTES`, for the same reason.
const SIGNAL_BYTES: u64 = MAX_BYTES / 4;

/// A write's number and whether it is signalled.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Ticket {
    pub(super) number: u64,
    pub(super) signalled: bool,
}

#[derive(Debug, Default)]
pub(super) struct Window {
    posted: u64,
    ended: u64,
    signalled: u64,
    bytes: u64,
    /// Bytes posted since the last signalled write.
    unsignalled_bytes: u64,
    sizes: VecDeque<u64>,
}

impl Window {
    pub(super) fn has_capacity(&self) -> bool {
        self.posted - self.ended < u64::from(MAX_WRITES) && self.bytes < MAX_BYTES
    }

    /// Adds a write to the window. The `last` write of a put is always signalled.
    pub(super) fn post(&mut self, bytes: u64, last: bool) -> Ticket {
        self.posted += 1;
        self.bytes += bytes;
        self.unsignalled_bytes += bytes;
        self.sizes.push_back(bytes);
        let signalled = last || self.posted - self.signalled >= SIGNAL_WRITES || self.unsignalled_bytes >= SIGNAL_BYTES;
        if signalled {
            self.signalled = self.posted;
            self.unsignalled_bytes = 0;
        }
        Ticket { number: self.posted, signalled }
    }

    /// Records the completion of this write and all earlier ones.
    pub(super) fn end(&mut self, number: u64) {
        while self.ended < number.min(self.posted) {
            self.ended += 1;
            self.bytes -= self.sizes.pop_front().unwrap_or_default();
        }
    }

    /// Whether this write has completed.
    pub(super) fn has_ended(&self, number: u64) -> bool {
        number <= self.ended
    }

    /// Whether this write or a later one is signalled, so that a completion will cover it.
    pub(super) fn is_signalled(&self, number: u64) -> bool {
        number <= self.signalled
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_full_window_always_holds_a_signalled_write() {
        for bytes in [0, 1, 4_096, 65_536, 524_288, MAX_BYTES * 2] {
            let mut window = Window::default();
            let mut signalled = VecDeque::new();
            for _ in 0..5_000 {
                while !window.has_capacity() {
                    window.end(signalled.pop_front().expect("no write is signalled"));
                }
                let ticket = window.post(bytes, false);
                assert!(window.posted - window.ended <= u64::from(MAX_WRITES));
                if ticket.signalled {
                    signalled.push_back(ticket.number);
                }
            }
            assert!(signalled.len() as u64 * SIGNAL_WRITES <= u64::from(MAX_WRITES) * SIGNAL_WRITES);
        }
    }

    #[test]
    fn a_completion_covers_all_earlier_writes() {
        let mut window = Window::default();
        let tickets: Vec<Ticket> = (0..5).map(|at| window.post(10, at == 3)).collect();
        let signalled: Vec<bool> = tickets.iter().map(|ticket| ticket.signalled).collect();
        assert_eq!(signalled, [false, false, false, true, false]);
        assert!(window.is_signalled(4) && !window.is_signalled(5));
        window.end(4);
        assert!(window.has_ended(4) && !window.has_ended(5));
        assert_eq!(window.bytes, 10);
        // A completion beyond the last posted write is clamped.
        window.end(u64::MAX);
        assert_eq!((window.bytes, window.ended), (0, 5));
    }
}
