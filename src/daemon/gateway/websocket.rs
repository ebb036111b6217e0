//! Relays a WebSocket between a client and one engine, without reading its messages.
//!
//! The handshake is routed and retried like any request. The socket then counts as a response in flight until either
//! side closes it. If the engine sends no close frame, the client gets one from the gateway.

use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use axum::body::Body;
use axum::http::header::CONTENT_LENGTH;
use axum::http::{StatusCode, response};
use axum::response::Response;
use futures_util::FutureExt as _;
use hyper::upgrade::{OnUpgrade, Upgraded};
use hyper_util::rt::TokioIo;
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWriteExt as _, ReadHalf, WriteHalf, copy, sink, split};
use tokio::time::{Instant, sleep, timeout};

use super::accounting::Ending;
use super::handles::GatewayHandle;
use super::handshake::{EngineSocket, Handshake, Refusal, add_upgrade};
use super::proxy::Proxy;
use super::socket_frames::{Frames, close_frame};

/// How often an open WebSocket checks whether the output check has excluded its engine.
const REVIEW_INTERVAL: Duration = Duration::from_secs(1);
/// How long the gateway waits for a client to answer a close frame. It waits because closing the socket while the
/// client's bytes are unread would reset the connection.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(1);
/// A stopping gateway closes a WebSocket that has carried no message for this long. Pings do not count.
const IDLE_AT_SHUTDOWN: Duration = Duration::from_secs(20);
const BUFFER_BYTES: usize = 8 << 10;
/// The status codes of close frames (RFC 6455, section 7.4.1).
const GOING_AWAY: u16 = 1001;
const INTERNAL_ERROR: u16 = 1011;

type Socket = TokioIo<Upgraded>;

impl Handshake {
    /// Completes the client's handshake, and then relays the socket. `accepted` is the head of the response with which
    /// the engine accepted the handshake.
    pub(super) fn complete(self, accepted: response::Parts, engine: EngineSocket, proxy: Box<Proxy>) -> Response {
        self.handoff.continue_with(Box::pin(relay(self.connection, engine, proxy)));
        switch_protocols(accepted)
    }

    /// Responds to a handshake that no engine has accepted. If `error` carries a [`Refusal`], the connection is
    /// upgraded anyway, so that the client receives the engine's refusal frames unchanged.
    pub(super) fn refuse(self, mut error: Response) -> Response {
        let Some(Refusal(frames)) = error.extensions_mut().remove() else { return error };
        self.handoff.continue_with(Box::pin(async move {
            let Ok(mut client) = self.connection.await.map(Client::new) else { return };
            _ = client.writer.write(&frames).await;
            client.close().await;
        }));
        switch_protocols(error.into_parts().0)
    }
}

fn switch_protocols(mut accepted: response::Parts) -> Response {
    accepted.status = StatusCode::SWITCHING_PROTOCOLS;
    accepted.headers.remove(CONTENT_LENGTH);
    add_upgrade(&mut accepted.headers);
    Response::from_parts(accepted, Body::empty())
}

async fn relay(client: OnUpgrade, engine: EngineSocket, mut proxy: Box<Proxy>) {
    let Ok(mut client) = client.await.map(Client::new) else { return };
    let ending = exchange(&mut client, engine, &mut proxy).await;
    proxy.end(ending);
    client.close().await;
}

/// Relays both directions until either one ends, because a WebSocket cannot be half closed.
async fn exchange(client: &mut Client, engine: EngineSocket, proxy: &mut Proxy) -> Ending<'static> {
    let (from_engine, socket) = split(engine.connection);
    let has_traffic = client.writer.has_traffic.clone();
    let mut to_engine = Writer { socket, frames: Frames::default(), has_traffic: has_traffic.clone() };
    let handle = proxy.gateway.handle.clone();
    let found_wrong = async {
        while proxy.wrong_output().is_none() {
            sleep(REVIEW_INTERVAL).await;
        }
    };
    let has_engine_ended = tokio::select! {
        result = client.writer.copy(engine.start.as_slice().chain(from_engine)) => result.is_ok(),
        // A failed write to the engine does not match this pattern, so the branch above goes on relaying the engine's
        // last frames.
        Ok(()) = to_engine.copy(&mut client.reader) => false,
        () = found_wrong => return Ending::WrongOutput,
        () = idle_at_shutdown(&handle, &has_traffic) => {
            client.close_code = GOING_AWAY;
            return Ending::Complete;
        }
    };
    let is_orderly = client.writer.frames.has_close || to_engine.frames.has_close;
    if has_engine_ended && !is_orderly { Ending::EngineDisconnected } else { Ending::Complete }
}

/// Resolves once the gateway is stopping and the socket is idle. An idle socket would otherwise delay the stop for ever.
async fn idle_at_shutdown(handle: &GatewayHandle, has_traffic: &AtomicBool) {
    handle.await_draining().await;
    until_idle(has_traffic).await;
}

async fn until_idle(has_traffic: &AtomicBool) {
    let mut since = Instant::now();
    while since.elapsed() < IDLE_AT_SHUTDOWN {
        sleep(REVIEW_INTERVAL).await;
        if has_traffic.swap(false, Ordering::Relaxed) {
            since = Instant::now();
        }
    }
}

/// One direction of a socket, and the frames that have been written to it.
struct Writer {
    socket: WriteHalf<Socket>,
    frames: Frames,
    /// Set whenever part of a message is written. Both directions share it.
    has_traffic: Arc<AtomicBool>,
}

impl Writer {
    /// Copies until the source ends or breaks. Only a failed write is an error.
    async fn copy(&mut self, mut source: impl AsyncRead + Unpin) -> io::Result<()> {
        let mut buffer = Vec::with_capacity(BUFFER_BYTES);
        while let Ok(1..) = source.read_buf(&mut buffer).await {
            self.write(&buffer).await?;
            buffer.clear();
        }
        Ok(())
    }

    /// Writes all of `bytes`. Each partial write is recorded at once, so that `frames` stays correct if the future is
    /// cancelled.
    async fn write(&mut self, mut bytes: &[u8]) -> io::Result<()> {
        while !bytes.is_empty() {
            let (written, rest) = bytes.split_at(self.socket.write(bytes).await?);
            if written.is_empty() {
                return Err(io::ErrorKind::WriteZero.into());
            }
            if self.frames.push(written) {
                self.has_traffic.store(true, Ordering::Relaxed);
            }
            bytes = rest;
        }
        self.socket.flush().await
    }
}

struct Client {
    reader: ReadHalf<Socket>,
    writer: Writer,
    /// The status code that the client gets if the engine has sent no close frame.
    close_code: u16,
}

impl Client {
    fn new(connection: Upgraded) -> Self {
        let (reader, socket) = split(TokioIo::new(connection));
        let writer = Writer { socket, frames: Frames::default(), has_traffic: Arc::default() };
        Self { reader, writer, close_code: INTERNAL_ERROR }
    }

    async fn send_close(&mut self, code: u16) -> io::Result<()> {
        if self.writer.frames.is_between_frames() && !self.writer.frames.has_close {
            self.writer.write(&close_frame(code)).await?;
        }
        Ok(())
    }

    async fn close(mut self) {
        let closed = async {
            self.send_close(self.close_code).await?;
            self.writer.socket.shutdown().await?;
            copy(&mut self.reader, &mut sink()).await
        };
        _ = timeout(CLOSE_TIMEOUT, closed).await;
    }
}

impl Drop for Client {
    /// Tries to send a close frame without blocking. When `gateway.drain` has passed, the gateway drops its open sockets
    /// and does not wait for their clients.
    fn drop(&mut self) {
        _ = self.send_close(GOING_AWAY).now_or_never();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_socket_is_idle_if_it_carries_only_pings() {
        for (frame, is_idle) in [([0x81, 1, b'a'], false), ([0x89, 1, b'a'], true)] {
            let has_traffic = AtomicBool::new(false);
            let mut frames = Frames::default();
            let talk = async {
                for _ in 0..10 {
                    sleep(IDLE_AT_SHUTDOWN / 2).await;
                    has_traffic.fetch_or(frames.push(&frame), Ordering::Relaxed);
                }
            };
            tokio::select! {
                () = talk => assert!(!is_idle),
                () = until_idle(&has_traffic) => assert!(is_idle),
            }
        }
    }
}
