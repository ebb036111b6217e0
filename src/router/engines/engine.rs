//! One engine as the router knows it: who watches it, what it can serve, and its endpoints.

use std::sync::Arc;

use seam_engines::{EngineKind, EngineStatus, Features, Model, State};
use seam_types::core::Mono;
use seam_types::model::{NodeName, Role, coded};
use serde::{Deserialize, Serialize};

use super::address::Address;
use super::agent_pause::Pause;
use super::checkpoint::Checkpoint;
use super::configured::Configured;
use super::endpoint::Endpoint;
use super::model_index::ModelIndex;
use super::target::{Contact, EndpointId, EngineId};
use crate::request::{Lookup, RequestProfile, Route, hash_of, key_of};

/// The minimum time to transfer the KV cache of one token, in microseconds: 128 KiB at 250 Gbit/s.
const MIN_TRANSFER_US: u64 = 4;

coded!(
    /// The legs that an engine serves.
    EngineRole {
        /// Computes prompts for decode engines.
        Prefill = "prefill",
        /// Generates responses from the KV caches of prefill engines.
        Decode = "decode",
        /// Serves aggregated requests.
        Both = "both",
    }
);

/// The agent that reports an engine.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct AgentWatch {
    pub host: NodeName,
    /// The agent's name for the engine.
    pub(super) name: NodeName,
    /// The last time that a report, or a check by the gateway, confirmed which process listens at the engine's address.
    pub(super) confirmed_at: Mono,
    /// Set once the agent is gone, or has stopped reporting.
    pub(crate) orphan: Option<Box<Orphan>>,
    pub pause: Pause,
}

/// The record of an engine whose agent is gone. `orphans.rs` has the transitions.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct Orphan {
    /// The agent left the mesh cleanly.
    pub(crate) has_left: bool,
    pub(super) standing: OrphanState,
}

/// Whether an orphan has proved to be the process that its agent last reported.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) enum OrphanState {
    Unproven {
        since: Mono,
    },
    /// A check has confirmed the process. If `is_polled` is set, the gateway also reads the engine's state and load.
    Proven {
        until: Mono,
        is_polled: bool,
    },
    Abandoned {
        since: Mono,
        why: String,
    },
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Engine {
    pub id: EngineId,
    pub agent: Option<AgentWatch>,
    /// The host of the agent that last reported the engine.
    pub last_host: Option<NodeName>,
    /// The engine's name in the gateway's configuration, if it has one. The gateway polls such an engine whenever no
    /// agent does.
    pub(crate) direct_name: Option<NodeName>,
    pub(super) configured: Configured,
    /// The engine was removed because its pod is not ready. It keeps its prefix indexes for as long as that pod exists.
    pub(super) may_return: bool,
    pub address: Address,
    pub contact: Arc<Contact>,
    /// The last status, without `ranks`, which are stored in `endpoints`.
    pub status: EngineStatus,
    #[serde(skip)]
    pub(super) model_index: ModelIndex,
    pub(super) base_checkpoint: Checkpoint,
    /// The last time that the engine was found to have other weights than before.
    pub(crate) weights_changed_at: Option<Mono>,
    /// How often the engine's prefix cache may have been corrupted since it started. See [`Contact::cache_epoch`].
    pub(super) cache_epoch: u32,
    /// The last time that the engine was up and took new requests.
    pub(crate) serving_at: Option<Mono>,
    /// The context length, in tokens of prompt and output together; `u64::MAX` if the engine does not report it.
    pub max_model_len: u64,
    /// One endpoint for each data-parallel rank; never empty.
    pub endpoints: Vec<Endpoint>,
    /// The group of engines whose ranks may run in lockstep, identified by one member's id; `None` if the engine has a
    /// single rank without siblings.
    pub(crate) sibling_group: Option<EngineId>,
    /// The engine's host is blamed for its degraded outgoing network paths.
    pub is_blamed: bool,
    /// The usual KV transfer time per token between engines of this model, in microseconds; 0 if unknown.
    pub transfer_us: u64,
    /// The handshake cost that a strict request is charged for using two ranks of this model that are not connected
    /// yet, in microseconds.
    pub(crate) handshake_us: u64,
    /// The engine gets no prefill legs until this time, because an earlier leg returned no usable KV cache.
    pub(crate) no_kv_until: Option<Mono>,
    /// The request features that keep this engine from serving a split request, given its kind and version. Until the
    /// time in `learned_until`, the set also includes the API routes on which the engine has returned no KV cache.
    pub unsplittable: Features,
    pub(crate) learned_until: Option<Mono>,
    /// The time at which the engine went down; `None` if it is not down, or is still finishing its requests.
    pub(crate) down_since: Option<Mono>,
    /// The last time that a connection to the engine broke during a response.
    #[serde(default)]
    pub(crate) disconnected_at: Option<Mono>,
    /// The time at which the engine last joined, restarted or woke up.
    pub(crate) up_since: Mono,
    /// See [`StatusUpdate::poll_began`](super::StatusUpdate::poll_began).
    pub poll_began: Option<Mono>,
    /// The start of the last poll if that is known, and otherwise the time at which the last report arrived.
    pub polled_at: Mono,
    /// The time at which the engine's metrics were read. If an agent reports them, this can be seconds before
    /// `polled_at`.
    #[serde(default)]
    pub(crate) metrics_at: Mono,
    /// The time at which an operator asked for the engine's streams to be moved. The request applies while the engine
    /// is drained.
    pub(crate) evacuated_at: Option<Mono>,
    /// The watcher or the pod's state reports the engine as draining. Unlike `status.draining`, this excludes the drain
    /// orders that the gateway applies itself.
    #[serde(default)]
    pub(super) reports_draining: bool,
    /// The sequence number of the fleet's latest routing choice when the engine's last status arrived.
    pub(crate) choices_at_status: u64,
}

impl Engine {
    /// The host of the engine's agent; `None` if it has no agent, or the agent is gone.
    pub(crate) fn live_agent(&self) -> Option<&NodeName> {
        self.agent.as_ref().filter(|agent| agent.orphan.is_none()).map(|agent| &agent.host)
    }

    /// The name of its host, or its own name if it has never had an agent.
    pub(crate) fn host_name(&self) -> &NodeName {
        self.last_host.as_ref().unwrap_or(&self.contact.name)
    }

    /// Whether an agent or the gateway polls the engine, so that its status is current.
    pub fn is_watched(&self) -> bool {
        self.direct_name.is_some() || self.live_agent().is_some() || self.is_polled_orphan()
    }

    /// Whether the engine has been removed. It stays in the fleet while it has requests, or may return.
    pub(crate) fn is_removed(&self) -> bool {
        self.agent.is_none() && self.direct_name.is_none()
    }

    /// Whether the engine can be dropped: it was removed, is idle, and is not expected to return.
    pub(super) fn is_finished(&self) -> bool {
        self.is_removed() && !self.may_return && self.is_idle()
    }

    pub fn is_up(&self) -> bool {
        self.status.state == State::Up && !self.is_removed()
    }

    /// Whether the engine is up and takes new requests.
    pub(crate) fn is_serving(&self) -> bool {
        self.is_up() && !self.status.draining
    }

    /// Whether the engine may be sent new requests, if only as a last resort.
    #[inline]
    pub(crate) fn is_available(&self) -> bool {
        !self.verdict().is_out()
    }

    /// Whether an operator has paused the engine or put it to sleep. Such an engine is expected to serve again.
    pub(crate) fn is_resting(&self) -> bool {
        (self.status.state == State::Asleep || self.status.is_paused) && !self.status.draining && self.is_watched()
    }

    pub fn role(&self) -> EngineRole {
        match (self.has_role(Role::Prefill), self.has_role(Role::Decode)) {
            (true, false) => EngineRole::Prefill,
            (false, true) if !self.status.aggregated_only => EngineRole::Decode,
            _ => EngineRole::Both,
        }
    }

    pub fn has_role(&self, role: Role) -> bool {
        self.status.roles.contains(&role)
    }

    /// The model or adapter that the engine lists under this name.
    #[inline]
    pub(super) fn model(&self, id: &str) -> Option<&Model> {
        self.model_index.find(&self.status.models, id)
    }

    /// The listed models that are not adapters.
    pub(crate) fn base_models(&self) -> impl Iterator<Item = &Model> + Clone {
        self.model_index.base_models(&self.status.models)
    }

    pub(crate) fn has_model(&self, model: Option<&str>) -> bool {
        model.is_none_or(|model| self.model(model).is_some())
    }

    /// The engine's base model, as opposed to its adapters. Engines are compared only if they have the same base model.
    pub(crate) fn base_model(&self) -> Option<&str> {
        let first = self.status.models.first()?;
        let base = if first.parent.is_none() { first } else { self.base_models().next()? };
        Some(&base.id)
    }

    pub(crate) fn model_key(&self) -> u64 {
        hash_of(self.base_model())
    }

    /// Whether both have the same base model, and a role in common.
    pub(crate) fn is_peer_of(&self, other: &Self) -> bool {
        self.base_model() == other.base_model() && self.status.roles.iter().any(|role| other.has_role(*role))
    }

    /// Whether the engine's base model has this key.
    pub(super) fn has_base(&self, key: u64) -> bool {
        self.base_model().is_some_and(|own| key_of(own.as_bytes()) == key)
    }

    pub(super) fn has_route(&self, route: Route) -> bool {
        !route.is_native() || self.contact.kind.is_some_and(|kind| kind.adapter().native_routes.contains(&route.path()))
    }

    /// The checkpoint with which the engine would serve this request.
    #[inline]
    pub(crate) fn checkpoint_for(&self, demand: &RequestProfile) -> Checkpoint {
        if demand.adapter.is_none() {
            return self.base_checkpoint;
        }
        self.base_checkpoint.with_adapter(demand.model.as_deref().and_then(|name| self.model(name)))
    }

    /// Whether the engine has the request's model and route.
    pub fn serves(&self, demand: &RequestProfile) -> bool {
        (self.has_model(demand.model.as_deref()) || self.may_load(demand)) && self.has_route(demand.route)
    }

    /// Whether the engine may be able to serve the request's model without listing it.
    #[inline]
    fn may_load(&self, demand: &RequestProfile) -> bool {
        let checks_name = || demand.model.as_deref().is_some_and(|name| self.checks_name(name));
        match demand.lookup {
            Lookup::Listed => false,
            Lookup::Unknown if self.status.lacks_model_list => true,
            Lookup::Unknown if self.status.hides_models => !demand.is_key_removed,
            Lookup::Unknown => self.base_model().is_some() && checks_name(),
            Lookup::OnDemand(base) => self.has_base(base) && checks_name(),
            Lookup::Alias(base) => self.has_base(base),
        }
    }

    /// Whether the engine checks the model name `name`, which it does not list. Such an engine rejects a name that it
    /// cannot serve, whereas other engines answer with a different model.
    pub(super) fn checks_name(&self, name: &str) -> bool {
        self.contact
            .kind
            .is_some_and(|kind| (kind.adapter().may_have_model)(name, self.model_index.summary(&self.status.models)))
    }

    /// Whether a request that names a model can be routed to the engine.
    pub(crate) fn has_any_model(&self) -> bool {
        !self.status.models.is_empty() || self.status.hides_models || self.status.lacks_model_list
    }

    /// Whether a prompt may stay cached on the engine after it is served. This is true for a prefill or aggregated
    /// engine even if its own prefix cache is off, because its connector may have a cache.
    pub(crate) fn keeps_prompts(&self) -> bool {
        !self.status.lacks_prefix_cache || self.status.aggregated_only || self.has_role(Role::Prefill)
    }

    /// Whether the engine sends this request to the rank that the router chose, rather than picking one itself.
    pub(crate) fn obeys_rank(&self, demand: &RequestProfile) -> bool {
        self.obeys_rank_on(demand.route)
    }

    pub(crate) fn obeys_rank_on(&self, route: Route) -> bool {
        let is_rank_aware =
            |kind: EngineKind| kind.adapter().rank_selector_on(route.path(), &self.status.pairing.facts).is_some();
        // If the only endpoint has no rank number, also check the ranks that the bootstrap server lists. An engine
        // without metrics reports no ranks, even if it has several.
        let has_one_rank = match &self.endpoints[..] {
            [only] => only.global_rank.is_some() || self.status.pairing.ranks.len() <= 1,
            _ => false,
        };
        has_one_rank || self.contact.kind.is_some_and(is_rank_aware)
    }

    pub fn max_prompt_tokens(&self) -> u64 {
        self.status.pairing.max_prompt_tokens.unwrap_or(u64::MAX)
    }

    /// The engine's limit for this request, in tokens of prompt and output together.
    pub(super) fn context(&self, demand: &RequestProfile) -> u64 {
        self.max_prompt_tokens().saturating_add(demand.max_output_tokens.unwrap_or(0)).min(self.max_model_len)
    }

    /// Like [`context`](Self::context), for a prefill leg. That leg needs no space for output, unless the connector
    /// sends the whole request to both engines.
    pub(super) fn prefill_context(&self, demand: &RequestProfile) -> u64 {
        if self.status.pairing.connector.is_concurrent() {
            return self.context(demand);
        }
        self.max_prompt_tokens().min(self.max_model_len).saturating_add(demand.max_output_tokens.unwrap_or(0))
    }

    /// Whether the engine can take the request's decode leg from some prefill engine.
    pub(crate) fn can_decode(&self, demand: &RequestProfile) -> bool {
        self.has_role(Role::Decode) && self.is_available() && self.serves(demand)
    }

    /// Whether the engine can take the prefill leg of a request that needs `context` tokens.
    pub(crate) fn can_prefill(&self, demand: &RequestProfile, context: u64) -> bool {
        self.has_role(Role::Prefill)
            && self.is_available()
            && self.serves(demand)
            && !self.status.aggregated_only
            && !self.unsplittable.intersects(demand.features)
            && self.prefill_context(demand) >= context
            && (self.status.pairing.connector.protocol().rank_directory.is_none() || self.obeys_rank(demand))
    }

    pub(crate) fn can_aggregate(&self, demand: &RequestProfile, context: u64) -> bool {
        (self.status.serves_aggregated() || demand.route.only_tokenizes()) && self.context(demand) >= context
    }

    /// Whether the two engines' connectors, KV layouts and base checkpoints match.
    pub(crate) fn is_compatible(&self, other: &Self) -> bool {
        !self.status.aggregated_only
            && !other.status.aggregated_only
            && self.status.pairing.is_compatible(&other.status.pairing)
            && self.base_checkpoint.matches(other.base_checkpoint)
    }

    /// Whether `other` can decode from this engine's KV cache, for a request that needs `context` tokens.
    pub(crate) fn pairs_with(&self, other: &Self, demand: &RequestProfile, context: u64) -> bool {
        self.prefill_context(demand).min(other.context(demand)) >= context
            && self.is_compatible(other)
            && (demand.adapter.is_none() || self.checkpoint_for(demand).matches(other.checkpoint_for(demand)))
            && !other.unsplittable.intersects(demand.features)
            && (demand.names_one_model() || self.shares_default_model(other))
    }

    /// Whether this engine and `other` have the same possible partners for this request.
    pub(crate) fn is_interchangeable(&self, other: &Self, demand: &RequestProfile) -> bool {
        let ours = &self.status.pairing;
        let theirs = &other.status.pairing;
        ours.connector == theirs.connector
            && ours.facts == theirs.facts
            && self.checkpoint_for(demand) == other.checkpoint_for(demand)
            && (demand.names_one_model() || self.shares_default_model(other))
    }

    /// Whether `other` has one of this engine's base models. A request that names no model runs on each engine's
    /// default model, and one model's KV cache is garbage to another.
    pub(crate) fn shares_default_model(&self, other: &Self) -> bool {
        let mut base_models = self.base_models().peekable();
        base_models.peek().is_none() || base_models.any(|model| other.has_model(Some(&model.id)))
    }

    /// The time since which all of the engine's ranks have reported no requests.
    pub(crate) fn idle_since(&self) -> Option<Mono> {
        self.endpoints.iter().try_fold(Mono(0), |latest, rank| Some(latest.max(rank.idle_since?)))
    }

    /// Whether this gateway has no request in flight on the engine.
    pub fn is_idle(&self) -> bool {
        self.endpoints.iter().all(Endpoint::is_idle)
    }

    /// The engine's endpoints, with their ids.
    pub fn ranks(&self) -> impl Iterator<Item = (EndpointId, &Endpoint)> + Clone {
        (0..).zip(&self.endpoints).map(|(rank, endpoint)| (EndpointId { engine: self.id, rank }, endpoint))
    }

    /// The usual time to fetch the KV cache of one token, in microseconds.
    #[inline]
    pub(crate) fn usual_transfer_us(&self) -> u64 {
        self.transfer_us.max(MIN_TRANSFER_US)
    }
}
