//! The shared RPC stream (`Line`), which multiplexes all short calls on one connection.
//!
//! A stream per call costs a packet each way, and wakes two threads at each end. On the shared stream, concurrent calls
//! are batched, and so are their responses, which may come in any order.
//!
//! ```text
//! client ──▶ kind │ number, frame: the request, as on its own stream │ …
//! server ◀── kind │ number, frame: the response, empty on failure │ …
//! ```
//!
//! An agent that does not support the shared stream closes it without echoing the kind. Calls to such an agent, and
//! calls beyond the stream's limits, use their own streams.

use std::collections::HashMap;
use std::io;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use foldhash::fast::FixedState;
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _, BufReader};
use tokio::sync::{mpsc, oneshot};

use super::frames::Kind;
use crate::io::net::frame::{FrameError, put_frame, read_frame};

/// Maximum calls in flight on one stream.
pub(super) const MAX_OPEN: usize = 256;
/// Maximum bytes of one call, to limit head-of-line blocking.
const MAX_CALL: usize = 16 * 1024;
/// Maximum bytes of one response.
const MAX_ANSWER: usize = 256 * 1024;
/// Size of the read buffer, and of an idle stream's write buffer.
const BUFFER: usize = 4 * 1024;

/// A call or response, with its correlation number.
type Numbered = (u32, Vec<u8>);

/// The client end of the shared stream.
pub(super) struct Line {
    unsent: mpsc::Sender<Numbered>,
    /// `None` before the server has accepted the stream, and after it has closed.
    open: Mutex<Option<Open>>,
}

/// Calls in flight. A call counts until its response arrives, even if the caller gave up, so a stalled host never has a
/// backlog of more than [`MAX_OPEN`].
#[derive(Default)]
struct Open {
    waiting: HashMap<u32, oneshot::Sender<Vec<u8>>, FixedState>,
    last: u32,
}

impl Line {
    /// Returns a client for the stream that `opening` yields, and the future that drives it.
    pub(super) fn new<S: AsyncWrite + Unpin, R: AsyncRead + Unpin>(
        opening: impl Future<Output = io::Result<(S, R)>>,
    ) -> (Arc<Self>, impl Future<Output = Result<(), FrameError>>) {
        let (unsent, calls) = mpsc::channel(MAX_OPEN);
        let line = Arc::new(Self { unsent, open: Mutex::new(None) });
        let carried = Carried(Arc::clone(&line));
        let carry = async move {
            let (mut send, mut receive) = opening.await?;
            send.write_u8(Kind::Line as u8).await?;
            receive.read_u8().await?;
            *carried.0.lock() = Some(Open::default());
            tokio::select! {
                ended = pour(calls, send) => ended,
                ended = carried.0.hear(receive) => ended,
            }
        };
        (line, carry)
    }

    /// Sends a call, or returns `None` if the stream cannot take it. The response is empty if the server has none, and
    /// the receiver fails if the stream closes.
    pub(super) fn call(&self, call: &[u8]) -> Option<oneshot::Receiver<Vec<u8>>> {
        let mut open = self.lock();
        let open = open.as_mut().filter(|open| open.waiting.len() < MAX_OPEN && call.len() <= MAX_CALL)?;
        open.last = open.last.wrapping_add(1);
        self.unsent.try_send((open.last, call.to_vec())).ok()?;
        let (answer, answered) = oneshot::channel();
        open.waiting.insert(open.last, answer);
        Some(answered)
    }

    async fn hear(&self, receive: impl AsyncRead + Unpin) -> Result<(), FrameError> {
        let mut receive = BufReader::with_capacity(BUFFER, receive);
        loop {
            let (number, answer) = read(&mut receive, MAX_ANSWER).await?;
            if let Some(asker) = self.lock().as_mut().and_then(|open| open.waiting.remove(&number)) {
                // The caller may have given up.
                let _ = asker.send(answer);
            }
        }
    }

    fn lock(&self) -> MutexGuard<'_, Option<Open>> {
        self.open.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// A drop guard that fails all pending calls, however the stream ends.
struct Carried(Arc<Line>);

impl Drop for Carried {
    fn drop(&mut self) {
        *self.0.lock() = None;
    }
}

/// The server end, after the kind byte. Handles each call in its own task until the stream ends. Stops reading while
/// [`MAX_OPEN`] responses are unwritten.
pub(super) async fn serve<F: Future<Output = Vec<u8>> + Send + 'static>(
    mut send: impl AsyncWrite + Unpin,
    receive: impl AsyncRead + Unpin,
    answer: impl Fn(Vec<u8>) -> F,
) -> Result<(), FrameError> {
    send.write_u8(Kind::Line as u8).await?;
    let (unsent, answers) = mpsc::channel(MAX_OPEN);
    let hear = async {
        let mut receive = BufReader::with_capacity(BUFFER, receive);
        while let Ok(place) = unsent.clone().reserve_owned().await {
            let (number, call) = read(&mut receive, MAX_CALL).await?;
            let answering = answer(call);
            tokio::spawn(async move {
                let answer = answering.await;
                place.send((number, if answer.len() <= MAX_ANSWER { answer } else { Vec::new() }));
            });
        }
        Ok(())
    };
    tokio::select! {
        ended = pour(answers, send) => ended,
        ended = hear => ended,
    }
}

/// Writes queued messages in batches.
async fn pour(mut unsent: mpsc::Receiver<Numbered>, mut send: impl AsyncWrite + Unpin) -> Result<(), FrameError> {
    let mut bytes = Vec::new();
    while let Some(first) = unsent.recv().await {
        // Let other ready tasks add to the batch.
        tokio::task::yield_now().await;
        let more = std::iter::from_fn(|| unsent.try_recv().ok());
        for (number, message) in std::iter::once(first).chain(more).take(MAX_OPEN) {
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
