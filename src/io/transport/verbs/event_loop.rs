//! The event loop of the thread that owns the connected queue pairs. This thread must never make a call that waits for
//! a peer, because that would stall the writes to all other peers.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::mpsc::{Receiver, TryRecvError};
use std::time::{Duration, Instant};

use memmap2::MmapRaw;

use super::VerbsError;
use super::device::Device;
use super::pair::{Receiving, Sending};
use super::plan::Limits;
use super::queue_pair::{Channel, QueuePair};
use super::region::Region;
use super::worker::{Command, Ready, Releases, Shared};
use crate::arena::Arena;
use crate::transport::fabric::{FabricError, Put, scratch};
use crate::transport::waker::wait;

/// The maximum number of commands per iteration, so that completions are not starved.
const MAX_COMMANDS_PER_ITERATION: usize = 64;
/// The largest write in bytes; small enough that puts interleave.
const MAX_WRITE_BYTES: u64 = 256 * 1024;
/// The maximum number of scatter/gather entries per write.
const MAX_GATHER_ENTRIES: usize = 16;
/// How long the thread pauses when the device wakes it but has no event to report.
const EMPTY_PAUSE: Duration = Duration::from_millis(10);

/// Logs a panic of the thread, after which every call fails.
struct PanicLogger;

impl Drop for PanicLogger {
    fn drop(&mut self) {
        if std::thread::panicking() {
            tracing::error!("verbs worker thread failed with a panic; its rail is down until the agent is restarted");
        }
    }
}

/// Classifies an error as a path failure or a local fault.
pub(super) fn fault(error: VerbsError) -> FabricError {
    match error {
        VerbsError::Unreachable { .. } | VerbsError::Port(_) => FabricError::PeerGone(error.to_string()),
        error => FabricError::Local(error.to_string()),
    }
}

/// A connected queue pair.
pub(super) enum Pair {
    Sending(Sending),
    Receiving(Receiving),
}

/// The thread's state. The field order is the drop order.
pub(super) struct EventLoop {
    pairs: BTreeMap<u64, Pair>,
    /// Queue pairs with puts in flight.
    busy: BTreeSet<u64>,
    /// Queue pairs with completions left to poll.
    ready: BTreeSet<u64>,
    channel: Arc<Channel>,
    _regions: [Region; 2],
    _arena: Arc<Arena>,
    _scratch: MmapRaw,
    shared: Arc<Shared>,
}

impl EventLoop {
    pub(super) fn new(
        device: &Arc<Device>,
        channel: Arc<Channel>,
        receives: bool,
        arena: Arc<Arena>,
        shared: Arc<Shared>,
    ) -> Result<(Self, Ready), VerbsError> {
        let scratch =
            scratch::map().map_err(|error| VerbsError::System(format!("mapping probe memory failed: {error}")))?;
        let scratch_bytes = scratch.len() as u64;
        let all = arena.size() + scratch_bytes;
        // SAFETY: both mappings are fields of `EventLoop`, which drops the regions first; no reference into them
        // exists.
        let (arena_region, scratch_region) = unsafe {
            let arena_region = Region::new(device, arena.address(), arena.size(), receives, all)?;
            (arena_region, Region::new(device, scratch.as_mut_ptr() as usize, scratch_bytes, receives, all)?)
        };
        let limits = Limits {
            bytes: device.max_message.min(MAX_WRITE_BYTES),
            gather_entries: device.max_gather_entries.min(MAX_GATHER_ENTRIES),
        };
        let port = &device.port;
        let ready = Ready {
            arena: arena_region.memory(),
            arena_key: arena_region.local_key(),
            scratch: scratch_region.memory(),
            scratch_key: scratch_region.local_key(),
            limits,
            name: format!("verbs on port {} of {}", port.number, port.device),
        };
        let event_loop = Self {
            pairs: BTreeMap::new(),
            busy: BTreeSet::new(),
            ready: BTreeSet::new(),
            channel,
            _regions: [arena_region, scratch_region],
            _arena: arena,
            _scratch: scratch,
            shared,
        };
        Ok((event_loop, ready))
    }

    pub(super) fn run(mut self, commands: &Receiver<Command>) {
        let _panic_logger = PanicLogger;
        let mut is_readable = false;
        loop {
            let now = Instant::now();
            if !self.run_commands(commands, now) {
                return;
            }
            let had_event = self.poll_completions();
            if is_readable && !had_event {
                // A removed device's descriptor stays readable without yielding events, so avoid spinning.
                std::thread::sleep(EMPTY_PAUSE);
            }
            let busy: Vec<u64> = self.busy.iter().copied().collect();
            for number in busy {
                if let Some(Pair::Sending(sending)) = self.pairs.get_mut(&number) {
                    sending.step(now);
                    if !sending.is_idle() {
                        continue;
                    }
                }
                self.busy.remove(&number);
            }
            [_, is_readable] = wait([self.shared.waker.as_fd(), self.channel.events()], self.sleep_limit());
            // Clear the waker before polling, so that a signal that arrives from now on triggers another iteration.
            self.shared.waker.clear();
        }
    }

    /// The time that the thread may sleep; `None` if it has no deadline to meet.
    fn sleep_limit(&self) -> Option<Duration> {
        if !self.ready.is_empty() {
            return Some(Duration::ZERO);
        }
        let deadline = |number: &u64| match self.pairs.get(number) {
            Some(Pair::Sending(sending)) => sending.next_deadline(),
            _ => None,
        };
        self.busy.iter().filter_map(deadline).min().map(|until| until.saturating_duration_since(Instant::now()))
    }

    /// Handles completion events and polls the ready queues. Returns false if there was no event.
    fn poll_completions(&mut self) -> bool {
        let mut had_event = false;
        while let Some(number) = self.channel.event() {
            had_event = true;
            self.ready.insert(number);
            if let Some(Err(error)) = self.pairs.get_mut(&number).map(|pair| pair.queue_pair().arm()) {
                tracing::error!(%error, "rearming a completion queue failed");
            }
        }
        let pairs = &mut self.pairs;
        self.ready.retain(|number| match pairs.get_mut(number) {
            Some(Pair::Sending(sending)) => sending.poll_completions(),
            Some(Pair::Receiving(receiving)) => receiving.poll_completions(),
            None => false,
        });
        had_event
    }

    /// Runs queued commands. Returns false if the thread should exit.
    fn run_commands(&mut self, commands: &Receiver<Command>, now: Instant) -> bool {
        for _ in 0..MAX_COMMANDS_PER_ITERATION {
            match commands.try_recv() {
                Ok(command) => self.execute(command),
                Err(TryRecvError::Empty) => return self.apply_releases(now),
                Err(TryRecvError::Disconnected) => return false,
            }
        }
        // Signal this thread's own waker, so that it does not sleep while commands may still be queued. The senders of
        // those commands have already signalled, and will not do so again.
        self.shared.waker.wake();
        true
    }

    /// Applies cancellations and releases. Call this only when the command queue is empty, because they may refer to a
    /// put or a queue pair that is still in that queue.
    fn apply_releases(&mut self, now: Instant) -> bool {
        let Releases { pairs, puts, all } = std::mem::take(&mut *self.shared.releases());
        for (pair, put) in puts {
            if let Some(Pair::Sending(sending)) = self.pairs.get_mut(&pair) {
                sending.cancel(put, now);
            }
        }
        pairs.into_iter().for_each(|pair| self.destroy(pair));
        !all
    }

    fn execute(&mut self, command: Command) {
        match command {
            Command::Add(mut pair, reply) => {
                let number = pair.queue_pair().tag();
                self.pairs.insert(number, *pair);
                // If the caller is gone, destroy the pair now. The caller's request to release the pair may have been
                // processed before the pair was added, and then nothing else would destroy it.
                if reply.send(()).is_err() {
                    self.destroy(number);
                }
            }
            Command::Put(number, job) => match self.pairs.get_mut(&number) {
                Some(Pair::Sending(sending)) => {
                    sending.put(job);
                    self.busy.insert(number);
                }
                _ => {
                    let error = FabricError::PeerGone("the link is closed".to_owned());
                    let _ = job.done.send(Put { result: Err(error), over: true });
                }
            },
            Command::Close(number, reply) => {
                self.destroy(number);
                // Report success unless destroying the pair failed, now or earlier. Sending fails only if the caller is
                // gone.
                let _ = reply.send(!self.shared.stuck().contains(&number));
            }
        }
    }

    fn destroy(&mut self, number: u64) {
        if let Some(Pair::Receiving(receiving)) = self.pairs.remove(&number)
            && !receiving.close()
        {
            self.shared.stuck().insert(number);
        }
    }
}

impl Drop for EventLoop {
    fn drop(&mut self) {
        let numbers: Vec<u64> = self.pairs.keys().copied().collect();
        numbers.into_iter().for_each(|number| self.destroy(number));
    }
}

impl Pair {
    fn queue_pair(&mut self) -> &mut QueuePair {
        match self {
            Self::Sending(sending) => sending.queue_pair(),
            Self::Receiving(receiving) => receiving.queue_pair(),
        }
    }
}
