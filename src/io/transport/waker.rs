//! Wakes a thread that is polling a library or a device.

use std::io;
use std::os::fd::{AsFd as _, BorrowedFd, OwnedFd};
use std::time::Duration;

use rustix::event::{EventfdFlags, PollFd, PollFlags, Timespec, eventfd, poll};

/// An eventfd that any thread can signal and one thread waits on.
pub(super) struct Waker(OwnedFd);

impl Waker {
    pub(super) fn new() -> io::Result<Self> {
        Ok(Self(eventfd(0, EventfdFlags::CLOEXEC | EventfdFlags::NONBLOCK)?))
    }

    pub(super) fn wake(&self) {
        // Fails only if the counter is full, in which case it is already signalled.
        let _ = rustix::io::write(&self.0, &1_u64.to_ne_bytes());
    }

    /// Clears the signal.
    pub(super) fn clear(&self) {
        // Fails if it is not signalled.
        let _ = rustix::io::read(&self.0, &mut [0; 8]);
    }

    pub(super) fn as_fd(&self) -> BorrowedFd<'_> {
        self.0.as_fd()
    }
}

/// Waits until a descriptor is readable or `limit` has passed, and returns which are readable. May return early.
pub(super) fn wait<const N: usize>(descriptors: [BorrowedFd<'_>; N], limit: Option<Duration>) -> [bool; N] {
    let mut polled = descriptors.map(|descriptor| PollFd::from_borrowed_fd(descriptor, PollFlags::IN));
    let limit = limit.and_then(|limit| Timespec::try_from(limit).ok());
    // A signal ends the poll early, which costs one spurious wake-up.
    let _ = poll(&mut polled, limit.as_ref());
    polled.map(|descriptor| !descriptor.revents().is_empty())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn repeated_signals_cause_one_wake_up() {
        let waker = Waker::new().unwrap();
        let other = Waker::new().unwrap();
        waker.clear();
        for _ in 0..3 {
            waker.wake();
        }
        // Would block for ever without the signal.
        assert_eq!(wait([other.as_fd(), waker.as_fd()], None), [false, true]);
        waker.clear();
        let before = std::time::Instant::now();
        assert_eq!(wait([waker.as_fd()], Some(Duration::from_millis(20))), [false], "still signalled");
        assert!(before.elapsed() >= Duration::from_millis(20));
    }
}
