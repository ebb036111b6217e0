//! The receiving side of a fabric rail: accepts sessions, opens leases for peers' puts, and verifies what lands.

use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use seam_types::codec::{self, Wire};
use seam_types::model::{Checksum, LeaseId, NodeName};
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;

use super::rail::{MAX_PEER_SESSIONS, MAX_SESSIONS, Shared};
use super::verify::Verifier;
use super::wire::{Done, Outcome, Reply, Report, Request, Terms, truncate};
use super::{Entry, MAX_GREETING, Welcome};
use crate::arena::Run;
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
        Ok(Ok(Request::Offer(terms))) => {
            Offer::new(shared, peer, terms, Checksum::Blake3).serve(&mut out, &mut incoming).await;
        }
        Ok(Ok(Request::OfferXxh3(terms))) => {
            Offer::new(shared, peer, terms, Checksum::Xxh3).serve(&mut out, &mut incoming).await;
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
    session: u64,
    lease: LeaseId,
    bytes: u64,
    checksum: Checksum,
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

impl<'a> Offer<'a> {
    fn new(shared: &'a Shared, peer: &'a NodeName, terms: Terms, checksum: Checksum) -> Self {
        let Terms { session, lease, bytes, deadline_ms } = terms;
        let limit = Duration::from_millis(deadline_ms).min(MAX_DEADLINE) + GRACE;
        Self { shared, peer, session, lease, bytes, checksum, limit }
    }

    async fn serve(&self, out: &mut SendStream, incoming: &mut RecvStream) {
        let peer = self.peer;
        let counters = &self.shared.counters;
        let session = self.shared.sessions().get(&self.session).filter(|session| session.peer == *peer).cloned();
        let Some(session) = session else { return respond(peer, out, &Reply::NoSession).await };
        let extents = match self.shared.landing.open(&self.lease, peer, self.bytes).await {
            Ok(extents) => extents,
            Err(reason) => {
                count(&counters.refused);
                return respond(peer, out, &Reply::Refused(truncate(&reason))).await;
            }
        };
        session.entry.expect_put();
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
        let mut verifier = Verifier::new(&self.shared.arena, self.checksum, run);
        let received_before = counters.received_bytes.load(Ordering::Relaxed);
        let number = self.shared.number();
        let placed = timeout(
            MESSAGE_TIMEOUT,
            send_message(peer, out, &Reply::Place { extents: extents.into_iter().map(Into::into).collect(), number }),
        )
        .await;
        let ended = match placed {
            Ok(Ok(())) => {
                let mut put = std::pin::pin!(self.wait_for_put(&session, number, incoming, &mut verifier));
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
            Ended::Arrived(done) => Some(self.landed(verifier, done, received_before).await),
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
    async fn wait_for_put(
        &self,
        session: &Session,
        number: u64,
        incoming: &mut RecvStream,
        verifier: &mut Verifier<'_>,
    ) -> Ended {
        let put = async {
            let done = match timeout(self.limit + STOP_TIMEOUT, read_reports(incoming, self.checksum, verifier)).await {
                Ok(Ended::Arrived(done)) => done,
                Ok(ended) => return ended,
                Err(_) => return Ended::Unknown,
            };
            // Also wait for the library's notice that the bytes have arrived. `Done` travels separately over QUIC, so
            // it can get here first. Hashing before the notice could verify what an earlier write has left in the pages.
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
    async fn landed(&self, verifier: Verifier<'_>, done: Done, received_before: u64) -> Outcome {
        let Shared { landing, counters, .. } = self.shared;
        counters.received_bytes.fetch_add(self.bytes, Ordering::Relaxed);
        match verifier.matches(done.hash).await {
            Ok(true) => {}
            Ok(false) => return Outcome::Corrupt,
            Err(error) => return Outcome::Refused(truncate(&error.to_string())),
        }
        match landing.delivered(&self.lease, self.bytes, self.checksum.reported(done.hash)).await {
            Ok(()) => {
                count(&counters.landed);
                let received = counters.received_bytes.load(Ordering::Relaxed) - received_before;
                Outcome::Landed { shared_bytes: received.saturating_sub(self.bytes) }
            }
            Err(reason) => Outcome::Refused(truncate(&reason)),
        }
    }
}

/// Reads the sender's reports until its put has ended, and hashes the bytes that they report.
async fn read_reports(incoming: &mut RecvStream, checksum: Checksum, verifier: &mut Verifier<'_>) -> Ended {
    loop {
        let frame = match read_frame(incoming, Report::LIMIT).await {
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
        let report = match checksum {
            Checksum::Blake3 => codec::decode(&frame).map(Report::Done),
            Checksum::Xxh3 => codec::decode(&frame),
        };
        match report {
            Ok(Report::Done(done)) => return Ended::Arrived(done),
            Ok(Report::Put(bytes)) if verifier.advance(bytes).await.is_ok() => {}
            Ok(Report::Put(_)) | Err(_) => return Ended::Unknown,
        }
    }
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
