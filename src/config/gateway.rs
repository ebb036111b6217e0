//! `[gateway]`: one address for clients, and the classes of their requests.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::time::Duration;

use serde::{Deserialize, Serialize};

use super::address::bind;
use super::discovery::DiscoveryConfig;
use super::units::{duration, size};
use super::{AgentConfig, ApiTls, EngineUrl};
use crate::model::WorkloadName;
use crate::routing::Policy;

/// `[gateway]`: one address that speaks OpenAI's API for all engines of the mesh.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct GatewayConfig {
    /// Where it listens (TCP). Port 0 takes a free one.
    #[serde(deserialize_with = "bind")]
    pub bind: SocketAddr,
    /// The class of a request that names none in `x-seam-workload`.
    pub workload: WorkloadName,
    /// Whether a decode engine may serve a request alone, its prompt included.
    pub local: bool,
    /// Shorter prompts are served so at once; in tokens, of which one counts four bytes.
    pub local_below_tokens: u64,
    /// A file with clients' keys, a name and a key a line. Without it whoever reaches the gateway may use it, and
    /// a client's own key goes on to the engines.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub token_file: Option<PathBuf>,
    /// How long a request waits for an engine with room, before its client hears 503.
    #[serde(with = "duration")]
    pub wait: Duration,
    /// How long it still serves new requests when the agent ends, while `/health` says 503.
    #[serde(with = "duration")]
    pub notice: Duration,
    /// How long answers that have begun may take after that.
    #[serde(with = "duration")]
    pub drain: Duration,
    /// A collector that takes a span of each request, by OTLP over HTTP.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub otlp: Option<EngineUrl>,
    /// For a class, the share of the decode hosts' sessions and KV that less critical ones leave free; at most 0.9
    /// together.
    pub reserve: BTreeMap<WorkloadName, f64>,
    /// Classes by key, model or route: the first rule that meets a request counts.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub classes: Vec<ClassRule>,
}

impl Default for GatewayConfig {
    fn default() -> Self {
        // The literal is in the name's alphabet, so the fallback never runs; it avoids a panic path.
        let workload = WorkloadName::new("interactive").unwrap_or_else(|_| unreachable!("a valid literal"));
        Self {
            bind: SocketAddr::from(([127, 0, 0, 1], 7985)),
            reserve: BTreeMap::from([(workload.clone(), 0.2)]),
            classes: Vec::new(),
            workload,
            local: true,
            local_below_tokens: 256,
            token_file: None,
            otlp: None,
            wait: Duration::from_secs(30),
            notice: Duration::from_secs(5),
            drain: Duration::from_secs(20),
        }
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(transparent)]
pub(super) struct Span(#[serde(with = "duration")] pub(super) Duration);

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(transparent)]
pub(super) struct Size(#[serde(with = "size")] pub(super) u64);

/// The keys of `[gateway]` that [`GatewayConfig`] does not have. Those that are not set are not written either.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct GatewayOptions {
    pub(super) policy: Option<Policy>,
    pub(super) prefill_policy: Option<Policy>,
    pub(super) decode_policy: Option<Policy>,
    pub(super) retries: Option<u32>,
    /// Whether `POST` and `DELETE /workers` work without the API's token.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub(crate) allow_worker_changes: bool,
    /// Models that exist even while no engine lists them.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub(crate) models: Vec<String>,
    pub(super) max_body: Option<Size>,
    pub(super) keep_alive: Option<Span>,
    pub(super) poison_ttl: Option<Span>,
    pub(super) connect_timeout: Option<Span>,
    pub(super) read_timeout: Option<Span>,
    pub(super) idle_timeout: Option<Span>,
    /// The certificate that clients are shown. Without it the gateway serves plain HTTP.
    pub(crate) tls: Option<ApiTls>,
    pub(crate) discovery: Option<DiscoveryConfig>,
}

impl GatewayOptions {
    /// The limit on a request body in bytes, also after it is unpacked. By default, a conversation with images.
    pub(crate) fn max_body(&self) -> usize {
        self.max_body.map_or(32 << 20, |Size(bytes)| bytes as usize)
    }

    /// The time between comments to a stream that has not begun; zero for none.
    pub(crate) fn keep_alive(&self) -> Duration {
        seconds_or(self.keep_alive, 10)
    }

    pub(crate) fn connect_timeout(&self) -> Duration {
        seconds_or(self.connect_timeout, 2)
    }

    /// How long a client may take to send a body.
    pub(crate) fn read_timeout(&self) -> Duration {
        seconds_or(self.read_timeout, 60)
    }

    /// By default longer than load balancers keep idle connections, because one that the gateway closes first costs a
    /// request.
    pub(crate) fn idle_timeout(&self) -> Duration {
        seconds_or(self.idle_timeout, 620)
    }
}

impl AgentConfig {
    /// Whether clients call the gateway by `https`.
    #[must_use]
    pub fn gateway_has_tls(&self) -> bool {
        self.gateway_options.tls.is_some()
    }
}

fn seconds_or(set: Option<Span>, default: u64) -> Duration {
    set.map_or(Duration::from_secs(default), |Span(duration)| duration)
}

/// `[[gateway.classes]]`: the class of requests that have all that is named here.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ClassRule {
    /// The class.
    pub workload: WorkloadName,
    /// The name of a key in `gateway.token_file`. Its owner cannot ask for a more critical class.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub client: Option<String>,
    /// A model or an adapter.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub model: Option<String>,
    /// A path, such as `/v1/embeddings`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub route: Option<String>,
}

impl ClassRule {
    /// Whether it is for such a request.
    #[must_use]
    pub fn meets(&self, client: Option<&str>, model: Option<&str>, route: &str) -> bool {
        let pairs = [(&self.client, client), (&self.model, model), (&self.route, Some(route))];
        pairs.into_iter().all(|(named, found)| named.is_none() || named.as_deref() == found)
    }
}
