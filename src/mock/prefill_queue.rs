//! The order in which a rank computes its prompts: by priority, and then by arrival. A prompt is never interrupted.

use std::collections::BTreeSet;
use std::sync::Mutex;

use tokio::sync::Notify;
use tokio::time::Instant;

use super::lock;

/// A prompt's priority, lowest first, and its arrival number.
type Position = (i64, u64);

pub(super) struct PrefillQueue {
    state: Mutex<State>,
    changed: Notify,
}

struct State {
    waiting: BTreeSet<Position>,
    running: Option<Position>,
    arrivals: u64,
    /// The time at which the last prompt was due to end.
    last_due: Instant,
}

/// A prompt's place in the queue. Dropping it lets the next prompt in.
pub(super) struct Place<'a> {
    queue: &'a PrefillQueue,
    position: Position,
}

impl PrefillQueue {
    pub(super) fn new() -> Self {
        let state = State { waiting: BTreeSet::new(), running: None, arrivals: 0, last_due: Instant::now() };
        Self { state: Mutex::new(state), changed: Notify::new() }
    }

    /// Waits until the prompt is the one that the rank computes.
    pub(super) async fn enter(&self, priority: i64) -> Place<'_> {
        let place = Place { queue: self, position: lock(&self.state).add(priority) };
        loop {
            let changed = self.changed.notified();
            if lock(&self.state).start(place.position) {
                return place;
            }
            changed.await;
        }
    }
}

impl State {
    fn add(&mut self, priority: i64) -> Position {
        self.arrivals += 1;
        self.waiting.insert((priority, self.arrivals));
        (priority, self.arrivals)
    }

    fn start(&mut self, position: Position) -> bool {
        if self.running.is_none() && self.waiting.first() == Some(&position) {
            self.running = self.waiting.pop_first();
        }
        self.running == Some(position)
    }
}

impl Place<'_> {
    pub(super) fn last_due(&self) -> Instant {
        lock(&self.queue.state).last_due
    }

    pub(super) fn set_due(&self, due: Instant) {
        lock(&self.queue.state).last_due = due;
    }
}

impl Drop for Place<'_> {
    fn drop(&mut self) {
        let mut state = lock(&self.queue.state);
        state.waiting.remove(&self.position);
        state.running.take_if(|running| *running == self.position);
        self.queue.changed.notify_waiters();
    }
}

#[cfg(test)]
mod tests {
    use std::pin::pin;

    use futures_util::FutureExt;

    use super::*;

    #[tokio::test]
    async fn a_lower_number_passes_the_prompts_that_wait_but_not_the_one_that_runs() {
        let queue = PrefillQueue::new();
        let running = queue.enter(9).await;
        let mut earlier = pin!(queue.enter(9));
        let mut urgent = pin!(queue.enter(0));
        assert!(earlier.as_mut().now_or_never().is_none() && urgent.as_mut().now_or_never().is_none());
        drop(running);
        assert!(earlier.as_mut().now_or_never().is_none());
        drop(urgent.await);
        assert!(earlier.now_or_never().is_some());
    }
}
