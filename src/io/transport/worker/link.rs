//! Both ends of a link whose bytes a worker thread moves.

use std::sync::Arc;
use std::time::Duration;

use seam_types::model::NodeName;
use serde::{Deserialize, Serialize};
use tokio_util::sync::CancellationToken;

use super::fabric::WelcomeMessage;
use super::members::Token;
use super::{Announcement, Area, Engine, Job, Remote, Worker};
use crate::arena::Segment;
use crate::transport::fabric::scratch::HALF;
use crate::transport::fabric::{Arrivals, Entry, FabricError, Link, Piece, Put};
use crate::transport::{BoxFuture, MAX_PROBE_BYTES};

/// The library-independent part of a welcome: the addresses to write to, and the token for announcements.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Target {
    /// The receiver's library version.
    version: String,
    /// The arena's kind of memory. The next two fields are its address and size.
    segment: Segment,
    arena: u64,
    arena_bytes: u64,
    /// The address that probes write to.
    scratch: u64,
    token: Token,
}

impl Target {
    /// Describes this side's memory for a peer.
    pub(super) fn new<E: Engine>(worker: &Worker<E>, token: Token) -> Self {
        let arena = &worker.arena;
        let version = worker.version.clone();
        let scratch = worker.scratch;
        let segment = arena.segment();
        let address = arena.address() as u64;
        let arena_bytes = arena.size();
        Self { version, segment, arena: address, arena_bytes, scratch, token }
    }
}

/// The sending end.
pub(super) struct WorkerLink<E: Engine> {
    worker: Arc<Worker<E>>,
    remote: Remote<E>,
    target: Target,
    /// A version mismatch, reported as a possible cause of timeouts.
    skew: Option<String>,
}

impl<E: Engine> WorkerLink<E> {
    /// Checks the peer's welcome and registers the peer with the library.
    pub(super) async fn connect(
        worker: Arc<Worker<E>>,
        WelcomeMessage { library, target }: WelcomeMessage<E>,
        peer: NodeName,
    ) -> Result<Arc<dyn Link>, FabricError> {
        let ours = &worker.version;
        let theirs = &target.version;
        let skew = (ours != theirs).then(|| format!("this side's {} is {ours}, the peer's {theirs}", E::NAME));
        if let (Some(skew), Some(rule)) = (&skew, E::version_rule(ours, theirs)) {
            let detail = format!("{skew}; {rule}");
            worker.warn_about_skew(&peer, &detail);
            return Err(FabricError::Skew(detail));
        }
        let ends = [target.arena.checked_add(target.arena_bytes), target.scratch.checked_add(u64::from(HALF))];
        if ends.contains(&None) {
            return Err(FabricError::Protection("the peer's memory range overflows the address space".to_owned()));
        }
        if let Some(skew) = &skew {
            worker.warn_about_skew(&peer, skew);
        }
        let remote = worker.register(library, peer).await.map_err(|error| match &skew {
            Some(skew) => FabricError::Skew(format!("{error}; {skew}")),
            None => error,
        })?;
        Ok(Arc::new(Self { worker, remote, target, skew }))
    }

    fn job(&self, pieces: Vec<Piece>, deadline: Duration) -> Job {
        let remote = (self.target.segment, self.target.arena);
        Job { pieces, remote, area: Area::Arena, announcement: None, segment_of: None, deadline }
    }

    async fn run(&self, job: Job, cancel: &CancellationToken) -> Put {
        if let Some(refused) = Put::outside(&job.pieces, self.target.arena_bytes) {
            return refused;
        }
        self.worker.put(&self.remote, job, cancel.clone()).await
    }
}

impl<E: Engine> Link for WorkerLink<E> {
    fn put<'a>(
        &'a self,
        pieces: Vec<Piece>,
        number: Option<u64>,
        deadline: Duration,
        cancel: &'a CancellationToken,
    ) -> BoxFuture<'a, Put> {
        let announcement = number.map(|number| Announcement { token: self.target.token, number });
        Box::pin(self.run(Job { announcement, ..self.job(pieces, deadline) }, cancel))
    }

    fn put_segment<'a>(
        &'a self,
        pieces: Vec<Piece>,
        number: u64,
        deadline: Duration,
        cancel: &'a CancellationToken,
    ) -> BoxFuture<'a, Put> {
        let segment_of = Some(Announcement { token: self.target.token, number });
        Box::pin(self.run(Job { segment_of, ..self.job(pieces, deadline) }, cancel))
    }

    fn expect_put(&self) {
        self.worker.stay_awake();
    }

    fn probe(&self, payload_bytes: u32, deadline: Duration) -> BoxFuture<'_, Result<(), FabricError>> {
        Box::pin(async move {
            let bytes = payload_bytes.clamp(1, MAX_PROBE_BYTES);
            self.worker.probe(&self.remote, bytes, self.target.scratch, deadline).await
        })
    }

    /// Returns the version mismatch, if any, because mismatched library versions are known to hang.
    fn doubt(&self) -> Option<String> {
        self.skew.clone()
    }

    fn is_over(&self) -> bool {
        self.remote.is_over()
    }
}

/// The receiving end of a link, for a library that cannot block a peer's writes after the link is closed.
pub(super) struct WorkerEntry<E: Engine> {
    worker: Arc<Worker<E>>,
    token: Token,
    arrivals: Arc<Arrivals>,
}

impl<E: Engine> WorkerEntry<E> {
    /// Admits a peer, with a token of its own for announcing its puts.
    pub(super) fn admit(worker: &Arc<Worker<E>>) -> Result<(Arc<Self>, Token), FabricError> {
        let (token, arrivals) = worker.members.admit()?;
        Ok((Arc::new(Self { worker: Arc::clone(worker), token, arrivals }), token))
    }
}

impl<E: Engine> Drop for WorkerEntry<E> {
    fn drop(&mut self) {
        self.worker.members.revoke(&self.token);
    }
}

impl<E: Engine> Entry for WorkerEntry<E> {
    fn expect_put(&self) {
        self.worker.stay_awake();
    }

    fn arrived(&self, number: u64) -> BoxFuture<'_, ()> {
        Box::pin(self.arrivals.arrived(number, || self.worker.sender.waker.wake()))
    }

    fn close(&self) -> BoxFuture<'_, bool> {
        // Return false: the peer keeps its remote key, so its writes can still land. Do not revoke its token here,
        // because it may still announce other puts with that token.
        Box::pin(std::future::ready(false))
    }
}
