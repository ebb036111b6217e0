//! The sending side of a fabric rail: sets up links to peers, and probes and writes through them.

use std::future::Future;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use seam_checksum::{Digest, Hasher};
use seam_types::model::{Checksum, Extent, LeaseId, NodeName};
use tokio::sync::oneshot;
use tokio_util::sync::CancellationToken;

use super::rail::Shared;
use super::target::Target;
use super::verify::hash;
use super::wire::{Done, Outcome, Reply, Report, Request, Terms};
use super::{FabricError, Greeting, Link, Put};
use crate::arena::Run;
use crate::net::{Connection, RecvStream};
use crate::transport::blocks::{Deadline, Elapsed, Part, Reader};
use crate::transport::dial::{Purpose, millis};
use crate::transport::stream::{CODE_CANCELLED, CODE_UNFINISHED, Outgoing, gone, open, read_message, send_message};
use crate::transport::{PathError, Peer, Write, Written, check_probe};

const NO_GRACE: Duration = Duration::ZERO;
/// The time that an aborted put has to drain.
const DRAIN: Duration = Duration::from_secs(5);
/// The extra time that the libraries at both ends get to set up a link. It starts when the operation that needs the
/// link reaches its deadline.
const SETUP_GRACE: Duration = Duration::from_secs(10);

/// A link to a peer, and the session that it is part of.
pub(super) struct Outbound {
    session: u64,
    link: Arc<dyn Link>,
    /// The session's stream; dropping it ends the session.
    _stream: Outgoing,
    /// The peer has ended the session, or the link has failed.
    over: Arc<AtomicBool>,
}

impl Outbound {
    fn is_over(&self) -> bool {
        self.over.load(Ordering::Relaxed) || self.link.is_over()
    }

    /// Marks the link as unusable for new operations.
    fn end(&self) {
        self.over.store(true, Ordering::Relaxed);
    }
}

pub(super) async fn probe(
    shared: &Arc<Shared>,
    peer: &Peer,
    payload_bytes: u32,
    deadline: Duration,
) -> Result<Duration, PathError> {
    check_probe(payload_bytes)?;
    let deadline = Deadline::from(deadline);
    let outbound = with_deadline(peer, &deadline, NO_GRACE, outbound(shared, peer, &deadline)).await?;
    // Close the link after a timeout only if the probe had at least half of the deadline. If setting up the link used
    // most of the deadline, a timeout says nothing about the link.
    let started = Instant::now();
    let has_time = deadline.left() >= deadline.limit / 2;
    let probe = async {
        let probed = outbound.link.probe(payload_bytes, deadline.left()).await;
        probed.map_err(|error| path_error(&peer.node, &deadline, error))
    };
    let probed = with_deadline(peer, &deadline, NO_GRACE, probe).await;
    let probed = probed.map_err(|error| add_suspected_cause(error, || outbound.link.doubt()));
    if matches!(probed, Err(PathError::PeerGone { .. }))
        || has_time && matches!(probed, Err(PathError::TimedOut { .. }))
    {
        outbound.end();
    }
    probed.map(|()| started.elapsed())
}

pub(super) async fn write(shared: &Arc<Shared>, peer: &Peer, write: Write) -> Result<Written, PathError> {
    let Write { lease, blocks, checksum, deadline } = write;
    if blocks.bytes() == 0 {
        return Err(PathError::Local("the write is empty".to_owned()));
    }
    let deadline = Deadline::for_write(deadline, &blocks);
    let mut source = blocks.read();
    // Validate the available blocks before contacting the peer; later ones are validated as they come.
    let first = if source.is_ready() { Some(source.next(&shared.arena).await?) } else { None };
    let cancel = CancellationToken::new();
    let (done, outcome) = oneshot::channel();
    let link = Arc::new(OnceLock::new());
    let job = Job {
        link: Arc::clone(&link),
        shared: Arc::clone(shared),
        peer: peer.clone(),
        bytes: blocks.bytes(),
        is_upfront: blocks.is_upfront(),
        checksum,
        cancel: cancel.clone(),
        deadline: deadline.clone(),
    };
    // Use a separate task, so that the peer still learns how the put ended if the caller drops the write.
    shared.tasks.spawn(async move {
        // Fails only if the caller has stopped waiting.
        let _ = done.send(job.run(lease, first, source).await);
    });
    let _cancelled_when_dropped = cancel.drop_guard();
    let closed = |_| Err(PathError::Local("the rail is closed".to_owned()));
    let written = with_deadline(peer, &deadline, NO_GRACE, async { outcome.await.unwrap_or_else(closed) }).await;
    written.map_err(|error| add_suspected_cause(error, || link.get().and_then(|link| link.doubt())))
}

/// Adds a suspected cause, such as a version mismatch, to a timeout error. The link cannot add it, because the caller's
/// deadline fires before the link returns.
fn add_suspected_cause(error: PathError, what: impl FnOnce() -> Option<String>) -> PathError {
    match error {
        PathError::TimedOut { peer, limit_ms, doubt: None } => PathError::TimedOut { peer, limit_ms, doubt: what() },
        other => other,
    }
}

struct Job {
    /// The link in use, shared with the caller for error reporting.
    link: Arc<OnceLock<Arc<dyn Link>>>,
    shared: Arc<Shared>,
    peer: Peer,
    bytes: u64,
    is_upfront: bool,
    /// The checksum that the caller wants.
    checksum: Checksum,
    cancel: CancellationToken,
    deadline: Deadline,
}

/// An accepted offer: the target extents and the stream to report on.
struct Offered {
    outbound: Arc<Outbound>,
    out: Outgoing,
    incoming: RecvStream,
    extents: Vec<Extent>,
    number: u64,
    checksum: Checksum,
}

/// The combined result of a write's puts.
struct Moved {
    /// The hash of the whole payload.
    result: Result<Digest, FabricError>,
    /// No further byte can land.
    over: bool,
}

impl Job {
    async fn run(self, lease: LeaseId, first: Option<Part>, source: Reader) -> Result<Written, PathError> {
        let offered = tokio::select! {
            biased;
            // Dropping the offer resets its stream as cancelled.
            () = self.cancel.cancelled() => Err(path_error(&self.peer.node, &self.deadline, FabricError::Cancelled)),
            offered = with_deadline(&self.peer, &self.deadline, NO_GRACE, self.offered(&lease)) => offered,
        }?;
        // Allow `DRAIN` beyond the deadline, so that the chunks of an aborted put can finish.
        with_deadline(&self.peer, &self.deadline, DRAIN, self.moved(offered, first, source)).await
    }

    /// Requests the target extents, retrying once if the session has ended meanwhile.
    async fn offered(&self, lease: &LeaseId) -> Result<Offered, PathError> {
        let node = &self.peer.node;
        // A streamed write takes an unknown time, so send no deadline. The receiver stops it when the lease expires.
        let deadline_ms = if self.is_upfront { millis(self.deadline.limit) } else { u64::MAX };
        for _ in 0..2 {
            let outbound = outbound(&self.shared, &self.peer, &self.deadline).await?;
            outbound.link.expect_put();
            let session = outbound.session;
            let offer = async |connection: Connection| {
                let terms = Terms { session, lease: lease.clone(), bytes: self.bytes, deadline_ms };
                let checksum = connection.checksum(self.checksum);
                let request = match checksum {
                    Checksum::Blake3 => Request::Offer(terms),
                    Checksum::Xxh3 => Request::OfferXxh3(terms),
                };
                let (mut out, mut incoming) = open(node, &connection).await?;
                send_message(node, &mut out, &request).await?;
                Ok((read_message(node, &mut incoming).await?, out, incoming, checksum))
            };
            let run = self.shared.dialer.run(&self.peer, Purpose::Small, &self.deadline, offer);
            let (reply, mut out, incoming, checksum) = run.await?;
            match reply {
                Reply::Place { extents, number } => {
                    let extents = extents.into_iter().map(Into::into).collect();
                    return Ok(Offered { outbound, out, incoming, extents, number, checksum });
                }
                Reply::NoSession => outbound.end(),
                Reply::Refused(detail) => {
                    out.has_response = true;
                    return Err(PathError::Refused { peer: node.clone(), detail });
                }
                Reply::Welcome { .. } => {
                    return Err(gone(node, "unexpected response to an offer: a welcome".to_owned()));
                }
            }
        }
        Err(gone(node, "the peer closed the session twice in a row".to_owned()))
    }

    /// Puts the bytes and waits for the receiver's verdict.
    async fn moved(&self, offered: Offered, first: Option<Part>, source: Reader) -> Result<Written, PathError> {
        let node = &self.peer.node;
        let Offered { outbound, mut out, mut incoming, extents, number, checksum } = offered;
        // Cannot fail: it is set once per write.
        let _ = self.link.set(Arc::clone(&outbound.link));
        let Ok(remote) = Run::new(&extents, self.bytes, u64::MAX) else {
            return Err(gone(node, format!("the peer granted extents too small for {} bytes", self.bytes)));
        };
        let begun = self.deadline.spent();
        let cancel = self.cancel.child_token();
        out.code = CODE_UNFINISHED;
        let (moved, early) = {
            let target = Target {
                peer: node,
                link: &*outbound.link,
                reports: (checksum == Checksum::Xxh3).then_some(&mut out),
                bytes: self.bytes,
                remote,
                number,
                deadline: &self.deadline,
                cancel: &cancel,
            };
            let mut work = std::pin::pin!(self.put(target, checksum, first, source));
            tokio::select! {
                moved = &mut work => (moved, None),
                // An early response is a refusal, so stop sending.
                early = read_message::<Outcome>(node, &mut incoming) => {
                    cancel.cancel();
                    (work.await, Some(early))
                }
            }
        };
        if moved.over {
            out.code = CODE_CANCELLED;
        }
        if !matches!(moved.result, Ok(_) | Err(FabricError::Cancelled | FabricError::Local(_))) {
            outbound.end();
        }
        let outcome = match (early, moved.result) {
            (Some(early), _) => early?,
            (None, Err(error)) => return Err(path_error(node, &self.deadline, error)),
            (None, Ok(hash)) => {
                match checksum {
                    Checksum::Blake3 => send_message(node, &mut out, &Done { hash }).await?,
                    Checksum::Xxh3 => send_message(node, &mut out, &Report::Done(Done { hash })).await?,
                }
                out.done();
                let outcome = read_message(node, &mut incoming).await?;
                out.has_response = true;
                if let Outcome::Landed { shared_bytes } = outcome {
                    let elapsed = self.deadline.spent().saturating_sub(begun);
                    return Ok(Written { bytes: self.bytes, hash: checksum.reported(hash), elapsed, shared_bytes });
                }
                outcome
            }
        };
        Err(match outcome {
            Outcome::Landed { .. } => gone(node, "the peer confirmed the write before it was sent".to_owned()),
            Outcome::Corrupt => PathError::Corrupt { peer: node.clone() },
            Outcome::Refused(detail) => PathError::Refused { peer: node.clone(), detail },
        })
    }

    /// Puts each batch of blocks as the source supplies it. The source is waited for only while no put is in flight.
    async fn put(
        &self,
        mut target: Target<'_>,
        checksum: Checksum,
        mut first: Option<Part>,
        mut source: Reader,
    ) -> Moved {
        let arena = &self.shared.arena;
        let mut hasher = Hasher::new(checksum);
        loop {
            let part = match first.take() {
                Some(first) => Ok(first),
                None => tokio::select! {
                    biased;
                    () = target.cancel.cancelled() => Err(FabricError::Cancelled),
                    next = source.next(arena) => next.map_err(|error| FabricError::Local(error.to_string())),
                },
            };
            let Part { mut run, last } = match part {
                Ok(part) => part,
                Err(error) => return Moved { result: Err(error), over: true },
            };
            let put = target.put(run.clone(), last, &self.shared.segmented);
            let (Put { result, over }, hashed) = hashed(put, hash(arena, &mut run, 0, &mut hasher)).await;
            let hashed = hashed.unwrap_or(Ok(())).map_err(|error| FabricError::Local(error.to_string()));
            match result.and(hashed) {
                Ok(()) if last => return Moved { result: Ok(hasher.finish()), over },
                Ok(()) => {}
                Err(error) => return Moved { result: Err(error), over },
            }
        }
    }
}

/// Runs a put and the hashing of its bytes concurrently. Stops hashing if the put fails.
async fn hashed<H>(put: impl Future<Output = Put>, hash: impl Future<Output = H>) -> (Put, Option<H>) {
    let mut put = std::pin::pin!(put);
    let mut hash = std::pin::pin!(hash);
    tokio::select! {
        put = &mut put => {
            let hash = if put.result.is_ok() { Some(hash.await) } else { None };
            (put, hash)
        }
        hash = &mut hash => (put.await, Some(hash)),
    }
}

/// Returns the cached link to a peer, or sets up a new one.
async fn outbound(shared: &Arc<Shared>, peer: &Peer, deadline: &Deadline) -> Result<Arc<Outbound>, PathError> {
    let mut cached = shared.links.slot((peer.node.clone(), peer.address.clone())).lock_owned().await;
    if let Some(outbound) = cached.as_ref().filter(|outbound| !outbound.is_over()) {
        return Ok(Arc::clone(outbound));
    }
    *cached = None;
    // Run the setup in a task that outlives this call. Otherwise, a setup that takes longer than a probe's timeout
    // would restart with every probe, and the path would never work.
    let rail = Arc::clone(shared);
    let peer = peer.clone();
    let limit = deadline.limit.min(SETUP_GRACE);
    let setup = shared.tasks.spawn(async move {
        let outbound = with_deadline(&peer, &limit.into(), SETUP_GRACE, set_up(&rail, &peer, limit)).await;
        let outbound = outbound.inspect_err(|error| tracing::debug!(peer = %peer.node, %error, "link setup failed"))?;
        *cached = Some(Arc::clone(&outbound));
        Ok(outbound)
    });
    setup.await.unwrap_or_else(|error| Err(PathError::Local(format!("setting up a link failed: {error}"))))
}

/// Opens a session with a peer and sets up its link. This fails if the peer sends nothing within `limit`. A peer that
/// has sent something gets `SETUP_GRACE` more to finish its reply.
async fn set_up(shared: &Shared, peer: &Peer, limit: Duration) -> Result<Arc<Outbound>, PathError> {
    let node = &peer.node;
    let local = |error: FabricError| path_error(node, &limit.into(), error);
    let Greeting { words, opening } = shared.fabric.greet(node).await.map_err(local)?;
    let request = Request::Hello { greeting: words };
    let hello = async |connection| {
        let (mut out, mut incoming) = open(node, &connection).await?;
        send_message(node, &mut out, &request).await?;
        match read_message(node, &mut incoming).await? {
            Reply::Welcome { session, welcome } => Ok((session, welcome, out, incoming)),
            Reply::Refused(detail) => Err(PathError::Refused { peer: node.clone(), detail }),
            Reply::Place { .. } | Reply::NoSession => Err(gone(node, "unexpected response to a hello".to_owned())),
        }
    };
    let (session, welcome, out, mut incoming) =
        shared.dialer.run_with_grace(peer, Purpose::Small, (&limit.into(), SETUP_GRACE), hello).await?;
    let link = opening.connect(welcome).await.map_err(local)?;
    let over = Arc::new(AtomicBool::new(false));
    let ended = Arc::clone(&over);
    shared.tasks.spawn(async move {
        // The peer sends nothing more, so any event ends the session.
        let _ = incoming.read_chunk(1, true).await;
        ended.store(true, Ordering::Relaxed);
    });
    Ok(Arc::new(Outbound { session, link, _stream: out, over }))
}

async fn with_deadline<T>(
    peer: &Peer,
    deadline: &Deadline,
    grace: Duration,
    work: impl Future<Output = Result<T, PathError>>,
) -> Result<T, PathError> {
    let late = |Elapsed| path_error(&peer.node, deadline, FabricError::TimedOut);
    deadline.within(grace, work).await.unwrap_or_else(|elapsed| Err(late(elapsed)))
}

/// Converts a library's error to a path error.
fn path_error(peer: &NodeName, deadline: &Deadline, error: FabricError) -> PathError {
    match error {
        FabricError::TimedOut => {
            PathError::TimedOut { peer: peer.clone(), limit_ms: millis(deadline.limit), doubt: None }
        }
        FabricError::PeerGone(detail) | FabricError::Protection(detail) | FabricError::Skew(detail) => {
            gone(peer, detail)
        }
        error @ (FabricError::Cancelled | FabricError::Local(_)) => PathError::Local(error.to_string()),
    }
}
