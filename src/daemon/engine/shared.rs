//! Shares polls among the gateways of a mesh, so that an engine is polled once however many gateways there are.
//!
//! Every gateway publishes its own polls, and subscribes to those of the gateways whose names sort before its own. As
//! long as those results keep arriving and show that an engine is up, the gateway does not poll that engine. If they
//! show a problem or stop arriving, the gateway polls the engine itself.

use std::collections::HashMap;
use std::sync::{Arc, LazyLock, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use seam_config::{EngineSpec, MAX_ENGINES};
use seam_engines::{Credentials, EngineStatus};
use seam_router::Address;
use seam_types::model::NodeName;
use serde::{Deserialize, Serialize};
use tokio::sync::broadcast::error::RecvError;
use tokio::sync::{broadcast, mpsc};
use tokio::time::{Instant, sleep, timeout, timeout_at};

use crate::actors::handles::Cores;
use crate::rpc::{HEARTBEAT, Rpc, respond};

/// A gateway resumes its own polls of an engine after this long without a message about it. This is three health check
/// intervals.
const MAX_SILENCE: Duration = Duration::from_millis(1_500);
/// The maximum number of unread messages about one engine.
const MAX_UNREAD: usize = 16;
/// The backoff before subscribing again.
const BACKOFF: Duration = Duration::from_secs(5);

/// Identifies this process's loopback interface.
static LOOPBACK: LazyLock<String> = LazyLock::new(|| {
    let boot = std::fs::read_to_string("/proc/sys/kernel/random/boot_id");
    let known = boot.and_then(|boot| Ok(format!("{boot}{}", std::fs::read_link("/proc/self/ns/net")?.display())));
    known.unwrap_or_else(|_| getrandom::u64().unwrap_or_default().to_string())
});

/// See [`EngineStatus::site`].
pub(super) fn site_of(url: &str) -> u64 {
    let is_local = |host: &str| {
        let ip = host.trim_matches(['[', ']']).parse::<std::net::IpAddr>();
        host == "localhost" || ip.is_ok_and(|ip| ip.is_loopback() || ip.is_unspecified())
    };
    let is_local = url.parse::<hyper::Uri>().is_ok_and(|url| url.host().is_some_and(is_local));
    if is_local { twox_hash::XxHash64::oneshot(0, LOOPBACK.as_bytes()) } else { 0 }
}

/// Identifies an engine across gateways. Two gateways have the same key if they reach the same engine with the same
/// settings, and would therefore derive the same status.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub(super) struct Key(u64);

impl Key {
    pub(super) fn of(spec: &EngineSpec, address: &Address, credentials: &Credentials) -> Self {
        let is_local = address.ips.iter().any(|ip| ip.is_loopback() || ip.is_unspecified());
        // Leave out the paths of the credential files, which may differ between gateways.
        let mut entry = spec.entry.clone();
        entry.token_file = None;
        entry.ca = None;
        let all = (entry, spec.max_sessions, &address.ips, is_local.then(|| &*LOOPBACK), credentials);
        let hash = blake3::hash(&serde_json::to_vec(&all).unwrap_or_default());
        Self(hash.as_bytes().first_chunk().copied().map_or(0, u64::from_le_bytes))
    }
}

/// An update from one gateway about one engine.
#[derive(Clone, Debug, Serialize, Deserialize)]
struct Message {
    key: Key,
    news: News,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) enum News {
    /// The engine has answered a poll in time, and is up.
    Up(Box<EngineStatus>),
    /// The engine has passed a health check since the last poll.
    Unchanged,
    /// Something is wrong, so each gateway polls for itself.
    Doubt,
}

/// An update, and the time at which it arrived.
type Received = (Instant, News);

/// Publishes this gateway's poll results, and receives those of other gateways.
pub(crate) struct SharedPolls {
    published: broadcast::Sender<Arc<Message>>,
    inboxes: Mutex<HashMap<Key, mpsc::Sender<Received>>>,
}

impl Default for SharedPolls {
    fn default() -> Self {
        Self { published: broadcast::Sender::new(MAX_ENGINES), inboxes: Mutex::default() }
    }
}

impl SharedPolls {
    fn inboxes(&self) -> MutexGuard<'_, HashMap<Key, mpsc::Sender<Received>>> {
        self.inboxes.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Opens the channel for sharing poll results about one engine.
    pub(super) fn join(&self, key: Key) -> Channel<'_> {
        let (sender, inbox) = mpsc::channel(MAX_UNREAD);
        self.inboxes().insert(key, sender);
        Channel { shared: self, key, inbox }
    }

    /// Streams this gateway's poll results to another gateway until that gateway disconnects.
    pub(crate) async fn serve(&self, cores: &Cores, stream: mpsc::Sender<Vec<u8>>) {
        let mut published = self.published.subscribe();
        loop {
            let message = match timeout(HEARTBEAT, published.recv()).await {
                Ok(Ok(message)) => Some(message),
                Ok(Err(RecvError::Lagged(count))) => {
                    cores.metrics.dropped_many("gateway_news", count);
                    None
                }
                Ok(Err(RecvError::Closed)) | Err(_) => None,
            };
            if !respond(&stream, &message).await {
                return;
            }
        }
    }

    /// Receives another gateway's polls; never returns while the mesh runs.
    pub(crate) async fn subscribe(&self, cores: &Cores, gateway: &NodeName) {
        let (Ok(rpc), Some(mesh)) = (serde_json::to_vec(&Rpc::Polls), cores.mesh.get()) else { return };
        loop {
            if let Some(mut messages) = mesh.request_stream(gateway, &rpc).await {
                while let Some(message) = messages.next().await {
                    if let Ok(Some(Message { key, news })) = serde_json::from_slice(&message)
                        && let Some(inbox) = self.inboxes().get(&key)
                    {
                        // Dropping the message is harmless, because the inbox fills up only while this gateway polls
                        // the engine itself.
                        _ = inbox.try_send((Instant::now(), news));
                    }
                }
            }
            sleep(BACKOFF).await;
        }
    }
}

/// Sends and receives the shared poll results of one engine.
pub(super) struct Channel<'a> {
    shared: &'a SharedPolls,
    pub(super) key: Key,
    inbox: mpsc::Receiver<Received>,
}

impl Channel<'_> {
    pub(super) fn publish(&self, news: impl FnOnce() -> News) {
        if self.shared.published.receiver_count() > 0 {
            _ = self.shared.published.send(Arc::new(Message { key: self.key, news: news() }));
        }
    }

    /// Drops the unread messages. Returns whether they show that another gateway currently finds the engine healthy.
    pub(super) fn has_publisher(&mut self) -> bool {
        let newest = std::iter::from_fn(|| self.inbox.try_recv().ok()).last();
        newest.is_some_and(|(at, news)| at.elapsed() < MAX_SILENCE && !matches!(news, News::Doubt))
    }

    /// The next message; `None` if the other gateway has fallen silent.
    pub(super) async fn next(&mut self) -> Option<News> {
        Some(timeout_at(Instant::now() + MAX_SILENCE, self.inbox.recv()).await.ok()??.1)
    }
}

impl Drop for Channel<'_> {
    fn drop(&mut self) {
        self.inbox.close();
        let mut inboxes = self.shared.inboxes();
        // Remove the inbox only if it is closed, because the engine's next watcher may already have replaced it.
        if inboxes.get(&self.key).is_some_and(mpsc::Sender::is_closed) {
            inboxes.remove(&self.key);
        }
    }
}
