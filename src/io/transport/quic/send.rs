//! The sending side of a QUIC rail: probes and writes.

use std::sync::LazyLock;
use std::time::{Duration, Instant};

use bytes::Bytes;
use seam_checksum::{Digest, Hasher};
use seam_types::model::{Checksum, NodeName};
use tokio::sync::watch;

use super::SMALL_PROBE_BYTES;
use super::wire::{Reply, Request};
use crate::arena::{Arena, Run};
use crate::net::{Connection, RecvStream, SendStream};
use crate::transport::blocks::{Deadline, Part, Reader};
use crate::transport::dial::{Dialer, Purpose, millis};
use crate::transport::stream::{gone, open, read_error, read_message, send_message, write_error};
use crate::transport::{PathError, Peer, Write, Written, check_probe};

/// Bytes that are read, hashed and handed to the connection at a time.
const CHUNK: usize = 256 * 1024;
/// The probe payload repeats after this many bytes. The number is odd and chunk sizes are powers of two, so
/// neighbouring chunks have different contents, and a misplaced chunk is detected.
const PATTERN_PERIOD: usize = 251;
static PATTERN: LazyLock<Bytes> =
    LazyLock::new(|| (0..=u8::MAX).take(PATTERN_PERIOD).cycle().take(CHUNK + PATTERN_PERIOD).collect());

pub(super) async fn probe(
    dialer: &Dialer,
    peer: &Peer,
    payload_bytes: u32,
    deadline: Duration,
) -> Result<Duration, PathError> {
    check_probe(payload_bytes)?;
    let deadline = Deadline::from(deadline);
    let purpose = if payload_bytes > SMALL_PROBE_BYTES { Purpose::Bulk } else { Purpose::Small };
    let request = Request::Probe { payload_bytes, deadline_ms: millis(deadline.limit) };
    let probe = async |connection| {
        let started = Instant::now();
        let (mut out, mut incoming) = open(&peer.node, &connection).await?;
        let send = async {
            send_message(&peer.node, &mut out, &request).await?;
            let mut sent = 0;
            while sent < payload_bytes as usize {
                let start = sent % PATTERN_PERIOD;
                let piece = PATTERN.slice(start..start + CHUNK.min(payload_bytes as usize - sent));
                sent += piece.len();
                out.write_chunk(piece).await.map_err(|error| write_error(&peer.node, error))?;
            }
            out.done();
            Ok(())
        };
        let receive = async {
            match read_message(&peer.node, &mut incoming).await? {
                Reply::Echo => echo(&peer.node, &mut incoming, payload_bytes as usize).await,
                Reply::Refused(detail) => Err(PathError::Refused { peer: peer.node.clone(), detail }),
                other @ (Reply::Landed { .. } | Reply::Corrupt | Reply::Came) => {
                    Err(gone(&peer.node, format!("unexpected response to a probe: {other:?}")))
                }
            }
        };
        both(send, receive).await?;
        out.has_response = true;
        Ok(started.elapsed())
    };
    dialer.run(peer, purpose, &deadline, probe).await
}

pub(super) async fn write(dialer: &Dialer, arena: &Arena, peer: &Peer, write: Write) -> Result<Written, PathError> {
    let Write { lease, blocks, checksum, deadline } = write;
    let bytes = blocks.bytes();
    let is_upfront = blocks.is_upfront();
    if bytes == 0 {
        return Err(PathError::Local("the write is empty".to_owned()));
    }
    let deadline = Deadline::for_write(deadline, &blocks);
    // Validate the available blocks before contacting the peer; later ones are validated as they come.
    let mut available = blocks.read();
    if available.is_ready() {
        available.next(arena).await?;
    }
    let deadline_ms = millis(deadline.limit);
    let transfer = async |connection: Connection| {
        let checksum = connection.checksum(checksum);
        let lease = lease.clone();
        let request = match (checksum, is_upfront) {
            (Checksum::Blake3, true) => Request::Write { lease, bytes, deadline_ms },
            (Checksum::Blake3, false) => Request::Parts { lease, bytes },
            (Checksum::Xxh3, true) => Request::WriteXxh3 { lease, bytes, deadline_ms },
            (Checksum::Xxh3, false) => Request::PartsXxh3 { lease, bytes },
        };
        let begun = deadline.spent();
        let (mut out, mut incoming) = open(&peer.node, &connection).await?;
        let (acked, parts) = watch::channel(0);
        let send = async {
            send_message(&peer.node, &mut out, &request).await?;
            let stream = Stream { peer: &peer.node, arena, out: &mut out, hasher: Hasher::new(checksum), is_upfront };
            let hash = stream.send_all(blocks.read(), parts).await?;
            out.write_all(&hash).await.map_err(|error| write_error(&peer.node, error))?;
            out.done();
            Ok(hash)
        };
        let receive = async {
            loop {
                match read_message(&peer.node, &mut incoming).await? {
                    Reply::Landed { shared_bytes } => return Ok(shared_bytes),
                    Reply::Came => acked.send_modify(|parts| *parts += 1),
                    Reply::Corrupt => return Err(PathError::Corrupt { peer: peer.node.clone() }),
                    Reply::Refused(detail) => return Err(PathError::Refused { peer: peer.node.clone(), detail }),
                    Reply::Echo => return Err(gone(&peer.node, "unexpected response to a write: an echo".to_owned())),
                }
            }
        };
        let (hash, shared_bytes) = both(send, receive).await?;
        out.has_response = true;
        Ok(Written {
            bytes,
            hash: checksum.reported(hash),
            elapsed: deadline.spent().saturating_sub(begun),
            shared_bytes,
        })
    };
    dialer.run(peer, Purpose::Bulk, &deadline, transfer).await
}

/// The sender of one write's payload.
struct Stream<'a> {
    peer: &'a NodeName,
    arena: &'a Arena,
    out: &'a mut SendStream,
    hasher: Hasher,
    is_upfront: bool,
}

impl Stream<'_> {
    /// Sends each batch as the source supplies it, and returns the hash of the payload.
    async fn send_all(mut self, mut source: Reader, mut acked: watch::Receiver<u64>) -> Result<Digest, PathError> {
        let mut parts = 0;
        loop {
            // Wait until all parts sent so far are acknowledged before waiting for the source. Waiting for the source
            // pauses the deadline, and that must not happen while a part is in flight.
            if !source.is_ready() {
                let ended = |_| gone(self.peer, "the peer ended the stream early".to_owned());
                acked.wait_for(|acked| *acked >= parts).await.map_err(ended)?;
            }
            let Part { run, last } = source.next(self.arena).await?;
            // The last batch may be empty.
            if run.left() > 0 {
                parts += 1;
                self.part(run).await?;
            }
            if last {
                return Ok(self.hasher.finish());
            }
        }
    }

    async fn part(&mut self, mut run: Run) -> Result<(), PathError> {
        if !self.is_upfront {
            self.out.write_all(&run.left().to_le_bytes()).await.map_err(|error| write_error(self.peer, error))?;
        }
        while run.left() > 0 {
            let piece = self.arena.gather(&mut run, CHUNK).map_err(|error| PathError::Local(error.to_string()))?;
            self.hasher.update(&piece);
            self.out.write_chunk(piece.into()).await.map_err(|error| write_error(self.peer, error))?;
            // Hashing is CPU-bound, so let other tasks run.
            tokio::task::yield_now().await;
        }
        Ok(())
    }
}

/// Sends a request and reads its response concurrently. The response takes precedence over the result of sending,
/// because it may arrive before everything is sent. If the peer stops the stream, the peer's refusal is returned rather
/// than the send error.
async fn both<S, R>(
    send: impl Future<Output = Result<S, PathError>>,
    receive: impl Future<Output = Result<R, PathError>>,
) -> Result<(S, R), PathError> {
    let mut send = std::pin::pin!(send);
    let mut receive = std::pin::pin!(receive);
    tokio::select! {
        sent = &mut send => match sent {
            Ok(sent) => Ok((sent, receive.await?)),
            // The peer does not know of a local error, so do not wait for a response.
            Err(error @ PathError::Local(_)) => Err(error),
            Err(error) => match receive.await {
                Err(refused @ PathError::Refused { .. }) => Err(refused),
                _ => Err(error),
            },
        },
        received = &mut receive => {
            let received = received?;
            Ok((send.await?, received))
        }
    }
}

/// Reads the echo of a probe and compares it.
async fn echo(peer: &NodeName, incoming: &mut RecvStream, expected: usize) -> Result<(), PathError> {
    let corrupt = || PathError::Corrupt { peer: peer.clone() };
    let mut seen = 0;
    while let Some(chunk) = incoming.read_chunk(CHUNK, true).await.map_err(|error| read_error(peer, error))? {
        let start = seen % PATTERN_PERIOD;
        if PATTERN.get(start..start + chunk.bytes.len()) != Some(&chunk.bytes[..]) {
            return Err(corrupt());
        }
        seen += chunk.bytes.len();
    }
    if seen == expected { Ok(()) } else { Err(corrupt()) }
}
