//! The receiving side of a fabric rail: accepts sessions, opens leases for peers' puts, and verifies what lands.

use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use seam_types::codec::{self, Wire};
use seam_types::model::{LeaseId, NodeName};
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;

use super::rail::{MAX_PEER_SESSIONS, MAX_SESSIONS, Shared};
use super::wire::{Done, Outcome, Reply, Request, truncate};
use super::{Entry, MAX_GREETING, Welcome};
use crate::arena::{Arena, OutOfArena, Run};
use crate::net::frame::{FrameError, read_frame};
use crate::net::{Connection, Endpoint, ReadError, RecvStream, SendStream};
use crate::transport::stream::{CODE_CANCELLED, CODE_MALFORMED, CODE_RESPONDED, read_message, send_message};

/// The timeout for reading a request or writing a response.
const MESSAGE_TIMEOUT: Duration = Duration::from_secs(10);
/// The cap on the deadline that a sender may ask for.
const MAX_DEADLINE: Duration = Duration::from_secs(3_600);
/// The time that the receiver adds to the sender's deadline. The sender normally cancels at its own deadline, so the
/// receiver times out only if the sender is dead or stalled.
const GRACE: Duration = Duration::from_millis(500);
/// How long to wait for a sender to stop after its lease is voided or its deadline passes. This is slightly longer than
/// the sender itself waits for its transfer library to stop. The same timeout applies when the receiver waits for the
/// library's notice that the bytes have arrived.
const STOP_TIMEOUT: Duration = Duration::from_secs(6);
/// The delay before hashing the arena again after a mismatch. It is far longer than a NIC's last bytes take to reach
/// memory.
const REHASH_DELAY: Duration = Duration::from_millis(1);
/// Bytes hashed between yields to the runtime.
const HASH_CHUNK_BYTES: u64 = 256 * 1024;

/// One peer's session.
pub(super) struct Session {
    peer: NodeName,
    entry: Arc<dyn Entry>,
    over: CancellationToken,
}

/// Serves every connection of `endpoint` until the endpoint closes. No limit is needed here, because the endpoint
/// limits both its connections and the streams on each of them.
pub(super) async fn serve(endpoint: Endpoint, shared: Arc<Shared>) {
    while let Some(connection) = endpoint.accept().await {
        shared.tasks.spawn(serve_connection(connection, Arc::clone(&shared)));
    }
}

async fn serve_connection(connection: Connection, shared: Arc<Shared>) {
    while let Ok((out, incoming)) = connection.quinn().accept_bi().await {
        let shared = Arc::clone(&shared);
        let peer = connection.peer().clone();
        let tasks = shared.tasks.clone();
        tasks.spawn(async move { serve_stream(&shared, &peer, out, incoming).await });
    }
}

async fn serve_stream(shared: &Shared, peer: &NodeName, mut out: SendStream, mut incoming: RecvStream) {
    match timeout(MESSAGE_TIMEOUT, read_message(peer, &mut incoming)).await {
        Ok(Ok(Request::Hello { greeting })) => session(shared, peer, greeting, &mut out, &mut incoming).await,
        Ok(Ok(Request::Offer { session, lease, bytes, deadline_ms })) => {
            let limit = Duration::from_millis(deadline_ms).min(MAX_DEADLINE) + GRACE;
            let offer = Offer { shared, peer, lease, bytes, limit };
            offer.serve(session, &mut out, &mut incoming).await;
        }
        Ok(Err(error)) => {
            count(&shared.counters.malformed);
            tracing::debug!(%peer, %error, "reading a request from a fabric stream failed");
            // Fails only if the peer has already ended the stream.
            let _ = (out.reset(CODE_MALFORMED), incoming.stop(CODE_MALFORMED));
        }
        Err(_) => count(&shared.counters.broken),
    }
}

/// Opens a session and keeps it as long as its stream.
async fn session(shared: &Shared, peer: &NodeName, greeting: Vec<u8>, out: &mut SendStream, incoming: &mut RecvStream) {
    let refused = async |out: &mut SendStream, reason: String| {
        count(&shared.counters.refused);
        respond(peer, out, &Reply::Refused(truncate(&reason))).await;
    };
    // Check the session limits before the library does any work, and again afterwards.
    let refusal = session_limit_error(&shared.sessions(), peer);
    if let Some(reason) = refusal {
        return refused(out, reason).await;
    }
    let (welcome, entry) = match shared.fabric.welcome(peer, greeting).await {
        Ok(Welcome { words: data, entry }) if data.len() <= MAX_GREETING => (data, entry),
        Ok(Welcome { words: data, .. }) => {
            return refused(out, format!("welcome size: found {} bytes, allowed at most {MAX_GREETING}", data.len()))
                .await;
        }
        Err(error) => return refused(out, error.to_string()).await,
    };
    let number = shared.number();
    let session = Arc::new(Session { peer: peer.clone(), entry, over: CancellationToken::new() });
    let refusal = {
        let mut sessions = shared.sessions();
        let refusal = session_limit_error(&sessions, peer);
        if refusal.is_none() {
            sessions.insert(number, Arc::clone(&session));
        }
        refusal
    };
    if let Some(reason) = refusal {
        session.entry.close().await;
        return refused(out, reason).await;
    }
    let welcomed =
        timeout(MESSAGE_TIMEOUT, send_message(peer, out, &Reply::Welcome { session: number, welcome })).await;
    if matches!(welcomed, Ok(Ok(()))) {
        // The peer sends nothing more, so any event ends the session.
        let _ = incoming.read_chunk(1, true).await;
    }
    shared.sessions().remove(&number);
    session.over.cancel();
    session.entry.close().await;
    let _ = out.reset(CODE_RESPONDED);
}

/// Returns the refusal message if a session limit has been reached.
fn session_limit_error(sessions: &HashMap<u64, Arc<Session>>, peer: &NodeName) -> Option<String> {
    let peer_sessions = sessions.values().filter(|session| session.peer == *peer).count();
    match (sessions.len(), peer_sessions) {
        (MAX_SESSIONS.., _) => Some(format!("session limit reached: the rail has {MAX_SESSIONS} sessions open")),
        (_, MAX_PEER_SESSIONS..) => Some(format!("session limit reached: {peer} has {peer_sessions} sessions open")),
        _ => None,
    }
}

/// A write that a peer wants to make.
struct Offer<'a> {
    shared: &'a Shared,
    peer: &'a NodeName,
    lease: LeaseId,
    bytes: u64,
    limit: Duration,
}

/// The outcome of waiting for a put.
enum Ended {
    /// The sender reported completion, and its announcement has arrived.
    Arrived(Done),
    /// The put was aborted, and no further byte can land.
    Over,
    /// Bytes may still land.
    Unknown,
}

impl Offer<'_> {
    async fn serve(&self, session: u64, out: &mut SendStream, incoming: &mut RecvStream) {
        let peer = self.peer;
        let counters = &self.shared.counters;
        let session = self.shared.sessions().get(&session).filter(|session| session.peer == *peer).cloned();
        let Some(session) = session else { return respond(peer, out, &Reply::NoSession).await };
        let extents = match self.shared.landing.open(&self.lease, peer, self.bytes).await {
            Ok(extents) => extents,
            Err(reason) => {
                count(&counters.refused);
                return respond(peer, out, &Reply::Refused(truncate(&reason))).await;
            }
        };
        // Every code path from here must call `quiet` or `unfinished`.
        let run = match Run::disjoint(&extents, self.bytes, self.shared.arena.size()) {
            Ok(run) => run,
            Err(error) => {
                self.shared.landing.quiet(&self.lease).await;
                count(&counters.refused);
                return respond(
                    peer,
                    out,
                    &Reply::Refused(truncate(&format!("the lease has invalid extents: {error}"))),
                )
                .await;
            }
        };
        let received_before = counters.received_bytes.load(Ordering::Relaxed);
        let number = self.shared.number();
        let placed = timeout(
            MESSAGE_TIMEOUT,
            send_message(peer, out, &Reply::Place { extents: extents.into_iter().map(Into::into).collect(), number }),
        )
        .await;
        let ended = match placed {
            Ok(Ok(())) => {
                let mut put = std::pin::pin!(self.wait_for_put(&session, number, incoming));
                tokio::select! {
                    biased;
                    () = self.shared.landing.voided(&self.lease) => {
                        let reason = "the lease was voided during the transfer".to_owned();
                        respond(peer, out, &Outcome::Refused(reason)).await;
                        match timeout(STOP_TIMEOUT, put).await {
                            // Treat a put that completed before the sender saw the refusal like an aborted one. In both
                            // cases, no further bytes can land.
                            Ok(Ended::Arrived(_) | Ended::Over) => Ended::Over,
                            Ok(Ended::Unknown) | Err(_) => Ended::Unknown,
                        }
                    }
                    ended = &mut put => ended,
                }
            }
            // A sender that never got the extents cannot have written to them.
            _ => Ended::Over,
        };
        let outcome = match ended {
            Ended::Arrived(done) => Some(self.landed(run, done, received_before).await),
            Ended::Over => None,
            Ended::Unknown => {
                count(&counters.broken);
                if !session.entry.close().await {
                    count(&counters.fenced);
                    tracing::warn!(lease = %self.lease, %peer, "write failed but may still land; lease stays fenced");
                    return self.shared.landing.unfinished(&self.lease).await;
                }
                None
            }
        };
        self.shared.landing.quiet(&self.lease).await;
        if let Some(outcome) = outcome {
            if matches!(outcome, Outcome::Refused(_)) {
                count(&counters.refused);
            }
            respond(peer, out, &outcome).await;
        }
    }

    /// Waits for the put to end. The wait extends past the sender's deadline, because a sender reports an abort only
    /// after its last chunk has ended.
    async fn wait_for_put(&self, session: &Session, number: u64, incoming: &mut RecvStream) -> Ended {
        let put = async {
            let done = match timeout(self.limit + STOP_TIMEOUT, read_report(incoming)).await {
                Ok(Ended::Arrived(done)) => done,
                Ok(ended) => return ended,
                Err(_) => return Ended::Unknown,
            };
            // Also wait for the library's notice that the bytes have arrived. `Done` travels separately over QUIC, so
            // it can get here first.
            match timeout(STOP_TIMEOUT, session.entry.arrived(number)).await {
                Ok(()) => Ended::Arrived(done),
                Err(_) => Ended::Unknown,
            }
        };
        tokio::select! {
            ended = put => ended,
            () = session.over.cancelled() => Ended::Unknown,
        }
    }

    /// Verifies the arena's contents against the sender's hash and reports delivery to the ledger.
    async fn landed(&self, run: Run, done: Done, received_before: u64) -> Outcome {
        let Shared { landing, arena, counters, .. } = self.shared;
        counters.received_bytes.fetch_add(self.bytes, Ordering::Relaxed);
        match hash_matches(done.hash, [hash(arena, run.clone()), hash(arena, run)]).await {
            Ok(true) => {}
            Ok(false) => return Outcome::Corrupt,
            Err(error) => return Outcome::Refused(truncate(&error.to_string())),
        }
        match landing.delivered(&self.lease, self.bytes, done.hash).await {
            Ok(()) => {
                count(&counters.landed);
                let received = counters.received_bytes.load(Ordering::Relaxed) - received_before;
                Outcome::Landed { shared_bytes: received.saturating_sub(self.bytes) }
            }
            Err(reason) => Outcome::Refused(truncate(&reason)),
        }
    }
}

async fn hash(arena: &Arena, mut run: Run) -> Result<[u8; 32], OutOfArena> {
    let mut hasher = blake3::Hasher::new();
    while run.left() > 0 {
        let bytes = run.left().min(HASH_CHUNK_BYTES);
        arena.hash_run(&mut run, bytes, &mut hasher)?;
        // Hashing is CPU-bound, so let other tasks run.
        tokio::task::yield_now().await;
    }
    Ok(hasher.finalize().into())
}

/// Whether the hash of the bytes in the arena matches `sent`. After a mismatch, the bytes are hashed once more, because
/// with relaxed PCIe ordering a device's last bytes may reach memory after it has reported completion.
async fn hash_matches<E>(
    sent: [u8; 32],
    [first, second]: [impl Future<Output = Result<[u8; 32], E>>; 2],
) -> Result<bool, E> {
    if first.await? == sent {
        return Ok(true);
    }
    tokio::time::sleep(REHASH_DELAY).await;
    Ok(second.await? == sent)
}

/// Reads the sender's report on its put.
async fn read_report(incoming: &mut RecvStream) -> Ended {
    let frame = match read_frame(incoming, Done::LIMIT).await {
        Ok(frame) => frame,
        Err(FrameError::Io(error)) => {
            let read = error.get_ref().and_then(|inner| inner.downcast_ref::<ReadError>());
            return match read {
                Some(ReadError::Reset(CODE_CANCELLED)) => Ended::Over,
                _ => Ended::Unknown,
            };
        }
        Err(FrameError::Ended | FrameError::TooLong { .. }) => return Ended::Unknown,
    };
    codec::decode(&frame).map_or(Ended::Unknown, Ended::Arrived)
}

/// Sends a final reply. Errors are ignored, since the peer may be gone.
async fn respond(peer: &NodeName, out: &mut SendStream, reply: &impl Wire) {
    if matches!(timeout(MESSAGE_TIMEOUT, send_message(peer, out, reply)).await, Ok(Ok(()))) {
        let _ = out.finish();
    }
}

fn count(counter: &AtomicU64) {
    counter.fetch_add(1, Ordering::Relaxed);
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn bytes_that_land_just_after_the_completion_are_not_corruption() {
        let sent = Ok([1; 32]);
        let late = Ok([2; 32]);
        let wrong = Ok([3; 32]);
        let cases = [
            ([sent, wrong], Ok(true)),
            ([late, sent], Ok(true)),
            ([late, wrong], Ok(false)),
            ([late, Err("gone")], Err("gone")),
        ];
        for (hashes, expected) in cases {
            assert_eq!(hash_matches([1; 32], hashes.map(std::future::ready)).await, expected);
        }
    }
}
