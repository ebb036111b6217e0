//! Shares polls among the gateways of a mesh, so that an engine is polled once however many gateways there are.
//!
//! Every gateway publishes its own polls, and subscribes to those of the gateways whose names sort before its own. While
//! they arrive and show an engine as up, it does not poll that engine. Only good news is taken on trust: otherwise, or
//! when they stop, the gateway looks for itself.

use std::collections::HashMap;
use std::sync::{Arc, LazyLock, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use serde::{Deserialize, Serialize};
use tokio::sync::broadcast::error::RecvError;
use tokio::sync::{broadcast, mpsc};
use tokio::time::{Instant, sleep, timeout, timeout_at};

use crate::agent::actors::handles::Cores;
use crate::agent::rpc::{HEARTBEAT, Rpc, respond};
use crate::base::model::NodeName;
use crate::cores::routing::Address;
use crate::engines::{Credentials, EngineStatus};
use crate::io::config::{EngineSpec, MAX_ENGINES};

/// A gateway polls again by itself after this long without a message about an engine: three health checks.
const MAX_SILENCE: Duration = Duration::from_millis(1_500);
/// The messages about one engine that wait to be read.
const MAX_UNREAD: usize = 16;
/// The pause before another subscription. Gateways of Seam 0.3 never respond.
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

/// Equal for gateways that reach the same engine with the same settings, and so would derive the same status.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub(super) struct Key(u64);

impl Key {
    pub(super) fn of(spec: &EngineSpec, address: &Address, credentials: &Credentials) -> Self {
        let is_local = address.ips.iter().any(|ip| ip.is_loopback() || ip.is_unspecified());
        // The files may be at other paths.
        let mut entry = spec.entry.clone();
        entry.token_file = None;
        entry.ca = None;
        let all = (entry, spec.max_sessions, &address.ips, is_local.then(|| &*LOOPBACK), credentials);
        let hash = blake3::hash(&serde_json::to_vec(&all).unwrap_or_default());
        Self(hash.as_bytes().first_chunk().copied().map_or(0, u64::from_le_bytes))
    }
}

/// One gateway's news of one engine.
#[derive(Clone, Debug, Serialize, Deserialize)]
struct Message {
    key: Key,
    news: News,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) enum News {
    /// The engine has answered a poll in time, and is up.
    Up(Box<EngineStatus>),
    /// It has passed a health check since.
    Unchanged,
    /// Something is wrong, so each gateway polls for itself.
    Doubt,
}

/// News, and the time of its arrival.
type Received = (Instant, News);

/// One gateway's end of the exchange.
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

    /// Joins the exchange about one engine.
    pub(super) fn join(&self, key: Key) -> Channel<'_> {
        let (sender, inbox) = mpsc::channel(MAX_UNREAD);
        self.inboxes().insert(key, sender);
        Channel { shared: self, key, inbox }
    }

    /// Sends this gateway's polls to another for as long as that listens.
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
                        // The inbox is full only while the gateway has a reason to poll the engine itself.
                        _ = inbox.try_send((Instant::now(), news));
                    }
                }
            }
            sleep(BACKOFF).await;
        }
    }
}

/// The exchange about one engine.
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

    /// Drops the unread messages. Returns whether they show that another gateway finds the engine well now.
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
        // The engine's next watcher may have joined already.
        if inboxes.get(&self.key).is_some_and(mpsc::Sender::is_closed) {
            inboxes.remove(&self.key);
        }
    }
}
