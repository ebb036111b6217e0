//! A keep-alive pool of HTTP/1.1 connections to engines.
//!
//! hyper-util's client does the same, but uses as many CPU instructions as the HTTP exchange itself.

use std::collections::{BTreeMap, VecDeque};
use std::error::Error;
use std::io;
use std::pin::Pin;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, Weak};
use std::task::{Context, Poll};
use std::time::Duration;

use bytes::Bytes;
use http_body_util::Full;
use hyper::body::{Body, Frame, Incoming, SizeHint};
use hyper::client::conn::http1::{SendRequest, handshake};
use hyper::header::{HOST, HeaderValue};
use hyper::{Request, Response, Uri};
use hyper_rustls::HttpsConnector;
use hyper_util::client::legacy::connect::HttpConnector;
use rustix::io::Errno;
use seam_router::Pieces;
use seam_types::causes::with_causes;
use tokio::time::{Instant, sleep};
use tower::ServiceExt as _;

use super::{NewConnection, Reach, SendError};
use crate::repoll::Repoll;

/// How long an idle connection stays in the pool. This is less than the 5 s after which vLLM and SGLang close an idle
/// connection, because a request that is sent just as the engine closes would fail.
const IDLE_TIMEOUT: Duration = Duration::from_secs(3);

/// If a reused connection ends within this time after a request was sent, it counts as stale: the engine had probably
/// closed it before the request arrived.
const STALE_WITHIN: Duration = Duration::from_secs(1);

type Sender = SendRequest<Full<Pieces>>;
type Origins = Mutex<BTreeMap<Box<str>, Arc<Origin>>>;

/// A pool of connections that use the same URL scheme and trust the same CAs. Clones of a pool share its connections. A
/// pool never has more connections than the peak number of concurrent requests during the last [`IDLE_TIMEOUT`].
#[derive(Clone)]
pub(super) struct Pool {
    connector: Arc<HttpsConnector<HttpConnector>>,
    origins: Arc<Origins>,
}

/// One host and port.
struct Origin {
    /// The value of the Host header.
    host: HeaderValue,
    /// The idle connections, each with the time since which it is idle; newest last.
    idle: Mutex<VecDeque<(Instant, Sender)>>,
}

impl Pool {
    pub(super) fn new(connector: HttpsConnector<HttpConnector>) -> Self {
        Self { connector: Arc::new(connector), origins: Arc::default() }
    }

    /// Sends a request to the host in its URI. If a reused connection fails before the request is written, tries
    /// another.
    pub(super) async fn send(&self, mut request: Request<Full<Pieces>>) -> Result<Response<ResponseBody>, SendError> {
        let path = request.uri().path_and_query().cloned().map_or_else(Uri::default, Uri::from);
        let uri = std::mem::replace(request.uri_mut(), path);
        let origin = self.origin(&uri).ok_or_else(|| unreached(format!("{uri} names no host")))?;
        request.headers_mut().insert(HOST, origin.host.clone());
        let may_reuse = request.extensions().get::<NewConnection>().is_none();
        loop {
            let (mut sender, is_reused) = match may_reuse.then(|| origin.take()).flatten() {
                Some(sender) => (sender, true),
                // Boxed so that this rare branch does not enlarge every request's future.
                None => (Box::pin(self.connect(uri.clone())).await?, false),
            };
            let sent = Instant::now();
            let mut error = match sender.try_send_request(request).await {
                Ok(response) => {
                    return Ok(response.map(|body| ResponseBody {
                        body,
                        awaited: Instant::now(),
                        connection: Some((sender, origin)),
                    }));
                }
                Err(error) => error,
            };
            match error.take_message() {
                Some(unsent) if is_reused => request = unsent,
                _ => {
                    let is_stale = is_reused && (sent.elapsed() < STALE_WITHIN || was_unread(error.error()));
                    if is_stale {
                        // Drop the other pooled connections. They have been idle even longer, so they are probably
                        // closed too.
                        lock(&origin.idle).clear();
                    }
                    let reach = if is_stale { Reach::Stale } else { Reach::Sent };
                    return Err(SendError { how: with_causes(error.error()), reach });
                }
            }
        }
    }

    fn origin(&self, uri: &Uri) -> Option<Arc<Origin>> {
        let authority = uri.authority()?;
        let mut origins = lock(&self.origins);
        if let Some(origin) = origins.get(authority.as_str()) {
            return Some(Arc::clone(origin));
        }
        let usual = if uri.scheme_str() == Some("https") { 443 } else { 80 };
        let port = authority.port_u16().filter(|port| *port != usual).map(|port| format!(":{port}"));
        let host = HeaderValue::try_from([authority.host(), &port.unwrap_or_default()].concat()).ok()?;
        if origins.is_empty() {
            tokio::spawn(sweep(Arc::downgrade(&self.origins)));
        }
        let origin = Arc::new(Origin { host, idle: Mutex::default() });
        origins.insert(authority.as_str().into(), Arc::clone(&origin));
        Some(origin)
    }

    async fn connect(&self, uri: Uri) -> Result<Sender, SendError> {
        let stream = HttpsConnector::clone(&self.connector).oneshot(uri).await;
        let stream = stream.map_err(|error| connect_error(&*error))?;
        let (sender, connection) = handshake(stream).await.map_err(|error| unreached(with_causes(&error)))?;
        // A connection error reaches the caller through the response.
        tokio::spawn(Repoll::new(connection.with_upgrades()));
        Ok(sender)
    }
}

impl Origin {
    /// Takes the newest idle connection that is ready. An idle connection may not be ready, because it can still be
    /// writing a request to which the engine responded early.
    fn take(&self) -> Option<Sender> {
        let mut idle = lock(&self.idle);
        while idle.back().is_some_and(|(_, sender)| sender.is_closed()) {
            idle.pop_back();
        }
        let newest = idle.iter().rposition(|(_, sender)| sender.is_ready())?;
        idle.remove(newest).filter(|(since, _)| since.elapsed() < IDLE_TIMEOUT).map(|(_, sender)| sender)
    }
}

/// Closes expired idle connections, and exits when the pool is empty.
async fn sweep(origins: Weak<Origins>) {
    loop {
        sleep(IDLE_TIMEOUT / 3).await;
        let Some(origins) = origins.upgrade() else { return };
        let mut origins = lock(&origins);
        origins.retain(|_, origin| {
            let mut idle = lock(&origin.idle);
            idle.retain(|(since, sender)| since.elapsed() < IDLE_TIMEOUT && !sender.is_closed());
            !idle.is_empty() || Arc::strong_count(origin) > 1
        });
        if origins.is_empty() {
            return;
        }
    }
}

/// An engine's response body. Dropping it after its end returns the connection to the pool; dropping it earlier closes
/// the connection, which aborts the request.
pub struct ResponseBody {
    body: Incoming,
    /// When the reader last had to wait for data. The connection counts as idle from then, because the engine may have
    /// finished sending, and started its idle timer, long before a slow reader reaches the end.
    awaited: Instant,
    connection: Option<(Sender, Arc<Origin>)>,
}

impl Body for ResponseBody {
    type Data = Bytes;
    type Error = hyper::Error;

    fn poll_frame(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<hyper::Result<Frame<Bytes>>>> {
        let frame = Pin::new(&mut self.body).poll_frame(context);
        if frame.is_pending() {
            self.awaited = Instant::now();
        }
        frame
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}

impl Drop for ResponseBody {
    fn drop(&mut self) {
        // Return the connection to the pool even if the body is incomplete. This is safe, because hyper then closes the
        // connection, so it never becomes ready for another request.
        if let Some((sender, origin)) = self.connection.take() {
            lock(&origin.idle).push_back((self.awaited, sender));
        }
    }
}

/// Whether the engine closed the connection without reading the request, which causes a TCP reset.
fn was_unread(error: &hyper::Error) -> bool {
    let kind = error.source().and_then(|cause| cause.downcast_ref::<io::Error>()).map(io::Error::kind);
    matches!(kind, Some(io::ErrorKind::ConnectionReset | io::ErrorKind::BrokenPipe))
}

fn connect_error(error: &(dyn Error + 'static)) -> SendError {
    let mut causes = std::iter::successors(Some(error), |&error| error.source());
    let reach = match causes.find_map(|cause| Errno::from_io_error(cause.downcast_ref()?)) {
        Some(Errno::MFILE | Errno::NFILE | Errno::NOBUFS | Errno::NOMEM) => Reach::NoResources,
        _ => Reach::Unreached,
    };
    SendError { how: with_causes(error), reach }
}

fn unreached(how: String) -> SendError {
    SendError { how, reach: Reach::Unreached }
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

#[cfg(test)]
mod tests;
