//! The receiving side of a QUIC rail: echoes probes, and copies incoming writes into their leases.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use seam_checksum::{Digest, Hasher};
use seam_cores::health::pace::SCREENING_BYTES;
use seam_types::codec;
use seam_types::model::{Checksum, Extent, LeaseId, NodeName};
use tokio::time::timeout;
use tokio_util::task::TaskTracker;

use super::wire::{MAX_MESSAGE, PART_HEAD, Reply, Request};
use super::{SMALL_PROBE_BYTES, Shared};
use crate::arena::{BadExtents, Run};
use crate::net::frame::{read_frame, write_frame};
use crate::net::{Connection, Endpoint, ReadError, RecvStream, SendStream};
use crate::transport::MAX_PROBE_BYTES;
use crate::transport::stream::{CODE_CANCELLED, CODE_MALFORMED, CODE_RESPONDED};

/// The timeout for reading a request or writing a response.
const MESSAGE_TIMEOUT: Duration = Duration::from_secs(10);
/// The cap on the deadline that a sender may ask for.
const MAX_DEADLINE: Duration = Duration::from_secs(3_600);
/// The time that the receiver adds to the sender's deadline. The sender normally cancels at its own deadline, so the
/// receiver times out only if the sender is dead or stalled.
const GRACE: Duration = Duration::from_millis(500);
/// Stream chunks read at a time.
const PIECES: usize = 16;
/// The number of bytes that are written to the arena before they are read back and hashed. It is small enough that the
/// bytes are still in the CPU cache by then.
const READ_BACK_BYTES: u64 = 256 * 1024;
const HASH_BYTES: usize = size_of::<Digest>();

/// Serves every connection of `endpoint` until the endpoint closes. No limit is needed here, because the endpoint
/// limits both its connections and the streams on each of them.
pub(super) async fn serve(endpoint: Endpoint, shared: Arc<Shared>, tasks: TaskTracker) {
    while let Some(connection) = endpoint.accept().await {
        tasks.spawn(serve_connection(connection, Arc::clone(&shared), tasks.clone()));
    }
}

async fn serve_connection(connection: Connection, shared: Arc<Shared>, tasks: TaskTracker) {
    while let Ok((out, incoming)) = connection.quinn().accept_bi().await {
        let shared = Arc::clone(&shared);
        let peer = connection.peer().clone();
        tasks.spawn(async move { serve_stream(&shared, &peer, out, incoming).await });
    }
}

async fn serve_stream(shared: &Shared, peer: &NodeName, mut out: SendStream, mut incoming: RecvStream) {
    let counters = &shared.counters;
    let request = match timeout(MESSAGE_TIMEOUT, request(&mut incoming)).await {
        Ok(Ok(request)) => request,
        Ok(Err(detail)) => {
            count(&counters.malformed);
            tracing::debug!(%peer, %detail, "reading a request from a rail stream failed");
            abort(&mut out, &mut incoming, CODE_MALFORMED);
            return;
        }
        Err(_) => return count(&counters.broken),
    };
    let writing = (!matches!(request, Request::Probe { .. })).then(|| shared.writes.token());
    let is_xxh3 = matches!(request, Request::WriteXxh3 { .. } | Request::PartsXxh3 { .. });
    let checksum = if is_xxh3 { Checksum::Xxh3 } else { Checksum::Blake3 };
    let reply = match request {
        Request::Probe { payload_bytes, .. } if payload_bytes > MAX_PROBE_BYTES => {
            Some(Reply::refused(&format!("probe size: found {payload_bytes} bytes, allowed at most {MAX_PROBE_BYTES}")))
        }
        Request::Probe { payload_bytes, deadline_ms } => {
            // Count large probes as load on this host, except screening probes (the 256 KiB probes that look for a
            // bandwidth collapse). Screening probes are brief and frequent. If they counted, probers would blame this
            // host's load for delays that the network caused.
            let is_bulk = payload_bytes > SMALL_PROBE_BYTES && payload_bytes != SCREENING_BYTES;
            let bulk = is_bulk.then(|| shared.load.track_bulk_probe(peer));
            match timeout(limit(deadline_ms), echo(&mut out, &mut incoming, payload_bytes)).await {
                Ok(Ok(())) => {
                    count(&counters.probes);
                    if payload_bytes == 0 {
                        let _ = timeout(GRACE, shared.load.respond(peer, &mut out, &mut incoming)).await;
                    }
                    // Fails only if the prober is gone.
                    let _ = out.finish();
                    if bulk.is_some() {
                        // Keep counting the probe as load until the prober has acknowledged the echo, because most of
                        // the echo is still in the send buffer.
                        let _ = timeout(GRACE, out.stopped()).await;
                    }
                    return;
                }
                Ok(Err(())) | Err(_) => None,
            }
        }
        Request::Write { lease, bytes, deadline_ms } | Request::WriteXxh3 { lease, bytes, deadline_ms } => {
            let streams = IncomingWrite { incoming: &mut incoming, parts: None, checksum };
            write(shared, peer, streams, &lease, bytes, limit(deadline_ms)).await
        }
        // A streamed write takes an unknown time, so give it the longest deadline. The write is still stopped when its
        // lease expires.
        Request::Parts { lease, bytes } | Request::PartsXxh3 { lease, bytes } => {
            let streams = IncomingWrite { incoming: &mut incoming, parts: Some(&mut out), checksum };
            write(shared, peer, streams, &lease, bytes, MAX_DEADLINE).await
        }
    };
    match reply {
        Some(reply) => {
            if matches!(reply, Reply::Refused(_)) {
                count(&counters.refused);
            }
            // Ignore errors: the sender may be gone or may have ended the stream.
            let _ = timeout(MESSAGE_TIMEOUT, respond(&mut out, &reply)).await;
            let _ = incoming.stop(CODE_RESPONDED);
            if writing.is_some() {
                let _ = timeout(MESSAGE_TIMEOUT, out.stopped()).await;
            }
        }
        None => {
            count(&counters.broken);
            abort(&mut out, &mut incoming, CODE_CANCELLED);
        }
    }
}

/// Receives a write. Returns the response, or `None` if the stream broke or timed out.
async fn write(
    shared: &Shared,
    sender: &NodeName,
    streams: IncomingWrite<'_>,
    lease: &LeaseId,
    bytes: u64,
    limit: Duration,
) -> Option<Reply> {
    let Shared { landing, counters, .. } = shared;
    let extents = match landing.open(lease, sender, bytes).await {
        Ok(extents) => extents,
        Err(reason) => return Some(Reply::refused(&reason)),
    };
    let received_before = counters.received_bytes.load(Ordering::Relaxed);
    let checksum = streams.checksum;
    // Every code path from here must call `quiet`.
    let landed = tokio::select! {
        biased;
        () = landing.voided(lease) => {
            landing.quiet(lease).await;
            return Some(Reply::refused("the lease was voided during the transfer"));
        }
        landed = timeout(limit, land(shared, streams, &extents, bytes)) => landed,
    };
    let reply = match landed {
        Ok(Ok(hashes)) if hashes.sent == hashes.found => {
            match landing.delivered(lease, bytes, checksum.reported(hashes.found)).await {
                Ok(()) => {
                    count(&counters.landed);
                    counters.landed_bytes.fetch_add(bytes, Ordering::Relaxed);
                    let received = counters.received_bytes.load(Ordering::Relaxed) - received_before;
                    Some(Reply::Landed { shared_bytes: received.saturating_sub(bytes) })
                }
                Err(reason) => Some(Reply::refused(&reason)),
            }
        }
        Ok(Ok(_)) => Some(Reply::Corrupt),
        Ok(Err(LandError::Extents(error))) => Some(Reply::refused(&format!("the lease has invalid extents: {error}"))),
        Ok(Err(LandError::Framing)) => Some(Reply::refused("the payload does not match its declared size")),
        Ok(Err(LandError::Broken(error))) => {
            tracing::debug!(%sender, %lease, %error, "incoming write failed");
            None
        }
        Err(_) => None,
    };
    landing.quiet(lease).await;
    reply
}

struct Hashes {
    sent: Digest,
    found: Digest,
}

enum LandError {
    Extents(BadExtents),
    Framing,
    Broken(ReadError),
}

impl From<crate::arena::OutOfArena> for LandError {
    fn from(error: crate::arena::OutOfArena) -> Self {
        Self::Extents(error.into())
    }
}

/// The streams of an incoming write.
struct IncomingWrite<'a> {
    incoming: &'a mut RecvStream,
    /// The stream on which each part is acknowledged, if the write comes in parts.
    parts: Option<&'a mut SendStream>,
    checksum: Checksum,
}

/// Copies the payload into the arena straight from the connection's buffers, and hashes it by reading it back.
async fn land(
    shared: &Shared,
    streams: IncomingWrite<'_>,
    extents: &[Extent],
    bytes: u64,
) -> Result<Hashes, LandError> {
    let Shared { arena, counters, .. } = shared;
    let IncomingWrite { incoming, mut parts, checksum } = streams;
    let mut landing = Run::disjoint(extents, bytes, arena.size()).map_err(LandError::Extents)?;
    let mut read_back = landing.clone();
    let mut hasher = Hasher::new(checksum);
    let mut part = Part::new(parts.is_none().then_some(bytes));
    let mut trailer = Vec::with_capacity(HASH_BYTES);
    let mut pieces: [Bytes; PIECES] = std::array::from_fn(|_| Bytes::new());
    while let Some(count) = incoming.read_chunks(&mut pieces).await.map_err(LandError::Broken)? {
        for mut piece in pieces.iter_mut().take(count).map(std::mem::take) {
            while landing.left() > 0 && !piece.is_empty() {
                let payload = part.take(&mut piece, landing.left())?;
                let landed = arena.scatter(&mut landing, &payload)?;
                counters.received_bytes.fetch_add(landed as u64, Ordering::Relaxed);
                if let Some(out) = parts.as_deref_mut()
                    && part.is_over()
                {
                    // Fails only if the sender is gone or has stopped reading.
                    let _ = send_reply(out, &Reply::Came).await;
                }
            }
            if trailer.len() + piece.len() > HASH_BYTES {
                return Err(LandError::Framing);
            }
            trailer.extend_from_slice(&piece);
        }
        let unhashed = read_back.left() - landing.left();
        if unhashed >= READ_BACK_BYTES {
            arena.hash_run(&mut read_back, unhashed - unhashed % READ_BACK_BYTES, &mut hasher)?;
            tokio::task::yield_now().await;
        }
    }
    // A truncated payload need not be hashed.
    if landing.left() > 0 {
        return Err(LandError::Framing);
    }
    let unhashed = read_back.left();
    arena.hash_run(&mut read_back, unhashed, &mut hasher)?;
    let sent = trailer.try_into().map_err(|_| LandError::Framing)?;
    Ok(Hashes { sent, found: hasher.finish() })
}

/// The parser state of one part. An unsplit write is a single part without a length header.
struct Part {
    head: Vec<u8>,
    left: u64,
}

impl Part {
    fn new(left: Option<u64>) -> Self {
        Self { head: Vec::with_capacity(PART_HEAD), left: left.unwrap_or_default() }
    }

    /// Takes this part's payload from `piece`; returns nothing while reading the header. A part may be at most
    /// `max_bytes` bytes long.
    fn take(&mut self, piece: &mut Bytes, max_bytes: u64) -> Result<Bytes, LandError> {
        if self.left == 0 {
            self.head.extend_from_slice(&piece.split_to(piece.len().min(PART_HEAD - self.head.len())));
            if let Ok(head) = <[u8; PART_HEAD]>::try_from(self.head.as_slice()) {
                self.head.clear();
                self.left = u64::from_le_bytes(head);
                if !(1..=max_bytes).contains(&self.left) {
                    return Err(LandError::Framing);
                }
            }
            return Ok(Bytes::new());
        }
        let taken = piece.split_to(piece.len().min(usize::try_from(self.left).unwrap_or(usize::MAX)));
        self.left -= taken.len() as u64;
        Ok(taken)
    }

    /// Whether the part is complete and the next has not started.
    fn is_over(&self) -> bool {
        self.left == 0 && self.head.is_empty()
    }
}

async fn echo(out: &mut SendStream, incoming: &mut RecvStream, payload_bytes: u32) -> Result<(), ()> {
    send_reply(out, &Reply::Echo).await?;
    let mut left = payload_bytes as usize;
    while left > 0 {
        let chunk = incoming.read_chunk(left, true).await.map_err(drop)?.ok_or(())?;
        left -= chunk.bytes.len();
        out.write_chunk(chunk.bytes).await.map_err(drop)?;
    }
    Ok(())
}

async fn request(incoming: &mut RecvStream) -> Result<Request, String> {
    let frame = read_frame(incoming, MAX_MESSAGE).await.map_err(|error| error.to_string())?;
    codec::decode(&frame).map_err(|error| error.to_string())
}

async fn respond(out: &mut SendStream, reply: &Reply) -> Result<(), ()> {
    send_reply(out, reply).await?;
    out.finish().map_err(drop)
}

async fn send_reply(out: &mut SendStream, reply: &Reply) -> Result<(), ()> {
    let message = codec::encode(reply).map_err(drop)?;
    write_frame(out, &message).await.map_err(drop)
}

/// Aborts both directions of a stream, unless the peer has already ended them.
fn abort(out: &mut SendStream, incoming: &mut RecvStream, code: crate::net::VarInt) {
    let _ = out.reset(code);
    let _ = incoming.stop(code);
}

fn limit(deadline_ms: u64) -> Duration {
    Duration::from_millis(deadline_ms).min(MAX_DEADLINE) + GRACE
}

fn count(counter: &AtomicU64) {
    counter.fetch_add(1, Ordering::Relaxed);
}
