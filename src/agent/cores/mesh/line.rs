//! The line: one stream of a connection that all short calls share.
//!
//! A stream for each call costs a packet each way, and wakes two threads at each end. On the line the calls of one
//! moment travel together, and so do their answers, in any order.
//!
//! ```text
//! asker  ──▶ kind │ number, frame: what a stream of its own would carry │ …
//! server ◀── kind │ number, frame: the answer, empty where there is none │ …
//! ```
//!
//! An agent that knows no lines ends the stream without saying the kind again. Its calls, and whichever the line has no
//! room for, go on streams of their own.

use std::collections::HashMap;
use std::io;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use foldhash::fast::FixedState;
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _, BufReader};
use tokio::sync::{mpsc, oneshot};

use super::frames::Kind;
use crate::net::frame::{FrameError, put_frame, read_frame};

/// Calls of one line that have no answer yet.
pub(super) const MAX_OPEN: usize = 256;
/// Bytes of one call: a longer one would hold up the others.
const MAX_CALL: usize = 16 * 1024;
/// Bytes of one answer.
const MAX_ANSWER: usize = 256 * 1024;
/// Bytes that are read at a time, and that an idle line keeps for writing.
const BUFFER: usize = 4 * 1024;

/// A call or an answer, and the number that the two share.
type Numbered = (u32, Vec<u8>);

/// The asker's end.
pub(super) struct Line {
    unsent: mpsc::Sender<Numbered>,
    /// None before the other end has taken the line up, and once it has ended.
    open: Mutex<Option<Open>>,
}

/// A call counts until its answer has come, whether or not anybody still waits: so a host that stands still has no more
/// than [`MAX_OPEN`] to work off.
#[derive(Default)]
struct Open {
    waiting: HashMap<u32, oneshot::Sender<Vec<u8>>, FixedState>,
    last: u32,
}

impl Line {
    /// A line on the stream that `opening` brings, and what carries its calls for as long as it is polled.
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

    /// Makes a call, if the line takes it. The answer is empty where the other end has none, and never comes where the
    /// line has ended.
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
                // It may have given up.
                let _ = asker.send(answer);
            }
        }
    }

    fn lock(&self) -> MutexGuard<'_, Option<Open>> {
        self.open.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// However a line ends, nobody waits on it any longer.
struct Carried(Arc<Line>);

impl Drop for Carried {
    fn drop(&mut self) {
        *self.0.lock() = None;
    }
}

/// The server's end, after the kind: has each call answered in a task of its own, until the stream ends. While
/// [`MAX_OPEN`] answers are not written no call is read.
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

/// Writes what there is to say, all that one moment brings in one piece.
async fn pour(mut unsent: mpsc::Receiver<Numbered>, mut send: impl AsyncWrite + Unpin) -> Result<(), FrameError> {
    let mut bytes = Vec::new();
    while let Some(first) = unsent.recv().await {
        // Whatever else this thread can do now may have more to say.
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
