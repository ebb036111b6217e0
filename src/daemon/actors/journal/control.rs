//! Flush and close requests to the journal writer, which bypass the queue.

use std::sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError, Weak};
use std::time::{Duration, Instant};

/// All running writers of this process. A fatal exit flushes every one, whichever agent failed.
static RUNNING: Mutex<Vec<Weak<Control>>> = Mutex::new(Vec::new());

/// State shared by a writer and its callers.
#[derive(Default)]
pub(super) struct Control {
    state: Mutex<State>,
    changed: Condvar,
}

#[derive(Default)]
struct State {
    /// The number of flushes that were requested. `done` is the number that have completed.
    requested: u64,
    done: u64,
    closing: bool,
    ended: bool,
    /// The writer's death has been logged.
    death_logged: bool,
}

/// The requests currently made of the writer.
pub(super) struct Requests {
    /// The number of the latest requested flush.
    pub(super) flush: u64,
    /// Whether that flush is still pending.
    pub(super) due: bool,
    /// Whether the writer should stop.
    pub(super) close: bool,
}

/// Flushes the journals of every agent in this process, before it exits.
pub(crate) fn flush_all(limit: Duration) {
    let writers: Vec<Arc<Control>> = running().iter().filter_map(Weak::upgrade).collect();
    let numbers: Vec<u64> = writers.iter().map(|writer| writer.request_flush()).collect();
    let end = Instant::now() + limit;
    for (writer, number) in writers.iter().zip(numbers) {
        if !writer.wait(end, |state| state.done >= number) {
            tracing::error!(limit_ms = limit.as_millis() as u64, "journal flush failed: timeout");
        }
    }
}

fn running() -> MutexGuard<'static, Vec<Weak<Control>>> {
    RUNNING.lock().unwrap_or_else(PoisonError::into_inner)
}

impl Control {
    /// Registers the writer for `flush_all`, just before it starts.
    pub(super) fn register(self: &Arc<Self>) {
        let mut running = running();
        running.retain(|writer| writer.strong_count() > 0);
        running.push(Arc::downgrade(self));
    }

    pub(super) fn flush(&self, limit: Duration) -> bool {
        let number = self.request_flush();
        self.wait(Instant::now() + limit, |state| state.done >= number)
    }

    pub(super) fn close(&self, limit: Duration) -> bool {
        self.state().closing = true;
        self.wait(Instant::now() + limit, |state| state.ended)
    }

    /// The current requests.
    pub(super) fn requests(&self) -> Requests {
        let state = self.state();
        Requests { flush: state.requested, due: state.done < state.requested, close: state.closing }
    }

    /// Marks flush `number` as complete: all entries before it are on disk.
    pub(super) fn mark_flushed(&self, number: u64) {
        self.state().done = number;
        self.changed.notify_all();
    }

    /// Marks the writer as stopped.
    pub(super) fn mark_ended(&self) {
        let mut state = self.state();
        state.ended = true;
        state.done = u64::MAX;
        drop(state);
        self.changed.notify_all();
    }

    /// Returns whether the writer has died, that is, ended although no close was requested. Logs the death once. Call
    /// this only after the writer has ended.
    pub(super) fn has_died(&self) -> bool {
        let mut state = self.state();
        if state.closing || std::mem::replace(&mut state.death_logged, true) {
            return !state.closing;
        }
        drop(state);
        tracing::error!("journal writer failed; dropping and counting all further entries");
        true
    }

    fn request_flush(&self) -> u64 {
        let mut state = self.state();
        state.requested += 1;
        state.requested
    }

    fn wait(&self, end: Instant, is_done: impl Fn(&State) -> bool) -> bool {
        let mut state = self.state();
        while !is_done(&state) {
            let Some(left) = end.checked_duration_since(Instant::now()).filter(|left| !left.is_zero()) else {
                return false;
            };
            state = self.changed.wait_timeout(state, left).unwrap_or_else(PoisonError::into_inner).0;
        }
        true
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
