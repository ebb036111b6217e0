//! The two ends of a verbs link: outgoing puts and incoming announcements.

use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use tokio::sync::oneshot;

use super::device::VerbsError;
use super::plan::Plan;
use super::queue_pair::{QueuePair, Request};
use super::status;
use super::window::Window;
use crate::transport::fabric::{Arrivals, FabricError, Put};

/// The time for an aborted put's last writes to drain before the queue pair is stopped.
const DRAIN: Duration = Duration::from_secs(3);
/// The maximum number of completions per iteration, so that other queue pairs are not starved.
const MAX_COMPLETIONS: usize = 256;

/// The parameters of a put.
pub(super) struct Job {
    /// The put's local number.
    pub(super) id: u64,
    pub(super) plan: Plan,
    /// The local base address of the plan's offsets, and its key.
    pub(super) source: (u64, u32),
    /// The remote base address and key.
    pub(super) target: (u64, u32),
    /// The immediate data to attach to the put's last write. If the put has no writes, an empty write carries it.
    pub(super) immediate: Option<u32>,
    pub(super) deadline: Instant,
    pub(super) done: oneshot::Sender<Put>,
}

/// A put in flight.
struct Transfer {
    job: Job,
    /// The number of its latest write; 0 before the first.
    last: u64,
    /// The reason for aborting, and the deadline for writes in flight to drain.
    aborted: Option<(FabricError, Instant)>,
}

/// The sending end of a link.
pub(super) struct Sending {
    queue_pair: QueuePair,
    window: Window,
    transfers: VecDeque<Transfer>,
    /// Tells the link's owner that it has failed.
    over: Arc<AtomicBool>,
    failed: Option<FabricError>,
}

impl Sending {
    pub(super) fn new(queue_pair: QueuePair, over: Arc<AtomicBool>) -> Self {
        let window = Window::default();
        let transfers = VecDeque::new();
        Self { queue_pair, window, transfers, over, failed: None }
    }

    pub(super) fn queue_pair(&mut self) -> &mut QueuePair {
        &mut self.queue_pair
    }

    pub(super) fn is_idle(&self) -> bool {
        self.transfers.is_empty()
    }

    pub(super) fn put(&mut self, job: Job) {
        match &self.failed {
            Some(error) => {
                let error = FabricError::PeerGone(format!("the link has already failed: {error}"));
                // Fails only if the caller has stopped waiting.
                let _ = job.done.send(Put { result: Err(error), over: true });
            }
            None => self.transfers.push_back(Transfer { job, last: 0, aborted: None }),
        }
    }

    pub(super) fn cancel(&mut self, id: u64, now: Instant) {
        if let Some(transfer) = self.transfers.iter_mut().find(|transfer| transfer.job.id == id) {
            transfer.abort(FabricError::Cancelled, now);
        }
    }

    /// Polls completions. Returns true if there may be more.
    pub(super) fn poll_completions(&mut self) -> bool {
        for _ in 0..MAX_COMPLETIONS {
            let completion = match self.queue_pair.completion() {
                Ok(Some(completion)) => completion,
                Ok(None) => return false,
                Err(error) => {
                    self.fail(FabricError::Local(error.to_string()));
                    return false;
                }
            };
            if completion.status == status::SUCCESS {
                self.window.end(completion.request);
            } else if self.failed.is_none() {
                // This is the first failed write, so all earlier writes succeeded. Ignore the errors of later
                // completions, which only repeat that the queue pair has failed.
                self.window.end(completion.request.saturating_sub(1));
                self.fail(status::error(completion.status, completion.vendor));
            }
        }
        true
    }

    /// Completes finished puts and posts as many writes as the window allows.
    pub(super) fn step(&mut self, now: Instant) {
        for transfer in &mut self.transfers {
            if now >= transfer.job.deadline {
                transfer.abort(FabricError::TimedOut, now);
            }
        }
        if self.transfers.iter().any(|transfer| transfer.aborted.as_ref().is_some_and(|(_, until)| now >= *until)) {
            self.fail(FabricError::PeerGone("an aborted put did not drain in time".to_owned()));
        }
        let window = &self.window;
        self.transfers.retain_mut(|transfer| !transfer.finish_if_done(window));
        if let Err(error) = self.post() {
            self.fail(FabricError::Local(error.to_string()));
        }
    }

    /// The next deadline at which [`step`](Self::step) must run even without an event.
    pub(super) fn next_deadline(&self) -> Option<Instant> {
        let deadline = |transfer: &Transfer| match &transfer.aborted {
            Some((_, until)) => *until,
            None => transfer.job.deadline,
        };
        self.transfers.iter().map(deadline).min()
    }

    /// Posts writes from the puts in round-robin order.
    fn post(&mut self) -> Result<(), VerbsError> {
        // The number of consecutive puts that had nothing to write.
        let mut idle = 0;
        while self.window.has_capacity() && idle < self.transfers.len() {
            let Some(mut transfer) = self.transfers.pop_front() else { break };
            let posted = transfer.post(&mut self.queue_pair, &mut self.window);
            self.transfers.push_back(transfer);
            idle = if posted? { 0 } else { idle + 1 };
        }
        Ok(())
    }

    /// Marks the link as failed and ends all its puts.
    fn fail(&mut self, error: FabricError) {
        if self.failed.is_some() {
            return;
        }
        self.over.store(true, Ordering::Relaxed);
        if let Err(stopped) = self.queue_pair.stop() {
            tracing::debug!(%stopped, "stopping a broken queue pair failed");
        }
        for mut transfer in self.transfers.drain(..) {
            if !transfer.finish_if_done(&self.window) {
                let over = self.window.has_ended(transfer.last);
                let error = transfer.aborted.take().map_or_else(|| error.clone(), |(error, _)| error);
                // Fails only if the caller has stopped waiting.
                let _ = transfer.job.done.send(Put { result: Err(error), over });
            }
        }
        self.failed = Some(error);
    }
}

impl Transfer {
    fn abort(&mut self, error: FabricError, now: Instant) {
        self.job.plan.abort();
        self.job.immediate = None;
        self.aborted.get_or_insert((error, now + DRAIN));
    }

    /// Sends the result to the caller if the put has ended. Returns whether it has.
    fn finish_if_done(&mut self, window: &Window) -> bool {
        if !self.job.plan.is_over() || self.job.immediate.is_some() || !window.has_ended(self.last) {
            return false;
        }
        let result = self.aborted.take().map_or(Ok(()), |(error, _)| Err(error));
        let (done, _) = oneshot::channel();
        // Fails only if the caller has stopped waiting.
        let _ = std::mem::replace(&mut self.job.done, done).send(Put { result, over: true });
        true
    }

    /// Posts its next write, if it has one.
    fn post(&mut self, queue_pair: &mut QueuePair, window: &mut Window) -> Result<bool, VerbsError> {
        let Job { plan, source, target, immediate, .. } = &mut self.job;
        let step = match plan.next() {
            Some(step) => step,
            // No data is left, but an empty write is needed in two cases: to carry the announcement, or to get a
            // completion for an aborted put whose last write did not request one.
            None if immediate.is_some() || !window.is_signalled(self.last) => Default::default(),
            None => return Ok(false),
        };
        let is_last = plan.is_over();
        let ticket = window.post(step.bytes, is_last);
        let local: Vec<(u64, u32)> = step.local.iter().map(|(at, bytes)| (source.0 + at, *bytes)).collect();
        let request = Request {
            number: ticket.number,
            local: &local,
            local_key: source.1,
            remote: target.0.wrapping_add(step.remote),
            remote_key: target.1,
            signalled: ticket.signalled,
            immediate: if is_last { immediate.take() } else { None },
        };
        self.last = ticket.number;
        // SAFETY: jobs are made of pieces of the arena or of the scratch memory, whose regions outlive all queue pairs.
        unsafe { queue_pair.write(&request)? };
        Ok(true)
    }
}

/// The receiving end of a link.
pub(super) struct Receiving {
    queue_pair: QueuePair,
    arrivals: Arc<Arrivals>,
    failed: bool,
}

impl Receiving {
    pub(super) fn new(queue_pair: QueuePair, arrivals: Arc<Arrivals>) -> Self {
        Self { queue_pair, arrivals, failed: false }
    }

    /// Delivers announcements and reposts their receives. Returns true if there may be more.
    pub(super) fn poll_completions(&mut self) -> bool {
        for _ in 0..MAX_COMPLETIONS {
            match self.queue_pair.completion() {
                Ok(None) => return false,
                Ok(Some(completion)) if completion.status == status::SUCCESS => {
                    if let Some(number) = completion.announced {
                        self.arrivals.deliver(u64::from(number));
                    }
                    if let Err(error) = self.queue_pair.receive() {
                        self.fail(&error.to_string());
                    }
                }
                Ok(Some(completion)) => self.fail(&status::error(completion.status, completion.vendor).to_string()),
                Err(error) => {
                    self.fail(&error.to_string());
                    return false;
                }
            }
        }
        true
    }

    /// Logs the first failure. The sender finds out with its next write and opens a new link.
    fn fail(&mut self, detail: &str) {
        if !std::mem::replace(&mut self.failed, true) {
            tracing::debug!(detail, "the receiving end of a link has failed");
        }
    }

    pub(super) fn queue_pair(&mut self) -> &mut QueuePair {
        &mut self.queue_pair
    }

    /// Destroys the queue pair. Returns true if no further write from the peer can land.
    pub(super) fn close(self) -> bool {
        self.queue_pair.destroy()
    }
}
