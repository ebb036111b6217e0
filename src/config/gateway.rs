//! `[gateway]`: the listener for clients, and the rules that classify their requests.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::LazyLock;
use std::time::Duration;

use seam_engines::open_routes::ForwardEntry;
use seam_router::{CheckMode, HedgeMode, MIN_SLICE_TOKENS, Policy, QueueMode, ResumeMode, Rules, TestMode, Weights};
use seam_types::model::WorkloadName;
use serde::{Deserialize, Serialize};

use super::address::bind;
use super::discovery::DiscoveryConfig;
use super::sections::yes;
use super::units::{Size, Span, duration, read_optional_duration, write_optional_duration};
use super::{ApiTls, Config, EngineUrl, is_default};

const DEFAULT_LOCAL_BELOW_TOKENS: u64 = 256;

static DEFAULT_SECTION: LazyLock<GatewayConfig> = LazyLock::new(GatewayConfig::default);
static DEFAULT_RESERVE: LazyLock<BTreeMap<WorkloadName, f64>> =
    LazyLock::new(|| BTreeMap::from([(default_workload(), 0.2)]));

/// `[gateway]`: the OpenAI-compatible gateway for all engines of the mesh. Every key is optional. If a field is an
/// `Option`, the method with its name returns its value or its default.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct GatewayConfig {
    /// The TCP listen address. Port 0 picks a free port.
    #[serde(default = "default_bind", deserialize_with = "bind")]
    pub bind: SocketAddr,
    /// The class of a request without an `x-seam-workload` header.
    #[serde(default = "default_workload")]
    pub workload: WorkloadName,
    /// Whether a decode engine may serve a request in aggregated mode, doing the prefill itself.
    #[serde(default = "yes")]
    pub local: bool,
    /// Prompts with fewer tokens than this go straight to a decode engine. A token is estimated as four bytes. Without
    /// this key, the estimated cost decides whether a request is split into prefill and decode.
    pub local_below_tokens: Option<u64>,
    /// A file of client keys, with a name and a key on each line. Without it, anyone who can reach the gateway may use
    /// it, and a client's own key is forwarded to the engines.
    pub token_file: Option<PathBuf>,
    /// The queue timeout: how long a request waits for an engine with capacity before it gets 503. Only if it is set
    /// do requests wait for the `models` that no engine has.
    #[serde(default, serialize_with = "write_optional_duration", deserialize_with = "read_optional_duration")]
    pub wait: Option<Duration>,
    /// The time at shutdown during which new requests are still served while `/health` returns 503.
    #[serde(default = "default_notice", with = "duration")]
    pub notice: Duration,
    /// How long accepted requests may take to finish at shutdown, once `notice` has passed. `None` means no limit.
    #[serde(default, serialize_with = "write_optional_duration", deserialize_with = "read_optional_duration")]
    pub drain: Option<Duration>,
    /// An OTLP/HTTP collector that receives a span for each request.
    pub otlp: Option<EngineUrl>,
    /// For each class, the share of the decode hosts' sessions and KV that less critical classes must leave free; at
    /// most 0.9 in total. Only if it is set does a class's reserve also act as its minimum share.
    pub reserve: Option<BTreeMap<WorkloadName, f64>>,
    /// Rules that assign classes by key, model or route. The first match wins.
    #[serde(default, skip_serializing_if = "is_default")]
    pub classes: Vec<ClassRule>,
    pub(super) policy: Option<Policy>,
    pub(super) prefill_policy: Option<Policy>,
    pub(super) decode_policy: Option<Policy>,
    pub(super) retries: Option<u32>,
    pub(super) hedge: Option<HedgeMode>,
    pub(super) transfer_tests: Option<TestMode>,
    pub(super) resume: Option<ResumeMode>,
    /// Whether a chat's tool calls and structured output reach the client only once they are complete.
    #[serde(default, skip_serializing_if = "is_default")]
    pub hold_tool_calls: bool,
    pub(super) output_check: Option<CheckMode>,
    pub(super) queue: Option<QueueMode>,
    /// Whether a long prompt is computed in slices while more urgent requests are expected.
    pub(super) slices: Option<bool>,
    pub(super) min_slice_tokens: Option<u64>,
    /// Whether every client may list, add and remove engines, without the API's token.
    #[serde(default, skip_serializing_if = "is_default")]
    pub allow_worker_changes: bool,
    /// Whether the gateway's own Unix user and root may do so from this host.
    #[serde(default, skip_serializing_if = "is_default")]
    pub allow_local_worker_changes: bool,
    /// Models that are treated as known even while no engine lists them.
    #[serde(default, skip_serializing_if = "is_default")]
    pub models: Vec<String>,
    /// Further paths that clients may call on an engine.
    #[serde(default, skip_serializing_if = "is_default")]
    pub forward: Vec<ForwardEntry>,
    /// The header in which a trusted proxy names the tenant of each request.
    pub tenant_header: Option<String>,
    /// Whether clients share the engines' prefix caches, although the gateway can tell them apart.
    #[serde(default, skip_serializing_if = "is_default")]
    pub share_cache: bool,
    /// Whether `GET /workers` has an entry for each rank.
    #[serde(default, skip_serializing_if = "is_default")]
    pub list_ranks: bool,
    /// Whether `/health` is 200 while the gateway has no engine at all.
    #[serde(default, skip_serializing_if = "is_default")]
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

impl Default for GatewayConfig {
    fn default() -> Self {
        // Every key is optional, so the fallback never runs.
        toml::from_str("").unwrap_or_else(|_| unreachable!("an empty section is valid"))
    }
}

fn default_bind() -> SocketAddr {
    SocketAddr::from(([127, 0, 0, 1], 7985))
}

fn default_workload() -> WorkloadName {
    // The literal is a valid name, so the fallback never runs.
    WorkloadName::new("interactive").unwrap_or_else(|_| unreachable!("a valid literal"))
}

fn default_notice() -> Duration {
    Duration::from_secs(5)
}

impl Config {
    /// `[gateway]`, or its defaults if the section is missing.
    #[must_use]
    pub fn gateway_or_default(&self) -> &GatewayConfig {
        match &self.gateway {
            Some(gateway) => gateway,
            None => &DEFAULT_SECTION,
        }
    }

    /// Whether the gateway serves HTTPS.
    #[must_use]
    pub fn gateway_has_tls(&self) -> bool {
        self.gateway_or_default().tls.is_some()
    }

    /// The router's settings.
    pub fn rules(&self) -> Rules {
        self.gateway.as_ref().map(GatewayConfig::rules).unwrap_or_default()
    }
}

impl GatewayConfig {
    /// Sets `wait` to its default, unless that would make requests wait for `models`.
    pub(super) fn apply_defaults(&mut self) {
        if self.models.is_empty() {
            self.wait = Some(self.wait());
        }
    }

    fn rules(&self) -> Rules {
        let defaults = Rules::default();
        let policy = self.policy.unwrap_or(defaults.policy);
        let wait_ms = u64::try_from(self.wait().as_millis()).unwrap_or(u64::MAX);
        let queue = self.queue.unwrap_or_default();
        let default_cache_wait_ms = if queue == QueueMode::Engine { 0 } else { defaults.new_conversation_wait_ms };
        Rules {
            queue,
            awaits_models: self.wait.is_some() && !self.models.is_empty(),
            local: self.local,
            local_below_tokens: self.local_below_tokens.unwrap_or(DEFAULT_LOCAL_BELOW_TOKENS),
            splits_by_cost: self.local_below_tokens.is_none(),
            wait_ms,
            retries: self.retries.unwrap_or(defaults.retries),
            poison_ttl_ms: self.poison_ttl.map_or(defaults.poison_ttl_ms, |Span(ttl)| ttl.as_millis() as u64),
            policy,
            prefill_policy: self.prefill_policy.unwrap_or(policy),
            decode_policy: self.decode_policy.unwrap_or(policy),
            hedge: self.hedge.unwrap_or_default(),
            transfer_tests: self.transfer_tests.unwrap_or_default(),
            resume: self.resume(),
            output_check: self.output_check.unwrap_or_default(),
            new_conversation_wait_ms: self
                .new_conversation_wait
                .map_or(default_cache_wait_ms, |Span(wait)| wait.as_millis() as u64),
            weights: self.cost.unwrap_or_default().weights(),
            min_slice_tokens: self.min_slice_tokens(),
        }
    }

    /// The fewest tokens in the first slice of a prompt; `None` if prompts are not sliced.
    pub fn min_slice_tokens(&self) -> Option<u64> {
        if self.slices == Some(false) { None } else { Some(self.min_slice_tokens.unwrap_or(MIN_SLICE_TOKENS)) }
    }

    pub fn wait(&self) -> Duration {
        self.wait.unwrap_or_else(|| Duration::from_millis(Rules::default().wait_ms))
    }

    pub fn reserve(&self) -> &BTreeMap<WorkloadName, f64> {
        match &self.reserve {
            Some(reserve) => reserve,
            None => &DEFAULT_RESERVE,
        }
    }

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
