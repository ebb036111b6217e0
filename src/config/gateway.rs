//! `[gateway]`: the listener for clients, and the rules that classify their requests.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::time::Duration;

use seam_engines::open_routes::ForwardEntry;
use seam_router::{CheckMode, HedgeMode, Policy, QueueMode, ResumeMode, Rules, TestMode, Weights};
use seam_types::model::WorkloadName;
use serde::{Deserialize, Serialize};

use super::address::bind;
use super::discovery::DiscoveryConfig;
use super::units::{Size, Span, duration, read_optional_duration, write_optional_duration};
use super::{ApiTls, EngineUrl};

/// `[gateway]`: the OpenAI-compatible gateway for all engines of the mesh.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct GatewayConfig {
    /// The TCP listen address. Port 0 picks a free port.
    #[serde(deserialize_with = "bind")]
    pub bind: SocketAddr,
    /// The class of a request without an `x-seam-workload` header.
    pub workload: WorkloadName,
    /// Whether a decode engine may serve a request in aggregated mode, doing the prefill itself.
    pub local: bool,
    /// Prompts with fewer tokens than this go straight to a decode engine. A token is estimated as four bytes.
    pub local_below_tokens: u64,
    /// A file of client keys, with a name and a key on each line. Without it, anyone who can reach the gateway may use
    /// it, and a client's own key is forwarded to the engines.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub token_file: Option<PathBuf>,
    /// The queue timeout: how long a request waits for an engine with capacity before it gets 503.
    #[serde(with = "duration")]
    pub wait: Duration,
    /// The time at shutdown during which new requests are still served while `/health` returns 503.
    #[serde(with = "duration")]
    pub notice: Duration,
    /// How long accepted requests may take to finish at shutdown, once `notice` has passed. `None` means no limit.
    #[serde(serialize_with = "write_optional_duration", deserialize_with = "read_optional_duration")]
    #[serde(skip_serializing_if = "Option::is_none")]
    pub drain: Option<Duration>,
    /// An OTLP/HTTP collector that receives a span for each request.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub otlp: Option<EngineUrl>,
    /// For each class, the share of the decode hosts' sessions and KV that less critical classes must leave free; at
    /// most 0.9 in total.
    pub reserve: BTreeMap<WorkloadName, f64>,
    /// Rules that assign classes by key, model or route. The first match wins.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub classes: Vec<ClassRule>,
}

impl Default for GatewayConfig {
    fn default() -> Self {
        // The literal is a valid name, so the fallback never runs.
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
            wait: Duration::from_millis(Rules::default().wait_ms),
            notice: Duration::from_secs(5),
            drain: None,
        }
    }
}

/// The keys of `[gateway]` that [`GatewayConfig`] does not have. Unset keys are omitted when the configuration is
/// serialised.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct GatewayOptions {
    pub(super) policy: Option<Policy>,
    pub(super) prefill_policy: Option<Policy>,
    pub(super) decode_policy: Option<Policy>,
    pub(super) retries: Option<u32>,
    pub(super) hedge: Option<HedgeMode>,
    pub(super) transfer_tests: Option<TestMode>,
    pub(super) resume: Option<ResumeMode>,
    /// Whether a chat's tool calls and structured output reach the client only once they are complete.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub hold_tool_calls: bool,
    pub(super) output_check: Option<CheckMode>,
    pub(super) queue: Option<QueueMode>,
    /// Whether every client may list, add and remove engines, without the API's token.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub allow_worker_changes: bool,
    /// Whether the gateway's own Unix user and root may do so from this host.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub allow_local_worker_changes: bool,
    /// Models that are treated as known even while no engine lists them.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub models: Vec<String>,
    /// Further paths that clients may call on an engine.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub forward: Vec<ForwardEntry>,
    /// The header in which a trusted proxy names the tenant of each request.
    pub tenant_header: Option<String>,
    /// Whether clients share the engines' prefix caches, although the gateway can tell them apart.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub share_cache: bool,
    /// Whether `GET /workers` has an entry for each rank.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub list_ranks: bool,
    /// Whether `/health` is 200 while the gateway has no engine at all.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub healthy_when_empty: bool,
    pub(super) max_body: Option<Size>,
    pub(super) max_buffered: Option<Size>,
    pub(super) keep_alive: Option<Span>,
    pub(super) poison_ttl: Option<Span>,
    pub(super) connect_timeout: Option<Span>,
    pub(super) read_timeout: Option<Span>,
    pub(super) idle_timeout: Option<Span>,
    pub(super) new_conversation_wait: Option<Span>,
    pub(super) cost: Option<CostConfig>,
    /// The gateway's server certificate. Without it the gateway serves plain HTTP.
    pub tls: Option<ApiTls>,
    pub discovery: Option<DiscoveryConfig>,
}

impl GatewayOptions {
    /// The limit on a request body in bytes, before and after decompression. The default fits a conversation with
    /// images.
    pub fn max_body(&self) -> usize {
        self.max_body.map_or(32 << 20, |Size(bytes)| bytes as usize)
    }

    /// The limit on the total bytes of the responses that the gateway buffers.
    pub fn max_buffered(&self) -> usize {
        self.max_buffered.map_or(128 << 20, |Size(bytes)| bytes as usize)
    }

    /// The interval between SSE keep-alive comments before a stream's first token; zero disables them.
    pub fn keep_alive(&self) -> Duration {
        seconds_or(self.keep_alive, 10)
    }

    pub fn resume(&self) -> ResumeMode {
        self.resume.unwrap_or_default()
    }

    /// Whether the gateway passes every abort from an engine on to the client unchanged. Reinforcement learning
    /// trainers need this.
    pub fn passes_aborts(&self) -> bool {
        self.resume() == ResumeMode::Off || self.retries == Some(0)
    }

    pub fn connect_timeout(&self) -> Duration {
        seconds_or(self.connect_timeout, 2)
    }

    /// How long a client may pause while it sends a request body.
    pub fn read_timeout(&self) -> Duration {
        seconds_or(self.read_timeout, 60)
    }

    /// The idle timeout of client connections. The default outlasts those of load balancers, because a request can be
    /// lost if the gateway closes first.
    pub fn idle_timeout(&self) -> Duration {
        seconds_or(self.idle_timeout, 620)
    }
}

/// `[gateway.cost]`: see [`Weights`].
#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub(super) struct CostConfig {
    pub(super) cache: Option<f64>,
    pub(super) evict: Option<f64>,
    pub(super) offload: Option<f64>,
    pub(super) context: Option<f64>,
    pub(super) batch: Option<Span>,
    pub(super) session: Option<Span>,
}

impl CostConfig {
    pub(super) fn weights(self) -> Weights {
        let percent = |set: Option<f64>, default| set.map_or(default, |factor| (factor * 100.0).round() as u32);
        let us = |set: Option<Span>, default| set.map_or(default, |Span(duration)| duration.as_micros() as u32);
        let defaults = Weights::default();
        Weights {
            cache_percent: percent(self.cache, defaults.cache_percent),
            evict_percent: percent(self.evict, defaults.evict_percent),
            offload_percent: percent(self.offload, defaults.offload_percent),
            context_percent: percent(self.context, defaults.context_percent),
            batch_us: us(self.batch, defaults.batch_us),
            session_us: us(self.session, defaults.session_us),
        }
    }
}

fn seconds_or(set: Option<Span>, default: u64) -> Duration {
    set.map_or(Duration::from_secs(default), |Span(duration)| duration)
}

/// `[[gateway.classes]]`: assigns a class to the requests that match all fields that are set.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ClassRule {
    /// The class to assign.
    pub workload: WorkloadName,
    /// The client to match: the name of a key in `gateway.token_file`, or a tenant's name as it appears in records.
    /// This client cannot request a class that is more critical than the assigned one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub client: Option<String>,
    /// The model or adapter to match.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub model: Option<String>,
    /// The URL path to match, such as `/v1/embeddings`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub route: Option<String>,
}

impl ClassRule {
    /// Whether the rule matches a request with these properties.
    #[must_use]
    pub fn meets(&self, client: Option<&str>, model: Option<&str>, route: &str) -> bool {
        let pairs = [(&self.client, client), (&self.model, model), (&self.route, Some(route))];
        pairs.into_iter().all(|(named, found)| named.is_none() || named.as_deref() == found)
    }
}
