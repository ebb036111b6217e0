//! Polls a future again at once if it has woken itself.
//!
//! hyper passes a body through a channel within one task, so that task wakes itself for every frame. tokio treats that
//! as a yield, and wakes other worker threads, which find nothing to do.

use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicU8, Ordering};
use std::task::{Context, Poll, Wake, Waker};

use futures_util::task::AtomicWaker;

/// After this many polls in a row, other tasks get their turn.
const MAX_POLLS: usize = 8;
const POLLING: u8 = 1;
const WOKEN: u8 = 2;

pub(super) struct Repoll<F> {
    future: Pin<Box<F>>,
    signal: Arc<Signal>,
    /// Wakes `signal`.
    waker: Waker,
}

#[derive(Default)]
struct Signal {
    flags: AtomicU8,
    task: AtomicWaker,
}

impl Wake for Signal {
    fn wake(self: Arc<Self>) {
        self.wake_by_ref();
    }

    fn wake_by_ref(self: &Arc<Self>) {
        if self.flags.fetch_or(WOKEN, Ordering::AcqRel) & POLLING == 0 {
            self.task.wake();
        }
    }
}

impl<F> Repoll<F> {
    pub(super) fn new(future: F) -> Self {
        let signal = Arc::<Signal>::default();
        Self { future: Box::pin(future), waker: signal.clone().into(), signal }
    }
}

impl<F: Future> Future for Repoll<F> {
    type Output = F::Output;

    fn poll(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<F::Output> {
        let Self { future, signal, waker } = self.get_mut();
        signal.task.register(context.waker());
        for _ in 0..MAX_POLLS {
            // Use a swap instead of a store, so that writes made before an earlier wakeup become visible to this
            // thread.
            signal.flags.swap(POLLING, Ordering::AcqRel);
            let poll = future.as_mut().poll(&mut Context::from_waker(waker));
            if poll.is_ready() || signal.flags.swap(0, Ordering::AcqRel) & WOKEN == 0 {
                return poll;
            }
        }
        context.waker().wake_by_ref();
        Poll::Pending
    }
}

#[cfg(test)]
mod tests {
    use std::future::poll_fn;

    use futures_util::FutureExt as _;
    use tokio::sync::oneshot;

    use super::*;

    /// Polls once. The signal records whether the task is woken.
    fn poll_once<F: Future>(future: &mut Repoll<F>) -> (Poll<F::Output>, Arc<Signal>) {
        let task = Arc::<Signal>::default();
        (future.poll_unpin(&mut Context::from_waker(&task.clone().into())), task)
    }

    fn is_woken(task: &Signal) -> bool {
        task.flags.load(Ordering::Acquire) == WOKEN
    }

    #[test]
    fn a_future_that_wakes_itself_yields_only_at_the_limit() {
        for (mut polls, yields) in [(MAX_POLLS, false), (MAX_POLLS + 1, true)] {
            let (poll, task) = poll_once(&mut Repoll::new(poll_fn(|context| {
                context.waker().wake_by_ref();
                polls -= 1;
                if polls == 0 { Poll::Ready(()) } else { Poll::Pending }
            })));
            assert_eq!((poll.is_pending(), is_woken(&task)), (yields, yields));
        }
    }

    #[test]
    fn a_wake_between_polls_reaches_the_task() {
        let (sender, receiver) = oneshot::channel();
        let mut future = Repoll::new(receiver);
        let (poll, task) = poll_once(&mut future);
        assert!(poll.is_pending() && !is_woken(&task));
        sender.send(7).unwrap();
        assert!(is_woken(&task));
        assert_eq!(poll_once(&mut future).0, Poll::Ready(Ok(7)));
    }
}
