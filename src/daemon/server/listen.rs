//! Accepts TCP and Unix connections and serves HTTP on them. This is the first step of every API and gateway request.

use std::convert::Infallible;
use std::io;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use axum::response::Response;
use hyper::Request;
use hyper::body::Incoming;
use hyper::header::UPGRADE;
use hyper::server::conn::http1;
use hyper::service::{Service, service_fn};
use hyper_util::rt::{TokioIo, TokioTimer};
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _};
use tokio::net::{TcpListener, TcpStream, UnixListener, UnixStream};
use tokio::task::JoinSet;
use tokio::time::timeout;
use tokio_rustls::TlsAcceptor;
use tokio_rustls::server::TlsStream;
use tokio_util::sync::CancellationToken;

use super::admission::{Admission, Place};
use super::limits::{DEAD_PEER, HEAD_BYTES};
use super::peer::Peer;
use super::socket::EagerEof;
use super::state::ServerState;
use super::{handoff, http2};
use crate::repoll::Repoll;

/// The first byte of a TLS connection.
const TLS_HANDSHAKE: u8 = 0x16;
/// The start of the HTTP/2 preface, with which no HTTP/1.1 request begins.
const HTTP2_PREFACE: [u8; 3] = *b"PRI";
/// How long a stopping server waits for the rest of the headers of a connection's first request.
const LAST_HEAD_TIMEOUT: Duration = Duration::from_secs(5);
const NEEDS_TLS: &[u8] = b"HTTP/1.1 400 Bad Request\r\ncontent-type: text/plain\r\nconnection: close\r\n\
    content-length: 37\r\n\r\nthis port uses TLS: call it by https\n";

/// The HTTP service that handles a connection's requests.
pub(crate) trait HttpService:
    Service<Request<Incoming>, Response = Response, Error = Infallible, Future: Send + 'static>
    + Clone
    + Send
    + Sync
    + 'static
{
}

impl<S> HttpService for S where
    S: Service<Request<Incoming>, Response = Response, Error = Infallible, Future: Send + 'static>
        + Clone
        + Send
        + Sync
        + 'static
{
}

/// The protocols that a TCP listener supports besides plain HTTP/1.1.
#[derive(Clone)]
pub(crate) struct Protocols {
    /// Returns the TLS acceptor, if there is one. It is called for each connection, so that new connections get a
    /// renewed certificate.
    pub(crate) tls: Arc<dyn Fn() -> Option<TlsAcceptor> + Send + Sync>,
    /// Enables HTTP/2. Once this token is cancelled, HTTP/2 clients get GOAWAY.
    pub(crate) http2_until: Option<CancellationToken>,
}

impl Default for Protocols {
    fn default() -> Self {
        Self { tls: Arc::new(|| None), http2_until: None }
    }
}

/// The service, protocols and connection limit of one server.
#[derive(Clone)]
pub(super) struct Connections<S> {
    service: S,
    server: Arc<ServerState>,
    protocols: Protocols,
    admission: Admission,
}

impl<S: HttpService> Connections<S> {
    pub(super) fn new(service: S, server: Arc<ServerState>, protocols: Protocols, queue: &'static str) -> Self {
        let admission = Admission::new(server.clone(), queue);
        Self { service, server, protocols, admission }
    }

    /// Chooses the protocol by the first bytes. The futures of the rarer protocols are boxed, because a task is as
    /// large as its largest branch.
    async fn serve_tcp(self, stream: TcpStream, peer: Peer, place: Place) {
        let mut start = [0; HTTP2_PREFACE.len()];
        let peeked = tokio::select! {
            biased;
            peeked = timeout(self.server.limits.head_timeout, stream.peek(&mut start)) => peeked,
            () = self.admission.recalled(&place) => return,
        };
        let Ok(Ok(1..)) = peeked else { return };
        match (self.protocols.tls)() {
            Some(tls) if start.starts_with(&[TLS_HANDSHAKE]) => {
                Box::pin(self.serve_tls(tls, stream, peer, place)).await
            }
            Some(_) => _ = Box::pin(timeout(Duration::from_secs(1), refuse_plain(stream))).await,
            None if start == HTTP2_PREFACE => Box::pin(self.serve_http2(Box::new(EagerEof(stream)), peer, place)).await,
            None => self.serve_http1(EagerEof(stream), peer, place).await,
        }
    }

    async fn serve_tls(self, tls: TlsAcceptor, stream: TcpStream, peer: Peer, place: Place) {
        let handshake = timeout(self.server.limits.body_timeout, tls.accept(EagerEof(stream)));
        let handshake = tokio::select! {
            handshake = handshake => handshake,
            () = self.admission.recalled(&place) => return,
        };
        let stream: TlsStream<_> = match handshake {
            Ok(Ok(stream)) => stream,
            Ok(Err(error)) => return tracing::debug!(%error, "TLS handshake failed"),
            Err(_) => return tracing::debug!("TLS handshake timed out"),
        };
        match stream.get_ref().1.alpn_protocol() {
            Some(b"h2") => self.serve_http2(Box::new(stream), peer, place).await,
            _ => self.serve_http1(stream, peer, place).await,
        }
    }

    async fn serve_http2(self, transport: Box<dyn http2::Transport>, peer: Peer, place: Place) {
        let Self { service, server, protocols, admission } = self;
        let Some(stopping) = protocols.http2_until else { return };
        let handler: http2::Handler = Box::new(move |mut request| {
            request.extensions_mut().insert(peer.clone());
            Box::pin(service.call(request))
        });
        http2::serve(transport, handler, (admission, place), server, stopping).await;
    }

    async fn serve_http1(self, stream: impl AsyncRead + AsyncWrite + Unpin + Send + 'static, peer: Peer, place: Place) {
        let is_used = AtomicBool::new(false);
        let handoff = OnceLock::<handoff::Receiver>::new();
        let service = service_fn(|mut request: Request<Incoming>| {
            is_used.store(true, Ordering::Relaxed);
            request.extensions_mut().insert(peer.clone());
            if request.headers().contains_key(UPGRADE) {
                request.extensions_mut().insert(handoff.get_or_init(Default::default).0.clone());
            }
            self.service.call(request)
        });
        let connection = http1::Builder::new()
            .timer(TokioTimer::new())
            .header_read_timeout(self.server.limits.head_timeout)
            .max_buf_size(HEAD_BYTES)
            .serve_connection(TokioIo::new(stream), service)
            .with_upgrades();
        let mut connection = std::pin::pin!(connection);
        let has_ended = tokio::select! {
            // Poll the connection first, so that a request that has already arrived is read before shutdown closes the
            // connection.
            biased;
            _ = connection.as_mut() => true,
            () = self.admission.recalled(&place) => false,
        };
        let rest = async {
            if !has_ended {
                connection.as_mut().graceful_shutdown();
                _ = connection.await;
            }
            if let Some(upgraded) = handoff.get().and_then(|receiver| receiver.0.take()) {
                upgraded.await;
            }
        };
        // When slots run out, drop a connection that has had no request yet. A graceful shutdown would wait for the
        // rest of its first request's headers.
        if is_used.load(Ordering::Relaxed) || self.server.closing.is_cancelled() {
            tokio::select! {
                biased;
                () = rest => {}
                () = async { Box::pin(self.server.drained()).await } => {}
                () = async { Box::pin(stays_unused(&is_used)).await } => {}
            }
        }
    }
}

/// Resolves if a connection still has no request after [`LAST_HEAD_TIMEOUT`].
async fn stays_unused(is_used: &AtomicBool) {
    tokio::time::sleep(LAST_HEAD_TIMEOUT).await;
    if is_used.load(Ordering::Relaxed) {
        std::future::pending().await
    }
}

/// Responds with 400 to plain HTTP on a TLS port. Keeps reading afterwards, because closing a socket with unread bytes
/// would reset it.
async fn refuse_plain(mut stream: TcpStream) -> io::Result<()> {
    stream.write_all(NEEDS_TLS).await?;
    stream.shutdown().await?;
    while stream.read(&mut [0; 4096]).await? > 0 {}
    Ok(())
}

/// Accepts until the server shuts down, then waits for the connections.
pub(super) async fn accept_tcp(listener: TcpListener, connections: Connections<impl HttpService>) {
    let mut tasks = JoinSet::new();
    while let Some((stream, remote)) = next(&connections, &mut tasks, || listener.accept()).await {
        let stream: TcpStream = stream;
        let Some(place) = connections.admission.admit() else { continue };
        // Disable Nagle's algorithm, because each response is a single write. Also set a TCP timeout, so that the slot
        // of a dead client is freed.
        let _ = stream.set_nodelay(true);
        let _ = socket2::SockRef::from(&stream).set_tcp_user_timeout(Some(DEAD_PEER));
        let peer = Peer::of_tcp(&stream, remote);
        tasks.spawn(Repoll::new(connections.clone().serve_tcp(stream, peer, place)));
    }
    // Close the listener first, so that new clients are refused instead of waiting in the backlog.
    drop(listener);
    while tasks.join_next().await.is_some() {}
}

/// Like [`accept_tcp`], for a Unix socket.
pub(super) async fn accept_unix(listener: UnixListener, connections: Connections<impl HttpService>) {
    let mut tasks = JoinSet::new();
    while let Some((stream, _)) = next(&connections, &mut tasks, || listener.accept()).await {
        let stream: UnixStream = stream;
        let Some(place) = connections.admission.admit() else { continue };
        let peer = Peer::of_unix(&stream);
        tasks.spawn(connections.clone().serve_http1(EagerEof(stream), peer, place));
    }
    // Close the listener first, so that new clients are refused instead of waiting in the backlog.
    drop(listener);
    while tasks.join_next().await.is_some() {}
}

/// The next accepted stream and its address; `None` once the server shuts down. Reaps finished connection tasks while it waits.
async fn next<S, A, F>(
    connections: &Connections<impl HttpService>,
    tasks: &mut JoinSet<()>,
    mut accept: impl FnMut() -> F,
) -> Option<(S, A)>
where
    F: Future<Output = io::Result<(S, A)>>,
{
    loop {
        tokio::select! {
            () = connections.server.closing.cancelled() => return None,
            Some(_) = tasks.join_next() => {}
            accepted = accept() => match accepted {
                Ok(accepted) => return Some(accepted),
                Err(error) => {
                    // Usually the process is out of file descriptors, so wait for some to close.
                    connections.server.metrics.dropped(connections.admission.queue);
                    tracing::warn!(%error, "failed to accept a connection");
                    tokio::time::sleep(Duration::from_millis(100)).await;
                }
            },
        }
    }
}

/// Binds a Unix socket for its owner and group. Replaces a stale socket file, but not one that still accepts
/// connections.
pub(super) async fn bind_unix(path: &Path) -> io::Result<UnixListener> {
    let left_over = || {
        std::fs::symlink_metadata(path).is_ok_and(|found| {
            use std::os::unix::fs::FileTypeExt;
            found.file_type().is_socket()
        })
    };
    if left_over() {
        if UnixStream::connect(path).await.is_ok() {
            return Err(io::Error::new(io::ErrorKind::AddrInUse, "another process is listening on it"));
        }
        std::fs::remove_file(path)?;
    }
    let listener = UnixListener::bind(path)?;
    std::fs::set_permissions(path, std::fs::Permissions::from_mode(0o660))?;
    Ok(listener)
}
