//! The worker thread's event loop.

#[cfg(test)]
pub(super) mod tests;

use std::collections::{HashMap, HashSet};
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::sync::mpsc::{Receiver, TryRecvError};
use std::time::{Duration, Instant};

use seam_types::model::NodeName;
use tokio::sync::oneshot;

use super::put::{AbortTimeouts, Step, Transfer};
use super::{Command, Engine, MAX_COMMANDS, Members, Memory, Progress};
use crate::transport::fabric::FabricError;
use crate::transport::waker::Waker;

/// The maximum number of puts in flight; further ones are refused.
const MAX_TRANSFERS: usize = 4_096;
/// The segments of one write that a library gets at a time. It shares its bandwidth among them, so with more, all would
/// end together, and the peer could not verify one while the next ones move.
const MAX_POSTED_SEGMENTS: usize = 3;
/// The maximum number of abandoned chunks that are tracked until they end. Beyond this limit, the oldest are dropped.
const MAX_ABANDONED: usize = 4_096;
/// Idle polls in a row before the thread starts sleeping between polls.
const BUSY_POLLS: u32 = 64;
/// How long the thread polls without sleeping once a write has been offered. Waking threads would otherwise dominate a
/// small write's latency. Probes never keep the thread awake.
const AWAKE_FOR: Duration = Duration::from_millis(1);
/// The time that the library is still polled after the last put has ended.
const LINGER: Duration = Duration::from_millis(100);
/// If the thread stalls for longer than this (SIGSTOP, a suspended machine), all its links end. Neither the puts in
/// flight nor the later puts of a write can then reach pages that the receiver has reused.
///
/// A receiver declares a silent sender's connection dead after 5 s, and reuses the pages after `transfer.fence_max`,
/// which is at least 10 s. `MAX_STALL` plus the waits in [`AbortTimeouts`] must be shorter than the time until that
/// reuse.
const MAX_STALL: Duration = Duration::from_secs(4);
/// The longest sleep of an idle thread. A longer gap must be a stall.
const MAX_SLEEP: Duration = Duration::from_millis(500);

/// Logs a panic of the thread, after which every call fails.
struct PanicLogger(&'static str);

impl Drop for PanicLogger {
    fn drop(&mut self) {
        if std::thread::panicking() {
            tracing::error!(
                "{} worker thread failed with a panic; its rail is down until the agent is restarted",
                self.0
            );
        }
    }
}

/// The worker thread's state. The field order is the drop order.
pub(super) struct EventLoop<E: Engine> {
    transfers: Vec<Transfer<E>>,
    /// Abandoned requests that have not ended, with their peers.
    abandoned: Vec<(E::Peer, E::Request)>,
    /// Keep polling the library until this time even when idle, because it may not have sent its last announcements
    /// yet.
    linger_until: Option<Instant>,
    awake_until: Instant,
    engine: E,
    known: HashMap<E::Peer, PeerState>,
    memory: Rc<Memory>,
    members: Arc<Members>,
    timeouts: AbortTimeouts,
    stall_detector: StallDetector,
}

/// Detects stalls of the thread.
struct StallDetector {
    last: Instant,
    /// The length of a stall that exceeded [`MAX_STALL`], until the puts in flight have been failed.
    stall: Option<Duration>,
    /// The end and the length of the latest such stall.
    latest: Option<(Instant, Duration)>,
}

impl StallDetector {
    fn beat(&mut self, now: Instant) {
        let gap = now.saturating_duration_since(self.last);
        self.last = now;
        if gap > MAX_STALL {
            self.stall = Some(gap);
            self.latest = Some((now, gap));
        }
    }
}

/// The state of a registered peer.
#[derive(Default)]
struct PeerState {
    users: usize,
    /// Whether the connections to this peer have failed. It must then be registered again before further use.
    failed: bool,
    /// Since when this peer has had abandoned requests still in flight.
    stuck: Option<Instant>,
}

impl<E: Engine> EventLoop<E> {
    pub(super) fn new(engine: E, memory: Rc<Memory>, members: Arc<Members>) -> Self {
        let transfers = Vec::new();
        let abandoned = Vec::new();
        let known = HashMap::new();
        let timeouts = AbortTimeouts::default();
        let stall_detector = StallDetector { last: Instant::now(), stall: None, latest: None };
        Self {
            transfers,
            abandoned,
            linger_until: None,
            awake_until: Instant::now(),
            engine,
            known,
            memory,
            members,
            timeouts,
            stall_detector,
        }
    }

    fn is_write_expected(&self, now: Instant) -> bool {
        now < self.awake_until
    }

    pub(super) fn run(mut self, commands: &Receiver<Command<E>>, waker: &Waker) {
        let _panic_logger = PanicLogger(E::NAME);
        let mut idle_polls = 0;
        let closed = loop {
            // Clear the waker before polling, so that a signal that arrives from now on triggers another iteration.
            waker.clear();
            self.stall_detector.beat(Instant::now());
            let mut moved = match self.run_commands(commands) {
                Ok(moved) => moved,
                Err(closed) => break closed,
            };
            moved |= self.step();
            moved |= self.poll_library();
            idle_polls = if moved { 0 } else { idle_polls + 1 };
            let waits = self.members.are_awaited()
                || self.linger_until.is_some()
                || !self.abandoned.is_empty()
                || self.engine.is_busy();
            if moved || !self.transfers.is_empty() && idle_polls < BUSY_POLLS {
                continue;
            }
            if self.is_write_expected(Instant::now()) {
                std::thread::yield_now();
                continue;
            }
            let limit = match (self.transfers.is_empty(), waits) {
                (false, _) => E::BUSY_SLEEP,
                (true, true) => E::IDLE_SLEEP,
                (true, false) => MAX_SLEEP,
            };
            self.engine.sleep(waker.as_fd(), limit);
        };
        drop(self);
        if let Some(done) = closed {
            // Fails only if the caller has stopped waiting.
            let _ = done.send(());
        }
    }

    /// Runs queued commands. `Err` tells the thread to shut down; if the error holds a channel, the thread confirms the
    /// shutdown on it.
    fn run_commands(&mut self, commands: &Receiver<Command<E>>) -> Result<bool, Option<oneshot::Sender<()>>> {
        // Take at most one queue's worth, so that puts in flight are not starved.
        for taken in 0..MAX_COMMANDS {
            match commands.try_recv() {
                Ok(Command::Close(done)) => return Err(Some(done)),
                Ok(command) => {
                    self.execute(command);
                    // A series of slow commands is not a stall.
                    self.stall_detector.beat(Instant::now());
                }
                Err(TryRecvError::Empty) => return Ok(taken > 0),
                Err(TryRecvError::Disconnected) => return Err(None),
            }
        }
        Ok(true)
    }

    fn execute(&mut self, command: Command<E>) {
        match command {
            Command::Register(info, node, reply) => {
                let known = self.register(&info, &node);
                // Notice a slow registration now, so that it does not count against the new link.
                self.stall_detector.beat(Instant::now());
                // If the caller is gone, it will never release the peer, so release it here.
                if let Err(Ok(peer)) = reply.send(known) {
                    self.forget(&peer);
                }
            }
            Command::Forget(peer) => self.forget(&peer),
            Command::Put(peer, job, caller) => {
                if let Some((end, gap)) = self.stall_detector.latest
                    && caller.linked_at < end
                {
                    caller.over.store(true, Ordering::Relaxed);
                    caller.refuse(stalled::<E>(gap));
                } else if self.transfers.len() >= MAX_TRANSFERS {
                    caller
                        .refuse(FabricError::Local(format!("{MAX_TRANSFERS} puts are in flight, which is the limit")));
                } else {
                    self.transfers.push(Transfer::new(peer, job, &self.memory, caller, self.timeouts.drain));
                }
            }
            Command::StayAwake => self.awake_until = Instant::now() + AWAKE_FOR,
            Command::Close(_) => {}
        }
    }

    fn register(&mut self, info: &E::ConnectionInfo, node: &NodeName) -> Result<E::Peer, FabricError> {
        let peer = self.engine.register(info, node, |peer| self.known.contains_key(peer))?;
        let is_used = self.is_used(&peer);
        let known = self.known.entry(peer.clone()).or_default();
        if known.failed && !is_used {
            known.failed = false;
            self.engine.forget(&peer);
            self.engine.register(info, node, |_| true)?;
        }
        known.users += 1;
        Ok(peer)
    }

    fn forget(&mut self, peer: &E::Peer) {
        if let Some(known) = self.known.get_mut(peer) {
            known.users = known.users.saturating_sub(1);
        }
        self.forget_unused();
    }

    /// Removes unused peers. Those with requests in flight must stay registered.
    fn forget_unused(&mut self) {
        let unused = self.known.iter().filter(|(peer, known)| known.users == 0 && !self.is_used(peer));
        let unused: Vec<E::Peer> = unused.map(|(peer, _)| peer.clone()).collect();
        for peer in unused {
            self.known.remove(&peer);
            self.engine.forget(&peer);
        }
    }

    fn is_used(&self, peer: &E::Peer) -> bool {
        self.transfers.iter().any(|transfer| transfer.peer == *peer)
            || self.abandoned.iter().any(|(owner, _)| owner == peer)
    }

    /// Advances every transfer, or fails them if the thread has stalled.
    fn step(&mut self) -> bool {
        self.stall_detector.beat(Instant::now());
        let moved = self.stall_detector.stall.is_none() && self.step_each();
        match self.stall_detector.stall.take() {
            Some(gap) => {
                self.end_all(gap);
                true
            }
            None => moved,
        }
    }

    fn step_each(&mut self) -> bool {
        let engine = &mut self.engine;
        let known = &mut self.known;
        let abandoned = &mut self.abandoned;
        let mut moved = false;
        let mut ended = false;
        let linger_until = &mut self.linger_until;
        let stall_detector = &mut self.stall_detector;
        abandoned.retain_mut(|(_, request)| {
            let in_flight = matches!(engine.progress(request), Progress::InFlight);
            ended |= !in_flight;
            in_flight
        });
        if ended {
            unstick::<E>(known, abandoned);
        }
        let mut unfinished_segments = Vec::new();
        self.transfers.retain_mut(|transfer| {
            stall_detector.beat(Instant::now());
            if stall_detector.stall.is_some() {
                return true;
            }
            let ahead = unfinished_segments.iter().filter(|write| Some(**write) == transfer.segment_of).count();
            if ahead >= MAX_POSTED_SEGMENTS && !transfer.must_stop() {
                return true;
            }
            let mut step = transfer.step(engine);
            // End a put as soon as possible, so that its bytes are verified while the next one is copied.
            while matches!(step, Step::Moved) && transfer.is_all_posted() {
                moved = true;
                step = transfer.step(engine);
            }
            if !matches!(step, Step::Ended { .. }) {
                unfinished_segments.extend(transfer.segment_of);
            }
            match step {
                Step::Idle => true,
                Step::Moved => {
                    moved = true;
                    true
                }
                Step::Ended { peer_gone, abandoned: in_flight } => {
                    moved = true;
                    ended = true;
                    *linger_until = Some(Instant::now() + LINGER);
                    if let Some(known) = known.get_mut(&transfer.peer) {
                        known.failed |= peer_gone;
                        if !in_flight.is_empty() {
                            known.stuck.get_or_insert_with(Instant::now);
                        }
                    }
                    abandoned.extend(in_flight.into_iter().map(|request| (transfer.peer.clone(), request)));
                    false
                }
            }
        });
        if ended {
            let beyond = self.abandoned.len().saturating_sub(MAX_ABANDONED);
            if beyond > 0 {
                self.abandoned.drain(..beyond);
                unstick::<E>(&mut self.known, &self.abandoned);
            }
            self.forget_unused();
        }
        if !self.abandoned.is_empty() {
            self.abort_stuck_peers();
        }
        moved
    }

    /// Aborts the peers that have abandoned requests. If another transfer to a peer is still progressing, the abort is
    /// delayed briefly so that the transfer can finish.
    fn abort_stuck_peers(&mut self) {
        let progressing: HashSet<&E::Peer> =
            self.transfers.iter().filter(|transfer| transfer.is_progressing()).map(|transfer| &transfer.peer).collect();
        let is_late = |known: &PeerState| known.stuck.is_none_or(|since| since.elapsed() >= self.timeouts.stuck);
        let late = |peer: &E::Peer| !progressing.contains(peer) || self.known.get(peer).is_none_or(is_late);
        let late: HashSet<E::Peer> =
            self.abandoned.iter().map(|(peer, _)| peer).filter(|peer| late(peer)).cloned().collect();
        if !late.is_empty() {
            self.abandon(&late);
        }
    }

    /// Fails every transfer after this thread has stalled, and makes the peers of those transfers reconnect. During the
    /// stall, receivers may have declared this host dead and reused the target pages.
    fn end_all(&mut self, gap: Duration) {
        if !self.known.is_empty() {
            let stalled_ms = gap.as_millis();
            tracing::warn!(library = E::NAME, stalled_ms, "links and their transfers ended because this host stalled");
        }
        let error = stalled::<E>(gap);
        let mut peers = HashSet::new();
        for mut transfer in self.transfers.drain(..) {
            let in_flight = transfer.abandon(&error);
            self.abandoned.extend(in_flight.into_iter().map(|request| (transfer.peer.clone(), request)));
            peers.insert(transfer.peer.clone());
        }
        peers.extend(self.abandoned.iter().map(|(peer, _)| peer.clone()));
        if !peers.is_empty() {
            self.linger_until = Some(Instant::now() + LINGER);
            self.abandon(&peers);
        }
    }

    fn abandon(&mut self, peers: &HashSet<E::Peer>) {
        for peer in peers {
            self.engine.abort(peer);
            if let Some(known) = self.known.get_mut(peer) {
                known.failed = true;
                known.stuck = None;
            }
        }
        self.abandoned.retain(|(peer, _)| !peers.contains(peer));
        self.forget_unused();
    }

    /// Drives the library's progress, and polls for announcements if any are expected.
    fn poll_library(&mut self) -> bool {
        self.linger_until.take_if(|until| Instant::now() >= *until);
        let expects_announcements = self.members.are_awaited() || self.linger_until.is_some();
        self.engine.poll(&self.members, expects_announcements)
    }
}

fn stalled<E: Engine>(gap: Duration) -> FabricError {
    FabricError::Local(format!("this host stalled for {} ms, which ends its {} links", gap.as_millis(), E::NAME))
}

/// Clears the stuck timer of peers that have no abandoned requests left.
fn unstick<E: Engine>(known: &mut HashMap<E::Peer, PeerState>, abandoned: &[(E::Peer, E::Request)]) {
    for (peer, known) in known.iter_mut().filter(|(_, known)| known.stuck.is_some()) {
        if !abandoned.iter().any(|(owner, _)| owner == peer) {
            known.stuck = None;
        }
    }
}
