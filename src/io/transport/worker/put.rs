//! The state machine of one put: post its chunks, flush, then announce.

use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use tokio::sync::oneshot;
use tokio_util::sync::CancellationToken;

use super::{Announcement, Area, Ends, Engine, Memory, Progress, Span};
use crate::arena::Segment;
use crate::transport::fabric::{FabricError, Piece, Put};

/// The maximum size of a chunk, in bytes. It is small enough that copying a chunk on this thread blocks other puts for
/// only a few milliseconds.
const CHUNK_BYTES: u64 = 4 * 1024 * 1024;
/// The maximum number of spans in a chunk. It is kept small for the same reason.
const CHUNK_PIECES: usize = 512;
/// The maximum number of chunks in flight per put.
const WINDOW: usize = 4;
/// The timeouts for aborted requests to end.
#[derive(Clone, Copy)]
pub(super) struct AbortTimeouts {
    /// How long an aborted put waits for its chunks in flight to end. A put that makes no progress for this long also
    /// counts as stuck.
    pub(super) drain: Duration,
    /// The additional time after `drain` until the peer is aborted, even if other puts to it are in flight. Both
    /// timeouts must end well before `transfer.fence_max`, when the receiver reuses its memory. Config validation
    /// enforces that.
    pub(super) stuck: Duration,
}

impl Default for AbortTimeouts {
    fn default() -> Self {
        Self { drain: Duration::from_secs(3), stuck: Duration::from_secs(5) }
    }
}

/// The parameters of a put.
pub(crate) struct Job {
    /// The ranges to write, each with its local and its remote offset.
    pub(crate) pieces: Vec<Piece>,
    /// The peer's kind of memory, and the base address of the remote offsets.
    pub(crate) remote: (Segment, u64),
    /// The memory that the pieces refer to.
    pub(crate) area: Area,
    /// The announcement to send once this put and all earlier ones are in the peer's memory.
    pub(crate) announcement: Option<Announcement>,
    /// If the put is a segment, the write that it belongs to: the peer's token, and the number that the peer gave it.
    pub(crate) segment_of: Option<Announcement>,
    /// The time allowed.
    pub(crate) deadline: Duration,
}

/// The channels to the caller of a put.
pub(crate) struct Caller {
    /// Stops the put.
    pub(super) cancel: CancellationToken,
    /// Set, before the result is sent, if the link has become unusable.
    pub(super) over: Arc<AtomicBool>,
    /// When the link was set up.
    pub(super) linked_at: Instant,
    pub(super) done: Option<oneshot::Sender<Put>>,
}

impl Caller {
    /// Ends a put that has not been started.
    pub(super) fn refuse(self, error: FabricError) {
        if let Some(done) = self.done {
            // Fails only if the caller has stopped waiting.
            let _ = done.send(Put { result: Err(error), over: true });
        }
    }
}

/// The stage of a put.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Stage {
    /// Posting chunks.
    Posting,
    /// All chunks have completed locally; waiting for remote completion.
    Flushing,
    /// Everything is in the peer's memory; sending the announcement.
    Announcing,
}

/// A put in flight.
pub(super) struct Transfer<E: Engine> {
    pub(super) peer: E::Peer,
    pub(super) segment_of: Option<Announcement>,
    ends: Ends,
    chunks: VecDeque<Vec<Span>>,
    posted: bool,
    stage: Stage,
    in_flight: Vec<E::Request>,
    announcement: Option<Announcement>,
    deadline: Instant,
    caller: Caller,
    drain: Duration,
    /// The last time that a request was posted or ended.
    moved: Instant,
    /// The reason for aborting, and the deadline for chunks in flight to drain.
    aborted: Option<(FabricError, Instant)>,
    /// A chunk has failed, and some of its bytes may still be in flight.
    failed: bool,
}

/// The result of one step.
pub(super) enum Step<E: Engine> {
    /// The put progressed.
    Moved,
    /// Nothing changed.
    Idle,
    /// The put has ended.
    Ended {
        /// The peer is unreachable.
        peer_gone: bool,
        /// Requests that did not drain in time. The caller must keep them until they end.
        abandoned: Vec<E::Request>,
    },
}

impl<E: Engine> Transfer<E> {
    pub(super) fn new(peer: E::Peer, job: Job, memory: &Memory, caller: Caller, drain: Duration) -> Self {
        let local = memory.region(job.area);
        let (to, remote) = job.remote;
        Self {
            peer,
            segment_of: job.segment_of,
            ends: Ends { area: job.area, from: local.segment, to },
            chunks: chunks(&job.pieces, local.address as u64, remote),
            posted: false,
            stage: Stage::Posting,
            in_flight: Vec::new(),
            announcement: job.announcement,
            deadline: Instant::now() + job.deadline,
            caller,
            drain,
            moved: Instant::now(),
            aborted: None,
            failed: false,
        }
    }

    pub(super) fn step(&mut self, engine: &mut E) -> Step<E> {
        let before = self.in_flight.len();
        let mut failed = None;
        self.in_flight.retain_mut(|request| match engine.progress(request) {
            Progress::InFlight => true,
            Progress::Done => false,
            Progress::Failed(error) => {
                failed = Some(error);
                false
            }
        });
        let mut moved = self.in_flight.len() < before;
        if let Some(error) = failed {
            self.fail(error);
        } else if self.caller.cancel.is_cancelled() {
            self.abort(FabricError::Cancelled);
        } else if Instant::now() >= self.deadline {
            self.abort(FabricError::TimedOut);
        }
        moved |= self.post(engine);
        if moved {
            self.moved = Instant::now();
        }
        if self.in_flight.is_empty() {
            return match self.stage {
                // Skip the flush if a chunk has failed (it cannot be flushed), or if the put was aborted before
                // anything was posted.
                Stage::Posting if self.failed || !self.posted && self.aborted.is_some() => self.end(),
                Stage::Posting => self.enter(Stage::Flushing, engine),
                Stage::Flushing if self.failed || self.aborted.is_some() => self.end(),
                Stage::Flushing => self.enter(Stage::Announcing, engine),
                Stage::Announcing => self.end(),
            };
        }
        match &self.aborted {
            Some((_, until)) if Instant::now() >= *until => self.end(),
            _ if moved => Step::Moved,
            _ => Step::Idle,
        }
    }

    /// Whether the put has been cancelled, or has run out of time.
    pub(super) fn must_stop(&self) -> bool {
        self.caller.cancel.is_cancelled() || Instant::now() >= self.deadline
    }

    pub(super) fn is_all_posted(&self) -> bool {
        self.chunks.is_empty()
    }

    /// Posts chunks until the window is full.
    fn post(&mut self, engine: &mut E) -> bool {
        let mut moved = false;
        while self.stage == Stage::Posting && self.aborted.is_none() && self.in_flight.len() < WINDOW {
            let Some(chunk) = self.chunks.pop_front() else { break };
            // SAFETY: chunks are made of pieces of the arena or of the scratch memory, both of which stay mapped until
            // after the engine is dropped.
            match unsafe { engine.post(&self.peer, self.ends, &chunk) } {
                Ok(request) => {
                    self.posted = true;
                    self.in_flight.push(request);
                }
                Err(error) => self.fail(error),
            }
            moved = true;
        }
        moved
    }

    /// Enters `stage`, and starts its flush or announcement. If that leaves no request to wait for, the next step of
    /// the put leaves the stage again.
    fn enter(&mut self, stage: Stage, engine: &mut E) -> Step<E> {
        let begun = match (stage, &self.announcement) {
            (Stage::Flushing, _) => engine.flush(&self.peer),
            (Stage::Announcing, Some(announcement)) => engine.announce(&self.peer, announcement),
            (Stage::Posting, _) | (Stage::Announcing, None) => Ok(None),
        };
        self.stage = stage;
        match begun {
            Ok(request) => self.in_flight.extend(request),
            Err(error) => self.fail(error),
        }
        Step::Moved
    }

    /// Whether the put is progressing and may still complete.
    pub(super) fn is_progressing(&self) -> bool {
        self.aborted.is_none() && self.moved.elapsed() < self.drain
    }

    /// Fails the put immediately. Returns its pending requests, to be aborted with the peer.
    pub(super) fn abandon(&mut self, error: &FabricError) -> Vec<E::Request> {
        self.fail(error.clone());
        self.caller.over.store(true, Ordering::Relaxed);
        match self.end() {
            Step::Ended { abandoned, .. } => abandoned,
            Step::Moved | Step::Idle => Vec::new(),
        }
    }

    fn fail(&mut self, error: FabricError) {
        self.failed = true;
        self.abort(error);
    }

    fn abort(&mut self, error: FabricError) {
        self.chunks.clear();
        self.aborted.get_or_insert((error, Instant::now() + self.drain));
    }

    fn end(&mut self) -> Step<E> {
        // Work out whether any write can still land. None can if nothing was posted, if a flush has succeeded, or if
        // the put has reached the announce stage, where everything is already in the peer's memory.
        let flushed = !self.posted || self.stage == Stage::Flushing && !self.failed && self.in_flight.is_empty();
        let over = flushed || self.stage == Stage::Announcing;
        let result = self.aborted.take().map_or(Ok(()), |(error, _)| Err(error));
        let peer_gone = matches!(result, Err(FabricError::PeerGone(_)));
        if peer_gone || !self.in_flight.is_empty() {
            self.caller.over.store(true, Ordering::Relaxed);
        }
        if let Some(done) = self.caller.done.take() {
            // Fails only if the caller has stopped waiting.
            let _ = done.send(Put { result, over });
        }
        Step::Ended { peer_gone, abandoned: std::mem::take(&mut self.in_flight) }
    }
}

/// Resolves the pieces to addresses and splits them into chunks.
fn chunks(pieces: &[Piece], local_base: u64, remote_base: u64) -> VecDeque<Vec<Span>> {
    let mut chunks = VecDeque::new();
    let mut chunk = Vec::new();
    let mut bytes = 0;
    for piece in pieces {
        let mut done = 0;
        while done < piece.bytes {
            let length = (piece.bytes - done).min(CHUNK_BYTES - bytes);
            let address = |base: u64, offset: u64| (base + offset + done) as usize;
            chunk.push((address(local_base, piece.local), address(remote_base, piece.remote), length as usize));
            done += length;
            bytes += length;
            if bytes == CHUNK_BYTES || chunk.len() == CHUNK_PIECES {
                chunks.push_back(std::mem::take(&mut chunk));
                bytes = 0;
            }
        }
    }
    if !chunk.is_empty() {
        chunks.push_back(chunk);
    }
    chunks
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn chunks_hold_every_byte_once_and_stay_within_their_limits() {
        let mib = 1024 * 1024;
        let mut pieces =
            vec![Piece { local: 5, remote: 7, bytes: 9 * mib }, Piece { local: 20 * mib, remote: 30 * mib, bytes: 1 }];
        pieces.extend((0..2_000).map(|at| Piece { local: 100 * mib + at, remote: 200 * mib + at * 2, bytes: 1 }));
        let chunks = chunks(&pieces, 1 << 40, 1 << 41);
        let mut walked: Vec<(u64, u64, u64)> = Vec::new();
        for chunk in &chunks {
            let bytes: usize = chunk.iter().map(|(.., length)| length).sum();
            assert!(bytes as u64 <= CHUNK_BYTES && chunk.len() <= CHUNK_PIECES && bytes > 0);
            for (local, remote, length) in chunk {
                let local = *local as u64 - (1 << 40);
                let remote = *remote as u64 - (1 << 41);
                let length = *length as u64;
                match walked.last_mut() {
                    Some(last) if last.0 + last.2 == local && last.1 + last.2 == remote => last.2 += length,
                    _ => walked.push((local, remote, length)),
                }
            }
        }
        let expected: Vec<_> = pieces.iter().map(|piece| (piece.local, piece.remote, piece.bytes)).collect();
        assert_eq!(walked, expected);
    }
}
