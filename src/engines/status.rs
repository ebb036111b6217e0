//! The status of an engine, which the agent or gateway that polls the engine reports to the router.
//!
//! The status crosses the mesh as JSON. Later versions may add fields and states: readers skip unknown ones, and use
//! defaults for missing ones.

use std::fmt;

use seam_types::api::EngineLine;
use seam_types::model::{NodeName, Role};
use serde::{Deserialize, Serialize};

use super::{
    AdapterSlots, EngineKind, Features, Fetches, Incarnation, Model, Pairing, Prefills, Priority, TransferFailures,
    Version,
};

/// The default of `engine.stuck_after`, for agents that do not report theirs. In milliseconds.
const DEFAULT_STUCK_AFTER_MS: u64 = 30_000;

/// The health, capabilities and load of one engine.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct EngineStatus {
    /// The name of the [`EngineKind`](super::EngineKind). Empty until detected; a later version may send other names.
    pub kind: String,
    /// The version that the engine reports; empty if it reports none.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub version: String,
    /// The engine's base URL for gateways, without a trailing slash.
    pub url: String,
    /// If `url` is a loopback address, this number identifies the host on which that address is valid. Otherwise it is
    /// 0.
    #[serde(skip_serializing_if = "is_zero")]
    pub site: u64,
    /// Distinguishes this process from a later one at the same URL. Unknown if the engine has no metrics.
    #[serde(skip_serializing_if = "Incarnation::is_unknown")]
    pub incarnation: Incarnation,
    /// The legs that the engine serves. An engine for aggregated requests has the role decode.
    pub roles: Vec<Role>,
    /// The engine's health; `Up` if at least one rank is up.
    pub state: State,
    /// The start of this state, in milliseconds since the Unix epoch.
    pub since_ms: u64,
    /// The engine's problem; empty if it has none.
    pub detail: String,
    /// The engine counts as dead only because status requests timed out, which also happens to a very busy engine.
    pub is_late: bool,
    /// The engine counts as dead only because it is not ready for new requests, as during a graceful stop. Its requests
    /// in flight are not stuck.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub is_finishing: bool,
    /// The engine counts as dead, but its server accepts connections and nothing casts doubt on its identity.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub accepts_connections: bool,
    /// The engine counts as dead, and its health check has returned 503 ever since its server started.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub is_loading: bool,
    /// An operator has paused the engine. It counts as asleep, or as dead if a pause of this kind of engine looks the
    /// same as a stop.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub is_paused: bool,
    /// The URL is a load balancer in front of several processes. A poll reaches only one of them, so the load is not
    /// read.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub is_balancer: bool,
    /// `decode.max_sessions` is not set, so the session limit is the engine's own or Seam's default.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub has_default_limit: bool,
    /// `engine.stuck_after` is not set, so it does not act as a timeout that fails requests.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub has_default_timeout: bool,
    /// The engine's `engine.stuck_after` in milliseconds.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub stuck_after_ms: Option<u64>,
    /// The engine takes no part in KV transfers.
    #[serde(rename = "keeps_kv")]
    pub aggregated_only: bool,
    /// The engine was configured with the role `both`, so serving only aggregated requests is intended.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub is_pooled: bool,
    /// The engine reports that its prefix cache is off.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub lacks_prefix_cache: bool,
    /// The engine does not take token ids as the prompt of a chat, so it can resume a chat only as a completion.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub ignores_chat_ids: bool,
    /// The engine ends every stream with its usage, unless the request declines that.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub streams_usage: bool,
    /// The path that the base model was loaded from. It is set if the `root` field in the model list only repeats the
    /// model's name, instead of giving that path.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub weights: Option<String>,
    /// The label that a trainer has given the weights. Most of its updates change only this, and not the path.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub weight_version: Option<String>,
    /// The fact `revision` is from the configuration, and not from the engine.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub has_configured_revision: bool,
    /// The engine's frontend would fail to start with the flag that enables token ids as the prompt of a chat.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub refuses_chat_ids_flag: bool,
    /// Requests select a rank by [`RankStatus::id`], and not by its position in `ranks`.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub takes_global_ranks: bool,
    /// The ranks take each step together, as with expert parallelism, so a prompt on one stalls the streams of all.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub steps_together: bool,
    /// The engine's KV connector, and the properties that a partner must match.
    pub pairing: Pairing,
    /// The order in which the engine serves requests that have a `priority`.
    pub priority: Priority,
    /// When the batch is full, a waiting request preempts a running one if its priority is better by more than this
    /// threshold. `None` if the engine never preempts in favour of waiting requests.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub preemption_threshold: Option<u8>,
    /// The engine is being drained, and gets no new requests.
    pub draining: bool,
    /// The engine's models and LoRA adapters.
    pub models: Vec<Model>,
    /// The limit on the LoRA adapters that the engine runs at once; `None` if the engine does not report it.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub adapter_slots: Option<AdapterSlots>,
    /// The model list requires an API key that the polling agent or gateway does not have. Clients may have a valid
    /// key.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub hides_models: bool,
    /// The gateway that polls the engine has its API key.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub has_key: bool,
    /// The facts that the polling gateway has from its configuration or from pod labels. An empty value removes a fact.
    #[serde(skip_serializing_if = "super::Facts::is_empty")]
    pub configured_facts: super::Facts,
    /// The `decode.max_sessions` of the polling gateway, if it is set and the engine decodes.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub configured_sessions: Option<u32>,
    /// The engine is healthy, but has no route that lists its models.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub lacks_model_list: bool,
    /// The load summed over all ranks.
    pub load: Load,
    /// The data-parallel ranks, in ascending order. Empty if the engine has no metrics.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub ranks: Vec<RankStatus>,
    /// The counts of failed KV transfers. `None` if the engine does not report them.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub transfer_failures: Option<TransferFailures>,
    /// The engine's rack, from `engines.rack`. Transfers between two racks share a link, to which a fault can be
    /// attributed.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub rack: Option<String>,
    /// The NICs that carry each rank's KV caches, by position in `ranks`: `mlx5_3`, or `eth1, eth2`. Only an agent on
    /// its host knows them. An entry is empty or missing where they are unknown.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub rank_nics: Vec<String>,
    /// The faults of the NICs that carry the engine's KV caches. Only an agent on its host knows them.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub nic_faults: Vec<NicFault>,
    /// The network faults between this prefill engine and decode hosts, as found by its agent's probes.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub link_faults: Vec<LinkFault>,
    /// The KV bytes that the engine has fetched since its start; 0 if it does not say. Only its own agent needs this.
    #[serde(skip)]
    pub fetched_bytes: u64,
}

fn is_zero(number: &u64) -> bool {
    *number == 0
}

/// The fault of one NIC, and the ranks that it affects.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct NicFault {
    /// The port and what is wrong with it: `mlx5_3 runs at 100 of 400 Gb/s`.
    pub text: String,
    /// The port is down and carries no traffic.
    pub is_down: bool,
    /// The affected ranks, as positions in [`EngineStatus::ranks`]; 0 for an engine that reports no ranks.
    pub ranks: Vec<u16>,
}

/// A fault of the KV network that affects all transfers to one host.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct LinkFault {
    /// The decode host.
    pub to: NodeName,
    /// A description of the fault, such as `loses 5.0 % of its packets`.
    pub text: String,
    /// Transfers would hang or fail, and not only slow down.
    pub is_severe: bool,
}

impl EngineStatus {
    /// Sets the engine's session limit, and divides it among its ranks. Each gets at least one, because 0 means no limit.
    pub fn set_session_limit(&mut self, max_sessions: u32) {
        let count = self.ranks.len() as u32;
        self.load.max_sessions = max_sessions;
        for (index, rank) in (0..).zip(&mut self.ranks) {
            let share = max_sessions / count + u32::from(index < max_sessions % count);
            rank.load.max_sessions = share.max(max_sessions.min(1));
        }
    }

    /// The worst NIC fault of the rank at this position.
    pub fn nic_fault(&self, rank: u16) -> Option<&NicFault> {
        self.nic_faults.iter().filter(|fault| fault.ranks.contains(&rank)).min_by_key(|fault| !fault.is_down)
    }

    /// The flag or frontend that the engine needs in order to accept token ids as a chat's prompt. `None` if this kind
    /// of engine has no such flag.
    pub fn chat_ids_remedy(&self) -> Option<&'static str> {
        let (_, flag) = EngineKind::from_name(&self.kind)?.adapter().token_streams.chat_ids_flag?;
        Some(if self.refuses_chat_ids_flag { "the default frontend" } else { flag })
    }

    /// The path or repository that the base model was loaded from, if the engine reports it.
    pub fn weights_path(&self) -> Option<&str> {
        let base = self.models.iter().find(|model| model.parent.is_none());
        self.weights.as_deref().or(base.and_then(|model| model.root.as_deref()))
    }

    /// Whether the engine accepts aggregated requests.
    pub fn serves_aggregated(&self) -> bool {
        self.aggregated_only || self.pairing.connector.protocol().serves_aggregated
    }

    /// Whether the engine's health check has failed, as opposed to timing out.
    pub fn is_crashed(&self) -> bool {
        self.state == State::Dead && !self.is_late
    }

    /// The time for which the engine's requests may show no progress, in milliseconds.
    pub fn patience_ms(&self) -> u64 {
        self.stuck_after_ms.unwrap_or(DEFAULT_STUCK_AFTER_MS)
    }

    /// Whether requests fail after `patience_ms` even if no other engine can take them over. This requires a timeout
    /// that the operator has set, and never applies while the engine reports that it is paused or asleep.
    pub fn gives_up_requests(&self) -> bool {
        !self.has_default_timeout && self.state != State::Asleep
    }

    /// Whether this engine tells the prefill engine to free the KV cache when it rejects a decode leg on this route.
    pub fn frees_rejected_kv(&self, route: &str) -> bool {
        let Some((since, routes)) = EngineKind::from_name(&self.kind).and_then(|it| it.adapter().frees_rejected_kv)
        else {
            return false;
        };
        // Only the default frontend is known to do this. `takes_global_ranks` identifies vLLM's Rust frontend.
        !self.takes_global_ranks && routes.contains(&route) && Version::parse(&self.version) >= Some(since)
    }

    /// The request features that an engine of this kind and version does not support in a split request.
    pub fn unsplittable(&self) -> Features {
        let version = Version::parse(&self.version).or_else(|| Version::parse(self.pairing.facts.get("version")?));
        EngineKind::from_name(&self.kind).map_or_else(Features::default, |kind| kind.adapter().unsplittable(version))
    }
}

impl From<&EngineStatus> for EngineLine {
    fn from(status: &EngineStatus) -> Self {
        Self {
            state: status.state.as_str().to_owned(),
            url: status.url.clone(),
            detail: status.detail.clone(),
            models: status.models.iter().map(|model| model.id.clone()).collect(),
            requests: status.load.requests(),
        }
    }
}

/// The health and load of one data-parallel rank.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct RankStatus {
    /// The rank's number in the whole deployment.
    pub id: u32,
    /// The rank's health. A rank can be stuck or asleep while its siblings are up.
    pub state: State,
    /// The rank's own queue, KV cache and share of the engine's sessions.
    pub load: Load,
    /// The waiting requests that wait for capacity rather than for remote KV; `None` if the engine does not say.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub queued: Option<u32>,
    /// The rank has generated tokens since the previous poll.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub is_generating: bool,
    /// The recent number of tokens that one decode step yields for each request; `None` without speculative decoding.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub tokens_per_step: Option<f64>,
    /// The size of the cache that the rank offloads KV to, in tokens. 0 if it has one of unknown size.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub offload_tokens: Option<u64>,
    /// Cache hits are multiples of this many tokens; `None` if the engine reports only its block size.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub hit_alignment: Option<u64>,
    /// The totals of the rank's prefill timings; `None` if it reports none.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub prefills: Option<Prefills>,
    /// The tokens that the rank has generated since it started, without the first of each response.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub decoded_tokens: Option<u64>,
    /// The number of requests whose KV caches are in flight; `None` if the engine does not distinguish them from other
    /// waiting requests.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub fetching: Option<u32>,
    /// The rank's KV fetch totals. `None` until the rank has counted a fetch.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub fetches: Option<Fetches>,
    /// `None` unless the rank keeps pausing.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub pauses: Option<super::Pauses>,
}

/// The API key and CAs for connecting to an engine. Never logged or recorded.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Credentials {
    /// The engine's API key.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub key: Option<Secret>,
    /// The CAs that may have issued the engine's certificate, in PEM form. `None` means the system's trust store.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub ca: Option<Secret>,
    /// This process's client certificate and its private key, in PEM form. It is never sent to other members.
    #[serde(skip)]
    pub client_cert: Option<Secret>,
    /// The engine was added at run time, so it must not receive the keys that clients send for the other engines.
    #[serde(skip)]
    pub is_untrusted: bool,
}

/// A credential that is shared with mesh members and redacted in logs.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(transparent)]
pub struct Secret(pub String);

impl fmt::Debug for Secret {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Secret")
    }
}

/// The health of an engine or a rank.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum State {
    /// Serves requests.
    Up,
    /// Does not respond, or fails its own health check.
    Dead,
    /// In sleep mode: responds, but computes nothing.
    Asleep,
    /// Has requests, and has made no progress for too long.
    Stuck,
    /// Not polled yet, or a state that only a later version of Seam knows.
    #[default]
    #[serde(other)]
    Unknown,
}

impl State {
    /// All states.
    pub const ALL: [Self; 5] = [Self::Up, Self::Dead, Self::Asleep, Self::Stuck, Self::Unknown];

    /// The name in logs and records.
    #[must_use]
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Up => "up",
            Self::Dead => "dead",
            Self::Asleep => "asleep",
            Self::Stuck => "stuck",
            Self::Unknown => "unknown",
        }
    }

    /// Whether the engine or rank is known not to serve.
    pub fn is_down(self) -> bool {
        !matches!(self, Self::Up | Self::Unknown)
    }
}

/// The load of an engine or a rank.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct Load {
    /// Whether the engine reports its request counts.
    pub is_read: bool,
    /// Requests in the running batch.
    pub running: u32,
    /// Requests that wait for capacity or for their KV cache.
    pub waiting: u32,
    /// The limit on running and waiting requests together; 0 means none.
    pub max_sessions: u32,
    /// Capacity of the KV cache in tokens; 0 if unknown.
    pub kv_tokens: u64,
    /// The free part of `kv_tokens`.
    pub kv_tokens_free: u64,
    /// Bytes of KV cache per token.
    pub bytes_per_token: u64,
    /// The recent time per output token, without the stalls that prompts cause, in milliseconds.
    pub token_time_ms: Option<f64>,
    /// Bounds on the durations of the KV transfers in the last five seconds, in milliseconds.
    pub fetch_ms: Option<(f64, f64)>,
}

impl Load {
    /// Running and waiting requests.
    pub fn requests(&self) -> u32 {
        self.running.saturating_add(self.waiting)
    }

    /// The share of the KV cache that is in use; 0 if unknown.
    pub fn kv_use(&self) -> f64 {
        self.kv_tokens.saturating_sub(self.kv_tokens_free) as f64 / self.kv_tokens.max(1) as f64
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unknown_fields_are_skipped_and_missing_ones_take_defaults() {
        let later = r#"{"url": "http://h:1", "state": "overheated", "fans": [1, 2], "load": {"running": 3, "x": 1}}"#;
        let status: EngineStatus = serde_json::from_str(later).unwrap();
        assert_eq!((status.url.as_str(), status.state, status.load.running), ("http://h:1", State::Unknown, 3));
        assert_eq!((status.load.bytes_per_token, status.ranks.len()), (0, 0));
    }

    #[test]
    fn keys_are_redacted_in_debug_output() {
        let credentials = Credentials { key: Some(Secret("hidden".to_owned())), ..Credentials::default() };
        assert!(!format!("{credentials:?}").contains("hidden"));
    }
}
