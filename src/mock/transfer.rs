//! The KV transfer between two mocks: `POST /mock/kv` from the decode engine to the prefill engine.
//!
//! Only the prompt's hash moves. The prefill engine delays its response by the transfer time, so the KV stays
//! allocated there for as long as it would on a real link.

use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use serde::{Deserialize, Serialize};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::time::{Instant, sleep};

use super::error::ApiError;
use super::options::{MAX_TIME, scaled};
use super::process::{Connection, Process};
use super::rank::Rank;
use super::store::TransferError;

pub(super) const PATH: &str = "/mock/kv";
const MAX_RESPONSE_BYTES: u64 = 16 << 10;
/// The maximum number of release calls in flight. Beyond it, KV is left to expire.
const MAX_RELEASES: usize = 1_024;
const RELEASE_TIMEOUT: Duration = Duration::from_secs(5);

/// The location of a decode leg's KV.
#[derive(Clone)]
pub(super) struct Source {
    pub(super) host: String,
    pub(super) port: u16,
    pub(super) query: Query,
}

/// The request body of a fetch.
#[derive(Clone, Default, Serialize, Deserialize)]
pub(super) struct Query {
    pub(super) key: u64,
    /// Identifies the decode leg among those of all engines.
    #[serde(default)]
    pub(super) leg: u64,
    /// vLLM names the prefill rank by its engine id.
    pub(super) engine_id: Option<String>,
    /// SGLang names the prefill rank by its index; the default is the room modulo the number of ranks.
    pub(super) rank: Option<usize>,
    /// Whether the prefill leg may still be running, so the fetch waits for it.
    pub(super) concurrent: bool,
    /// Frees the KV in place of fetching it.
    pub(super) release: bool,
    pub(super) time_us: u64,
    /// The decode rank's `transfers` fault makes this fetch fail.
    #[serde(default)]
    pub(super) fails: bool,
    /// The decode rank's `slow_fetch_ms` fault, which maps engine names to delays. The prefill engine applies the delay
    /// that is listed under its own name.
    pub(super) slow_fetch_ms: BTreeMap<String, u64>,
    /// The decode rank's `slow_link` fault, looked up in the same way.
    #[serde(default)]
    pub(super) slow_link: BTreeMap<String, f64>,
}

/// The response body of a fetch.
#[derive(Default, Serialize, Deserialize)]
pub(super) struct Fetched {
    /// The hash of the prompt whose KV was fetched. `None` if the blocks no longer hold the requested KV, which NIXL
    /// does not notice.
    pub(super) prompt_hash: Option<u64>,
    pub(super) cached_tokens: usize,
    /// The prefill engine's name.
    pub(super) from: String,
    /// The transfer time, without the wait for the prefill.
    pub(super) time_us: u64,
}

impl From<TransferError> for ApiError {
    fn from(error: TransferError) -> Self {
        Self::internal(format!("KV transfer failed: {error}"))
    }
}

/// The prefill engine's side of a fetch.
pub(super) async fn serve(connection: &Connection, query: &Query) -> Result<Fetched, TransferError> {
    let shared = &connection.shared;
    let ranks = &connection.process.ranks;
    let rank = match &query.engine_id {
        Some(id) => ranks.iter().position(|rank| rank.engine_id == *id).ok_or(TransferError::UnknownEngine)?,
        None => query.rank.unwrap_or((query.key % ranks.len() as u64) as usize),
    };
    if query.release {
        shared.store.release(query.key, query.leg);
        return Ok(Fetched::default());
    }
    if query.concurrent {
        let mut progress = shared.store.join(query.key, |progress| &mut progress.decode_arrived)?;
        shared.store.wait(&mut progress, |progress| progress.computed).await?;
    }
    let draw = |own: &Arc<Rank>| shared.faults_of(own).transfers.draw(own.index, &own.fault_draws);
    let delay = ranks.get(rank).map_or(Some(Duration::ZERO), draw).ok_or(TransferError::Dropped)?;
    if query.fails {
        return Err(TransferError::Dropped);
    }
    let extra = Duration::from_millis(query.slow_fetch_ms.get(&shared.name).copied().unwrap_or_default());
    let mut time = (Duration::from_micros(query.time_us) + extra + delay).min(MAX_TIME);
    if let Some(&factor) = query.slow_link.get(&shared.name) {
        let began = Instant::now();
        let _link = shared.slow_link.lock().await;
        sleep(scaled(time, factor)).await;
        time = began.elapsed();
    } else if !time.is_zero() {
        sleep(time).await;
    }
    let kv = shared.store.take(query.key, rank, query.leg)?;
    if query.concurrent && kv.is_none() {
        return Err(TransferError::Aborted);
    }
    Ok(Fetched {
        prompt_hash: kv.as_ref().map(|kv| kv.prompt_hash),
        cached_tokens: kv.map_or(0, |kv| kv.cached_tokens),
        from: shared.name.clone(),
        time_us: time.as_micros() as u64,
    })
}

impl Source {
    pub(super) async fn fetch(&self) -> Result<Fetched, ApiError> {
        let failed = |why: &str| ApiError::internal(format!("KV fetch from {}:{} failed: {why}", self.host, self.port));
        let response = self.call().await.map_err(|error| failed(&error.to_string()))?;
        let body = response.split_once("\r\n\r\n").map_or("", |(_, body)| body);
        match serde_json::from_str::<Result<Fetched, String>>(body) {
            Ok(result) => result.map_err(|why| failed(&why)),
            Err(_) => Err(failed("the peer has exited, or is not a mock engine")),
        }
    }

    /// Tells the prefill engine that the KV will not be fetched. If that fails, the KV expires.
    pub(super) async fn release(mut self) {
        self.query.release = true;
        _ = tokio::time::timeout(RELEASE_TIMEOUT, self.call()).await;
    }

    /// One HTTP exchange on its own connection, so that dropping the future cancels it at the peer.
    async fn call(&self) -> io::Result<String> {
        let body = serde_json::to_string(&self.query)?;
        let head = format!("POST {PATH} HTTP/1.1\r\nhost: mock\r\nconnection: close\r\ncontent-length: {}", body.len());
        let mut stream = TcpStream::connect((self.host.trim_matches(['[', ']']), self.port)).await?;
        stream.write_all(format!("{head}\r\n\r\n{body}").as_bytes()).await?;
        let mut response = String::new();
        stream.take(MAX_RESPONSE_BYTES).read_to_string(&mut response).await?;
        Ok(response)
    }
}

/// Releases the KV of a decode leg that ends before it has fetched it, as the real engines do.
pub(super) struct ReleaseGuard {
    pub(super) process: Arc<Process>,
    /// `None` once the KV is fetched.
    pub(super) source: Option<Source>,
}

impl Drop for ReleaseGuard {
    fn drop(&mut self) {
        // A process that was killed notifies nobody.
        if let Some(source) = self.source.take()
            && !self.process.exit.is_cancelled()
            && self.process.releases.get() < MAX_RELEASES
            && let Ok(runtime) = tokio::runtime::Handle::try_current()
        {
            let counted = self.process.releases.add(1);
            runtime.spawn(async move {
                source.release().await;
                drop(counted);
            });
        }
    }
}
