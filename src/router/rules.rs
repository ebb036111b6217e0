//! The part of the configuration that routing follows.

use seam_engines::{Feature, Features};
use serde::{Deserialize, Serialize};

use super::fleet::Fleet;
use super::health::CheckMode;
use super::placement::Weights;
use super::request::{Parts, RequestProfile};

/// The default of `gateway.wait`, as in other routers: half an hour.
pub(super) const DEFAULT_WAIT_MS: u64 = 1_800_000;
/// The default of `gateway.min_slice_tokens`. Each step of an engine reads all weights, which takes as long as computing
/// about 200 tokens. A slice of this size thus adds a tenth at most.
pub const MIN_SLICE_TOKENS: u64 = 2_048;

/// The load-balancing policy among the endpoints that can serve a request.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Policy {
    /// By load, cached prefixes, and the speed of engines and paths.
    #[default]
    Seam,
    /// The endpoint that was chosen longest ago.
    RoundRobin,
    /// Any endpoint, with equal probability.
    Random,
}

/// The occasions on which a stream that has begun continues on another endpoint.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum ResumeMode {
    /// Streams are never resumed, and the gateway does not read token ids.
    Off,
    /// A stream is resumed if its engine fails, or is drained with `--now`.
    Failures,
    /// A stream is also resumed if its endpoint is slow, drained or stopping.
    #[default]
    All,
}

/// Where a backlog waits.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum QueueMode {
    /// In the gateway, where classes and fairness apply.
    #[default]
    Gateway,
    /// In the engines, unless a limit that the operator has set is reached.
    Engine,
}

/// The requests that get a copy if their KV transfer is overdue.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum HedgeMode {
    /// Requests of strict classes are hedged.
    #[default]
    Strict,
    /// No request is hedged.
    Off,
}

/// Whether the gateway sends test transfers of its own.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum TestMode {
    /// The gateway tests KV paths that are suspect or gray.
    #[default]
    On,
    /// No test transfers are sent. Only client requests and the output check use the KV paths.
    Off,
}

/// The settings of `[gateway]` that the router needs.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Rules {
    /// Whether a decode engine may compute a prompt itself.
    pub local: bool,
    /// Prompts with fewer tokens are not split.
    pub local_below_tokens: u64,
    /// Whether cost decides if a request is split, instead of `local_below_tokens`.
    #[serde(default)]
    pub splits_by_cost: bool,
    /// The maximum time that a request waits for capacity, in milliseconds.
    pub wait_ms: u64,
    /// The maximum number of retries after engines failed a request.
    pub retries: u32,
    /// The time for which a request that has crashed two engines is refused, in milliseconds.
    pub poison_ttl_ms: u64,
    /// The policy for aggregated requests.
    pub policy: Policy,
    /// The policy for prefill legs.
    pub prefill_policy: Policy,
    /// The policy for decode legs.
    pub decode_policy: Policy,
    /// When streams move.
    pub resume: ResumeMode,
    /// The longest time, in milliseconds, that an uncached prompt waits in order not to evict young (recently used)
    /// tokens from an engine's cache.
    #[serde(default)]
    pub new_conversation_wait_ms: u64,
    /// The weights of the cost function.
    #[serde(default)]
    pub weights: Weights,
    /// What is done about wrong output.
    #[serde(default)]
    pub output_check: CheckMode,
    /// Where a backlog waits.
    #[serde(default)]
    pub queue: QueueMode,
    /// Whether a request for a model of `gateway.models` waits while that model has no engine.
    #[serde(default)]
    pub awaits_models: bool,
    /// Which overdue requests get a copy.
    #[serde(default)]
    pub hedge: HedgeMode,
    /// Whether KV paths get test transfers.
    #[serde(default)]
    pub transfer_tests: TestMode,
    /// The fewest tokens that a slice of a long prompt computes; `None` if prompts are not sliced.
    #[serde(default)]
    pub min_slice_tokens: Option<u64>,
}

impl Default for Rules {
    fn default() -> Self {
        Self {
            local: true,
            local_below_tokens: 256,
            splits_by_cost: false,
            wait_ms: DEFAULT_WAIT_MS,
            retries: 2,
            poison_ttl_ms: 300_000,
            policy: Policy::Seam,
            prefill_policy: Policy::Seam,
            decode_policy: Policy::Seam,
            resume: ResumeMode::default(),
            new_conversation_wait_ms: 120_000,
            weights: Weights::DEFAULT,
            output_check: CheckMode::default(),
            queue: QueueMode::default(),
            awaits_models: false,
            hedge: HedgeMode::default(),
            transfer_tests: TestMode::default(),
            min_slice_tokens: Some(MIN_SLICE_TOKENS),
        }
    }
}

impl Rules {
    /// Whether a request for several choices is served as one request per choice, rather than by one engine.
    pub fn serves_in_parts(&self, fleet: &Fleet, demand: &RequestProfile, parts: &Parts) -> bool {
        // If a request uses `best_of` or beam search and cannot be split into prefill and decode, keep its choices
        // together. An engine that implements these options ranks the choices against each other, so it needs all of
        // them.
        if demand.features.intersects(Features::of(&[Feature::BestOf, Feature::BeamSearch]))
            && !fleet.engines.can_split(demand)
        {
            return false;
        }
        let pays_off =
            parts.longest >= self.local_below_tokens && !parts.repeats_greedy && fleet.engines.can_split(demand);
        pays_off || !self.allows_aggregated(fleet, demand)
    }

    /// Whether one engine may serve both prefill and decode.
    pub fn allows_aggregated(&self, fleet: &Fleet, demand: &RequestProfile) -> bool {
        (self.local || demand.route.is_auxiliary() || fleet.engines.is_pool(demand))
            && !fleet.engines.needs_pair(demand)
    }
}
