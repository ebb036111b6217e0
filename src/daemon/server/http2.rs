//! HTTP/2 connections, which ingresses and service meshes open to the gateway.

use std::cell::Cell;
use std::convert::Infallible;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll};
use std::time::Duration;

use axum::body::Body;
use axum::response::Response;
use bytes::Bytes;
use futures_util::TryFutureExt as _;
use futures_util::future::BoxFuture;
use hyper::Request;
use hyper::body::{Frame, Incoming, SizeHint};
use hyper::header::{HOST, HeaderValue};
use hyper::server::conn::http2::Builder;
use hyper::service::service_fn;
use hyper_util::rt::{TokioIo, TokioTimer};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use super::admission::{Admission, Place};
use super::limits::{DEAD_PEER, HEAD_BYTES};
use super::state::ServerState;

/// Maximum concurrent requests on one connection. A proxy opens another connection for more.
const MAX_STREAMS: u32 = 1_024;
/// Maximum bytes buffered per response for a client that reads slowly.
const SEND_BUFFER_BYTES: usize = 64 * 1024;
/// How long an idle connection may take to close after GOAWAY.
const GOAWAY_TIMEOUT: Duration = Duration::from_secs(5);

/// A socket, with or without TLS. Boxed like [`Handler`], so that HTTP/2 is compiled only once.
pub(super) trait Transport: AsyncRead + AsyncWrite + Send + Unpin {}

impl<T: AsyncRead + AsyncWrite + Send + Unpin> Transport for T {}

pub(super) type Handler =
    Box<dyn Fn(Request<Incoming>) -> BoxFuture<'static, Result<Response, Infallible>> + Send + Sync>;

/// Runs each request of a connection as a task. Each request counts against the connection limit, as it would with
/// HTTP/1.1.
#[derive(Clone)]
struct Streams {
    admission: Admission,
    tasks: TaskTracker,
    /// Set by each request, and cleared by the check for idleness.
    is_recently_used: Arc<AtomicBool>,
    is_closed: CancellationToken,
}

impl Streams {
    /// Returns once the connection has had no request for a whole `period`. It checks only once per period, so the
    /// connection may have been idle for up to two periods by then.
    async fn idle_for(&self, period: Duration) {
        loop {
            self.is_recently_used.store(!self.tasks.is_empty(), Ordering::Relaxed);
            tokio::time::sleep(period).await;
            if !self.is_recently_used.load(Ordering::Relaxed) {
                return;
            }
        }
    }
}

impl<F: Future<Output = ()> + Send + 'static> hyper::rt::Executor<F> for Streams {
    fn execute(&self, stream: F) {
        self.is_recently_used.store(true, Ordering::Relaxed);
        // Dropping a stream resets it.
        let Some(place) = self.admission.admit() else { return };
        let stream = self.is_closed.clone().run_until_cancelled_owned(until_stalled(stream));
        self.tasks.spawn(async move {
            stream.await;
            drop(place);
        });
    }
}

tokio::task_local! {
    /// How many checks in a row [`until_stalled`] has found the response waiting for its client to read. `None` while
    /// the response is not waiting for the client.
    static STALLED_CHECKS: Cell<Option<u32>>;
}

/// Ends a stream whose client has stopped reading. TCP does not notice that, because HTTP/2 has its own flow control.
async fn until_stalled(stream: impl Future<Output = ()>) {
    const CHECKS: u32 = 4;
    let stalled = async {
        while STALLED_CHECKS.with(Cell::get).is_none_or(|checks| checks <= CHECKS) {
            tokio::time::sleep(DEAD_PEER / CHECKS).await;
            STALLED_CHECKS.with(|checks| checks.set(checks.get().map(|count| count + 1)));
        }
    };
    let race = async {
        tokio::select! {
            () = stream => {}
            () = stalled => {}
        }
    };
    STALLED_CHECKS.scope(Cell::new(None), race).await;
}

/// A response body that records whether its stream is waiting for the client or for the engine. hyper polls for the
/// next frame only once the client has accepted the previous one.
struct Watched(Body);

impl Watched {
    fn new(body: Body) -> Self {
        Self::set_waiting_for_client(true);
        Self(body)
    }

    fn set_waiting_for_client(is_waiting: bool) {
        let _ = STALLED_CHECKS.try_with(|checks| checks.set(is_waiting.then_some(0)));
    }
}

impl hyper::body::Body for Watched {
    type Data = Bytes;
    type Error = axum::Error;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, axum::Error>>> {
        let polled = Pin::new(&mut self.0).poll_frame(context);
        Self::set_waiting_for_client(polled.is_ready());
        polled
    }

    fn is_end_stream(&self) -> bool {
        self.0.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.0.size_hint()
    }
}

/// Serves a connection until its client closes it. Sends GOAWAY when the connection is idle, or once `stopping` is
/// cancelled.
pub(super) async fn serve(
    transport: Box<dyn Transport>,
    handler: Handler,
    (admission, place): (Admission, Place),
    server: Arc<ServerState>,
    stopping: CancellationToken,
) {
    let streams = Streams {
        admission,
        tasks: TaskTracker::new(),
        is_recently_used: Arc::default(),
        is_closed: CancellationToken::new(),
    };
    let _ends_streams = streams.is_closed.clone().drop_guard();
    let has_responded = CancellationToken::new();
    let service = service_fn(|request| {
        let has_responded = has_responded.clone();
        handler(with_host(request)).map_ok(move |response| {
            has_responded.cancel();
            response.map(Watched::new)
        })
    });
    let connection = Builder::new(streams.clone())
        .timer(TokioTimer::new())
        .max_concurrent_streams(MAX_STREAMS)
        .max_header_list_size(HEAD_BYTES as u32)
        .max_send_buf_size(SEND_BUFFER_BYTES)
        .serve_connection(TokioIo::new(transport), service);
    let mut connection = std::pin::pin!(connection);
    // When the server is stopping but still accepts connections, send GOAWAY only after the connection's first response.
    // Otherwise the client would reconnect in a loop, and hyper's client fails a request that it has only just sent.
    let notice = async { tokio::join!(stopping.cancelled(), has_responded.cancelled()) };
    tokio::select! {
        _ = connection.as_mut() => return,
        () = streams.idle_for(server.limits.head_timeout) => {}
        _ = notice => {}
        () = streams.admission.recalled(&place) => {}
    }
    connection.as_mut().graceful_shutdown();
    // Linger for longer if streams are still running. A stream's task ends before its last bytes are sent, so the
    // connection needs time to send them.
    let linger = if streams.tasks.is_empty() { GOAWAY_TIMEOUT } else { DEAD_PEER };
    tokio::select! {
        _ = connection => {}
        () = streams.idle_for(linger) => {}
        () = server.drained() => {}
    }
}

/// Copies HTTP/2's `:authority` to the Host header, which is where the handlers read it.
fn with_host(mut request: Request<Incoming>) -> Request<Incoming> {
    if let Some(host) = request.uri().authority().and_then(|host| HeaderValue::from_str(host.as_str()).ok()) {
        request.headers_mut().entry(HOST).or_insert(host);
    }
    request
}

#[cfg(test)]
mod tests {
    use http_body_util::BodyExt as _;
    use tokio::time::{Instant, sleep, timeout};

    use super::*;

    /// A response whose engine takes ten minutes for each of three chunks.
    fn slow_body() -> Watched {
        let chunks = futures_util::stream::unfold(0, async |sent| {
            sleep(DEAD_PEER * 10).await;
            (sent < 3).then_some((Ok::<_, Infallible>("data"), sent + 1))
        });
        Watched::new(Body::from_stream(chunks))
    }

    #[tokio::test(start_paused = true)]
    async fn a_stream_ends_when_its_client_stalls_and_not_when_its_engine_does() {
        let mut chunks = 0;
        until_stalled(async {
            let mut body = slow_body();
            while body.frame().await.is_some() {
                chunks += 1;
                sleep(DEAD_PEER - Duration::from_secs(1)).await;
            }
        })
        .await;
        assert_eq!(chunks, 3);

        let began = Instant::now();
        let unread = async {
            let _body = slow_body();
            std::future::pending().await
        };
        timeout(DEAD_PEER * 2, until_stalled(unread)).await.unwrap();
        assert!(began.elapsed() >= DEAD_PEER);
    }
}
