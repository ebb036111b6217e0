//! The router's lock, which measures how long it is awaited and held, and ends the process if its holder panics.

use std::cell::Cell;
use std::ops::{Deref, DerefMut};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use rustix::time::{ClockId, clock_gettime};

use crate::actors::fatal::core_failed;
use crate::metrics::LockTimes;

/// How long a reading of the thread's CPU time is reused. Readings are reused because each costs a system call. As a
/// result, the CPU time that is measured while the lock is held can be too high by up to this much.
const MAX_READING_AGE: Duration = Duration::from_millis(1);

thread_local! {
    /// When this thread last read its CPU time, and the result.
    static LAST_READING: Cell<Option<(Instant, Duration)>> = const { Cell::new(None) };
}

pub(super) struct Lock<T> {
    value: Mutex<T>,
    /// Held by the thread that is next in line for `value`. Without it, a thread that has just released `value` could
    /// take it again ahead of the waiting threads.
    turnstile: Mutex<()>,
    times: Arc<LockTimes>,
}

pub(super) struct Held<'a, T> {
    value: MutexGuard<'a, T>,
    times: &'a LockTimes,
    waited: Duration,
    since: Instant,
    cpu_time_before: Duration,
    /// The lock was taken by a destructor during an unrelated panic.
    was_panicking: bool,
}

impl<T> Lock<T> {
    pub(super) fn new(value: T, times: Arc<LockTimes>) -> Self {
        Self { value: Mutex::new(value), turnstile: Mutex::default(), times }
    }

    pub(super) fn lock(&self) -> Held<'_, T> {
        self.acquire(true)
    }

    /// Releases the lock, and takes it again at once unless another thread is quicker.
    pub(super) fn relock<'a>(&'a self, held: Held<'a, T>) -> Held<'a, T> {
        drop(held);
        self.lock()
    }

    /// Releases the lock, lets a waiting thread go first, and then takes the lock again.
    pub(super) fn give_way<'a>(&'a self, held: Held<'a, T>) -> Held<'a, T> {
        drop(held);
        self.acquire(false)
    }

    #[inline]
    fn acquire(&self, may_go_first: bool) -> Held<'_, T> {
        let (asked, cpu_time_before) = now_and_recent_cpu_time();
        let (value, since) = match may_go_first.then(|| self.value.try_lock()) {
            Some(Ok(value)) => (value, asked),
            _ => {
                // Neither mutex is ever poisoned, because a holder that panics ends the process.
                let _turn = self.turnstile.lock().unwrap_or_else(PoisonError::into_inner);
                (self.value.lock().unwrap_or_else(PoisonError::into_inner), Instant::now())
            }
        };
        let was_panicking = std::thread::panicking();
        Held { value, times: &self.times, waited: since - asked, since, cpu_time_before, was_panicking }
    }
}

impl<T> Deref for Held<'_, T> {
    type Target = T;

    fn deref(&self) -> &T {
        &self.value
    }
}

impl<T> DerefMut for Held<'_, T> {
    fn deref_mut(&mut self) -> &mut T {
        &mut self.value
    }
}

impl<T> Drop for Held<'_, T> {
    fn drop(&mut self) {
        if std::thread::panicking() && !self.was_panicking {
            core_failed("the router panicked");
        }
        let held = self.since.elapsed();
        self.times.record_hold(self.waited, held);
        if held > self.times.longest_pause() {
            // Count only CPU time, because time in which this thread was descheduled says nothing about the router.
            self.times.record_pause(held.min(cpu_time().saturating_sub(self.cpu_time_before)));
        }
    }
}

fn cpu_time() -> Duration {
    clock_gettime(ClockId::ThreadCPUTime).try_into().unwrap_or_default()
}

fn now_and_recent_cpu_time() -> (Instant, Duration) {
    let now = Instant::now();
    if let Some((_, cpu_time)) = LAST_READING.get().filter(|(at, _)| now - *at < MAX_READING_AGE) {
        return (now, cpu_time);
    }
    // Read the clock after the CPU time, because the kernel may switch threads during the system call.
    let cpu_time = cpu_time();
    let now = Instant::now();
    LAST_READING.set(Some((now, cpu_time)));
    (now, cpu_time)
}

#[cfg(test)]
mod tests {
    use std::process::Command;

    use super::*;

    const IS_CHILD: &str = "SEAM_TEST_PANICKING_ROUTER";

    #[test]
    fn a_panic_under_the_lock_ends_the_process() {
        if std::env::var_os(IS_CHILD).is_some() {
            let lock = Lock::new((), Arc::default());
            let _held = lock.lock();
            panic!("a fault in the router");
        }
        let name = std::thread::current().name().unwrap().to_owned();
        let child = Command::new(std::env::current_exe().unwrap()).args(["--exact", &name]).env(IS_CHILD, "1").output();
        assert_eq!(child.unwrap().status.code(), Some(70));
    }

    #[test]
    fn a_request_that_panics_elsewhere_can_still_cancel_itself() {
        struct Request<'a>(&'a Lock<u32>);
        impl Drop for Request<'_> {
            fn drop(&mut self) {
                *self.0.lock() -= 1;
            }
        }
        let in_flight = Lock::new(1, Arc::default());
        let request = std::panic::catch_unwind(|| {
            let _request = Request(&in_flight);
            panic!("a fault in a request");
        });
        assert_eq!((request.is_err(), *in_flight.lock()), (true, 0));
    }

    #[test]
    fn a_thread_that_gives_way_comes_after_one_that_was_waiting() {
        let has_entered = Lock::new(false, Arc::default());
        std::thread::scope(|scope| {
            let held = has_entered.lock();
            scope.spawn(|| *has_entered.lock() = true);
            while has_entered.turnstile.try_lock().is_ok() {
                std::thread::yield_now();
            }
            assert!(*has_entered.give_way(held));
        });
    }
}
