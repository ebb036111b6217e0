//! HTTP/2 connections, which ingresses and service meshes open to the gateway.

use std::convert::Infallible;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use axum::response::Response;
use futures_util::future::BoxFuture;
use hyper::Request;
use hyper::body::Incoming;
use hyper::header::{HOST, HeaderValue};
use hyper::server::conn::http2::Builder;
use hyper::service::service_fn;
use hyper_util::rt::{TokioIo, TokioTimer};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use super::Shared;
use super::listen::{Admission, HEAD_BYTES};

/// Requests at once on one connection. A proxy opens another connection for more.
const MAX_STREAMS: u32 = 1_024;
/// What is buffered for a client that reads slowly, for each response.
const SEND_BUFFER_BYTES: usize = 64 * 1024;
/// How long a connection without requests may take to close after GOAWAY.
const GOAWAY_TIMEOUT: Duration = Duration::from_secs(5);

/// A socket, with or without TLS. Boxed like [`Handler`], so that HTTP/2 is compiled only once.
pub(super) trait Transport: AsyncRead + AsyncWrite + Send + Unpin {}

impl<T: AsyncRead + AsyncWrite + Send + Unpin> Transport for T {}

pub(super) type Handler =
    Box<dyn Fn(Request<Incoming>) -> BoxFuture<'static, Result<Response, Infallible>> + Send + Sync>;

/// Runs each request of a connection as a task. It counts against the limit on connections, as it would with HTTP/1.1.
#[derive(Clone)]
struct Streams {
    admission: Admission,
    tasks: TaskTracker,
    /// Cancelled by the first request.
    is_used: CancellationToken,
    /// Set by each request, and cleared by the check for idleness.
    is_recently_used: Arc<AtomicBool>,
    is_closed: CancellationToken,
}

impl Streams {
    /// Returns when there has been no request for between one and two periods.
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
        self.is_used.cancel();
        self.is_recently_used.store(true, Ordering::Relaxed);
        // Dropping a stream resets it.
        let Some(permit) = self.admission.admit() else { return };
        let stream = self.is_closed.clone().run_until_cancelled_owned(stream);
        self.tasks.spawn(async move {
            stream.await;
            drop(permit);
        });
    }
}

/// Serves a connection until its client closes it. It gets GOAWAY when it is idle, and from `stopping` on.
pub(super) async fn serve(
    transport: Box<dyn Transport>,
    handler: Handler,
    admission: Admission,
    shared: Arc<Shared>,
    stopping: CancellationToken,
) {
    let streams = Streams {
        admission,
        tasks: TaskTracker::new(),
        is_used: CancellationToken::new(),
        is_recently_used: Arc::default(),
        is_closed: CancellationToken::new(),
    };
    let _ends_streams = streams.is_closed.clone().drop_guard();
    let service = service_fn(move |request| handler(with_host(request)));
    let connection = Builder::new(streams.clone())
        .timer(TokioTimer::new())
        .max_concurrent_streams(MAX_STREAMS)
        .max_header_list_size(HEAD_BYTES as u32)
        .max_send_buf_size(SEND_BUFFER_BYTES)
        .serve_connection(TokioIo::new(transport), service);
    let mut connection = std::pin::pin!(connection);
    // A connection that is opened during the notice period is served first, or its client would reconnect in a loop.
    let notice = async { tokio::join!(stopping.cancelled(), streams.is_used.cancelled()) };
    tokio::select! {
        _ = connection.as_mut() => return,
        () = streams.idle_for(shared.limits.head_timeout) => {}
        _ = notice => {}
        () = shared.closing.cancelled() => {}
    }
    connection.as_mut().graceful_shutdown();
    let drained = async {
        shared.closing.cancelled().await;
        tokio::time::sleep(shared.limits.grace).await;
    };
    tokio::select! {
        _ = connection => {}
        () = streams.idle_for(GOAWAY_TIMEOUT) => {}
        () = drained => {}
    }
}

/// Handlers read the host from its header, and HTTP/2 has it in the URI.
fn with_host(mut request: Request<Incoming>) -> Request<Incoming> {
    if let Some(host) = request.uri().authority().and_then(|host| HeaderValue::from_str(host.as_str()).ok()) {
        request.headers_mut().entry(HOST).or_insert(host);
    }
    request
}
