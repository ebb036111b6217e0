//! The shared RPC stream, which multiplexes all short calls on one connection.
//!
//! A stream per call costs a packet each way, and wakes two threads at each end. On the shared stream, concurrent calls
//! are batched, and so are their responses, which may come in any order.
//!
//! ```text
//! client ──▶ kind │ number, frame: the request, as on its own stream │ …
//! server ◀── kind │ number, frame: the response, empty on failure │ …
//! ```
//!
//! A call uses its own stream if the shared stream is not open, or if the call is beyond that stream's limits.

use std::collections::HashMap;
use std::io;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use foldhash::fast::FixedState;
use seam_io::net::frame::{FrameError, put_frame, read_frame};
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _, BufReader};
use tokio::sync::{mpsc, oneshot};

use super::frames::Kind;

/// Maximum calls in flight on one stream.
pub(super) const MAX_IN_FLIGHT: usize = 256;
/// Maximum bytes of one call, to limit head-of-line blocking.
const MAX_CALL: usize = 16 * 1024;
/// Maximum bytes of one response.
const MAX_RESPONSE_BYTES: usize = 256 * 1024;
/// Size of the read buffer, and of an idle stream's write buffer.
const BUFFER: usize = 4 * 1024;

/// A call or response, with its correlation number.
type Numbered = (u32, Vec<u8>);

/// The client end of the shared stream.
pub(super) struct SharedStream {
    unsent: mpsc::Sender<Numbered>,
    /// `None` before the server has accepted the stream, and after it has closed.
    in_flight: Mutex<Option<InFlight>>,
}

/// Calls in flight. A call counts until its response arrives, even if the caller gave up, so a stalled host never has a
/// backlog of more than [`MAX_IN_FLIGHT`].
#[derive(Default)]
struct InFlight {
    waiting: HashMap<u32, oneshot::Sender<Vec<u8>>, FixedState>,
    last: u32,
}

impl SharedStream {
    /// Returns a client for the stream that `opening` yields, and the future that drives it.
    pub(super) fn new<S: AsyncWrite + Unpin, R: AsyncRead + Unpin>(
        opening: impl Future<Output = io::Result<(S, R)>>,
    ) -> (Arc<Self>, impl Future<Output = Result<(), FrameError>>) {
        let (unsent, calls) = mpsc::channel(MAX_IN_FLIGHT);
        let stream = Arc::new(Self { unsent, in_flight: Mutex::new(None) });
        let guard = CloseGuard(Arc::clone(&stream));
        let driver = async move {
            let (mut send, mut receive) = opening.await?;
            send.write_u8(Kind::SharedStream as u8).await?;
            receive.read_u8().await?;
            *guard.0.lock() = Some(InFlight::default());
            tokio::select! {
                ended = write_batches(calls, send) => ended,
                ended = guard.0.read_responses(receive) => ended,
            }
        };
        (stream, driver)
    }

    /// Sends a call, and returns a receiver for its response. Returns `None` if the stream cannot take the call. The
    /// receiver yields an empty response if the server has no response, and an error if the stream closes.
    pub(super) fn call(&self, call: &[u8]) -> Option<oneshot::Receiver<Vec<u8>>> {
        let mut in_flight = self.lock();
        let in_flight =
            in_flight.as_mut().filter(|in_flight| in_flight.waiting.len() < MAX_IN_FLIGHT && call.len() <= MAX_CALL)?;
        in_flight.last = in_flight.last.wrapping_add(1);
        self.unsent.try_send((in_flight.last, call.to_vec())).ok()?;
        let (response, receiver) = oneshot::channel();
        in_flight.waiting.insert(in_flight.last, response);
        Some(receiver)
    }

    async fn read_responses(&self, receive: impl AsyncRead + Unpin) -> Result<(), FrameError> {
        let mut receive = BufReader::with_capacity(BUFFER, receive);
        loop {
            let (number, response) = read(&mut receive, MAX_RESPONSE_BYTES).await?;
            if let Some(caller) = self.lock().as_mut().and_then(|in_flight| in_flight.waiting.remove(&number)) {
                // The caller may have given up.
                let _ = caller.send(response);
            }
        }
    }

    fn lock(&self) -> MutexGuard<'_, Option<InFlight>> {
        self.in_flight.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// A drop guard that fails all pending calls, however the stream ends.
struct CloseGuard(Arc<SharedStream>);

impl Drop for CloseGuard {
    fn drop(&mut self) {
        *self.0.lock() = None;
    }
}

/// Serves a shared stream whose kind byte has already been read. Handles each call in its own task until the stream
/// ends. Stops reading while [`MAX_IN_FLIGHT`] responses are unwritten.
pub(super) async fn serve<F: Future<Output = Vec<u8>> + Send + 'static>(
    mut send: impl AsyncWrite + Unpin,
    receive: impl AsyncRead + Unpin,
    handler: impl Fn(Vec<u8>) -> F,
) -> Result<(), FrameError> {
    send.write_u8(Kind::SharedStream as u8).await?;
    let (unsent, responses) = mpsc::channel(MAX_IN_FLIGHT);
    let read_calls = async {
        let mut receive = BufReader::with_capacity(BUFFER, receive);
        while let Ok(permit) = unsent.clone().reserve_owned().await {
            let (number, call) = read(&mut receive, MAX_CALL).await?;
            let responding = handler(call);
            tokio::spawn(async move {
                let response = responding.await;
                permit.send((number, if response.len() <= MAX_RESPONSE_BYTES { response } else { Vec::new() }));
            });
        }
        Ok(())
    };
    tokio::select! {
        ended = write_batches(responses, send) => ended,
        ended = read_calls => ended,
    }
}

/// Writes queued messages in batches.
async fn write_batches(
    mut unsent: mpsc::Receiver<Numbered>,
    mut send: impl AsyncWrite + Unpin,
) -> Result<(), FrameError> {
    let mut bytes = Vec::new();
    while let Some(first) = unsent.recv().await {
        // Let other ready tasks add to the batch.
        tokio::task::yield_now().await;
        let more = std::iter::from_fn(|| unsent.try_recv().ok());
        for (number, message) in std::iter::once(first).chain(more).take(MAX_IN_FLIGHT) {
            bytes.extend_from_slice(&number.to_le_bytes());
            put_frame(&mut bytes, &message)?;
        }
        send.write_all(&bytes).await?;
        bytes.clear();
        bytes.shrink_to(BUFFER);
    }
    Ok(())
}

async fn read(receive: &mut (impl AsyncRead + Unpin), limit: usize) -> Result<Numbered, FrameError> {
    Ok((receive.read_u32_le().await?, read_frame(receive, limit).await?))
}

#[cfg(test)]
mod tests;
