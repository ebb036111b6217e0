//! Connections to engines, each kept from the end of one answer until the next request.
//!
//! hyper-util's client does the same, for as many instructions again as HTTP itself takes.

use std::collections::{BTreeMap, VecDeque};
use std::error::Error as _;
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
use tokio::time::{Instant, sleep};
use tower::ServiceExt as _;

use super::{NewConnection, Reach, Unanswered};
use crate::causes::with_causes;
use crate::routing::Pieces;

/// vLLM and SGLang close an idle connection after 5 s: a request on one that is about to go would fail.
const KEPT_IDLE: Duration = Duration::from_secs(3);

/// A kept connection that ends this soon after a request was probably closed before the request arrived.
const STALE_WITHIN: Duration = Duration::from_secs(1);

type Sender = SendRequest<Full<Pieces>>;
type Origins = Mutex<BTreeMap<Box<str>, Arc<Origin>>>;

/// The connections of one scheme that trust the same authorities. Clones share them. There are never more than there
/// were requests under way within [`KEPT_IDLE`].
#[derive(Clone)]
pub(super) struct Pool {
    connector: Arc<HttpsConnector<HttpConnector>>,
    origins: Arc<Origins>,
}

/// One host and port.
struct Origin {
    /// What requests call it.
    host: HeaderValue,
    /// The connections that no answer is read from, and since when; the newest last.
    idle: Mutex<VecDeque<(Instant, Sender)>>,
}

impl Pool {
    pub(super) fn new(connector: HttpsConnector<HttpConnector>) -> Self {
        Self { connector: Arc::new(connector), origins: Arc::default() }
    }

    /// Sends a request whose URI says where to. One that a kept connection turns out not to take goes on another.
    pub(super) async fn send(&self, mut request: Request<Full<Pieces>>) -> Result<Response<Answer>, Unanswered> {
        let path = request.uri().path_and_query().cloned().map_or_else(Uri::default, Uri::from);
        let uri = std::mem::replace(request.uri_mut(), path);
        let origin = self.origin(&uri).ok_or_else(|| unreached(format!("{uri} names no host")))?;
        request.headers_mut().insert(HOST, origin.host.clone());
        let may_reuse = request.extensions().get::<NewConnection>().is_none();
        loop {
            let (mut sender, was_kept) = match may_reuse.then(|| origin.take()).flatten() {
                Some(sender) => (sender, true),
                // Boxed, as few requests come here and all would be as large.
                None => (Box::pin(self.connect(uri.clone())).await?, false),
            };
            let sent = Instant::now();
            let mut error = match sender.try_send_request(request).await {
                Ok(response) => {
                    return Ok(response.map(|body| Answer {
                        body,
                        awaited: Instant::now(),
                        lent: Some((sender, origin)),
                    }));
                }
                Err(error) => error,
            };
            match error.take_message() {
                Some(unsent) if was_kept => request = unsent,
                _ => {
                    let is_stale = was_kept && (sent.elapsed() < STALE_WITHIN || was_unread(error.error()));
                    if is_stale {
                        // The others have been idle for longer.
                        lock(&origin.idle).clear();
                    }
                    let reach = if is_stale { Reach::Stale } else { Reach::Sent };
                    return Err(Unanswered { how: with_causes(error.error()), reach });
                }
            }
        }
    }

    fn origin(&self, uri: &Uri) -> Option<Arc<Origin>> {
        let (authority, mut origins) = (uri.authority()?, lock(&self.origins));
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

    async fn connect(&self, uri: Uri) -> Result<Sender, Unanswered> {
        let stream = HttpsConnector::clone(&self.connector).oneshot(uri).await;
        let stream = stream.map_err(|error| unreached(with_causes(&*error)))?;
        let (sender, connection) = handshake(stream).await.map_err(|error| unreached(with_causes(&error)))?;
        // How it ends is heard by whoever waits for an answer on it.
        tokio::spawn(connection);
        Ok(sender)
    }
}

impl Origin {
    /// The newest connection that can take a request now. Another may still be writing one that was answered early.
    fn take(&self) -> Option<Sender> {
        let mut idle = lock(&self.idle);
        while idle.back().is_some_and(|(_, sender)| sender.is_closed()) {
            idle.pop_back();
        }
        let newest = idle.iter().rposition(|(_, sender)| sender.is_ready())?;
        idle.remove(newest).filter(|(since, _)| since.elapsed() < KEPT_IDLE).map(|(_, sender)| sender)
    }
}

/// Closes what has been idle for too long, until nothing is left.
async fn sweep(origins: Weak<Origins>) {
    loop {
        sleep(KEPT_IDLE / 3).await;
        let Some(origins) = origins.upgrade() else { return };
        let mut origins = lock(&origins);
        origins.retain(|_, origin| {
            let mut idle = lock(&origin.idle);
            idle.retain(|(since, sender)| since.elapsed() < KEPT_IDLE && !sender.is_closed());
            !idle.is_empty() || Arc::strong_count(origin) > 1
        });
        if origins.is_empty() {
            return;
        }
    }
}

/// An engine's body. Dropped at its end it frees its connection; before that it closes it, which ends the request.
pub(crate) struct Answer {
    body: Incoming,
    /// When more of it was last waited for: the engine has counted its connection as idle no longer than since then,
    /// however slowly it was read.
    awaited: Instant,
    lent: Option<(Sender, Arc<Origin>)>,
}

impl Body for Answer {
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

impl Drop for Answer {
    fn drop(&mut self) {
        // hyper knows whether the body was over: a connection that it closes is never ready again.
        if let Some((sender, origin)) = self.lent.take() {
            lock(&origin.idle).push_back((self.awaited, sender));
        }
    }
}

/// A socket that is closed with unread bytes resets its connection.
fn was_unread(error: &hyper::Error) -> bool {
    let kind = error.source().and_then(|cause| cause.downcast_ref::<io::Error>()).map(io::Error::kind);
    matches!(kind, Some(io::ErrorKind::ConnectionReset | io::ErrorKind::BrokenPipe))
}

fn unreached(how: String) -> Unanswered {
    Unanswered { how, reach: Reach::Unreached }
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

#[cfg(test)]
mod tests;
