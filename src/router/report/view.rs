//! The fleet as operators see it: `GET /v1/engines`, `GET /workers`, the console and the metrics.

use std::collections::{BTreeMap, BTreeSet};

use seam_engines::State;
use seam_types::api::EngineLine;
use seam_types::core::Mono;
use seam_types::model::{NodeName, coded};
use seam_types::stats::quantile;
use serde::{Deserialize, Serialize};

use crate::engines::{Engine, EngineRole};
use crate::fleet::Fleet;
use crate::health::{EndpointHealth, Problem};
use crate::queue::WaitReason;
use crate::request::hash_of;

/// The lifetime of a model's caches is the median over at most this many of its ranks. Finding the age of one rank's
/// cache takes dozens of lookups, all under the router's lock.
const MAX_AGED_RANKS: usize = 32;

/// One engine that a gateway routes to.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct EngineView {
    /// The engine's name in records, logs and commands.
    pub name: NodeName,
    /// The engine's base URL.
    pub url: String,
    /// The legs that the engine serves.
    pub role: EngineRole,
    /// The kind of engine, such as `vllm`; empty until detected.
    pub kind: String,
    /// The engine's health; `unknown` while its agent is gone and it has not proved to be the same process.
    pub state: State,
    /// What a `dead` engine is doing, if it has not simply failed.
    #[serde(default)]
    pub down_reason: Option<DownReason>,
    /// The engine is `dead` for this gateway, which cannot connect to it although its agent can.
    #[serde(default)]
    pub unreachable: bool,
    /// The start of this state, in milliseconds since the Unix epoch.
    pub since_ms: u64,
    /// The engine's problem; empty if it has none.
    pub detail: String,
    /// The engine is out of service for new requests: an operator has drained it, or its pod is not ready.
    pub draining: bool,
    /// The host whose agent reports the engine, or last did. `None` if the gateway polls the engine directly.
    pub agent: Option<NodeName>,
    /// The names of the engine's models and adapters.
    pub models: Vec<String>,
    /// The engine's endpoints; at least one.
    pub ranks: Vec<RankView>,
}

coded!(
    /// The reason why an engine that has not failed is not ready.
    DownReason {
        /// The engine's server is running, but has never been ready.
        Loading = "loading",
        /// An operator has paused it.
        Asleep = "asleep",
        /// It takes no new requests, and may finish those that it has.
        Stopping = "stopping",
    }
);

/// One endpoint of an [`EngineView`].
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct RankView {
    /// The data-parallel rank in the whole deployment.
    pub rank: u32,
    /// The rank's health.
    pub state: State,
    /// The circuit breaker of the rank or its engine is open, or the rank does not respond to requests.
    pub ejected: bool,
    /// The output check blames the rank, or its side of KV transfers.
    #[serde(default)]
    pub wrong: bool,
    /// The rank's last checks returned no output.
    #[serde(default)]
    pub failing: bool,
    /// The token time divided by the model's median, if the rank counts as slow.
    pub slow: Option<f64>,
    /// The fault of a NIC that carries the rank's KV caches, such as `mlx5_3 is down`.
    #[serde(default)]
    pub nic_fault: Option<String>,
    /// Running and waiting requests.
    pub requests: u32,
    /// The part of `requests` that waits in the engine.
    pub waiting: u32,
    /// The limit on `requests`; 0 means none.
    pub max_sessions: u32,
    /// The capacity of the KV cache in tokens; 0 if unknown.
    pub kv_tokens: u64,
    /// The free part of `kv_tokens`.
    pub kv_tokens_free: u64,
    /// The recent time per output token, in milliseconds.
    pub token_time_ms: Option<f64>,
}

/// Shows whether KV memory limits a model.
#[derive(Debug, PartialEq)]
pub struct CacheView {
    pub model: String,
    /// The median age of the entries that full caches will evict next.
    pub lifetime_s: Option<f64>,
    /// The share of recent prefill work that recomputed evicted tokens.
    pub recomputed_share: f64,
    pub waiting: u64,
}

impl EngineView {
    /// The state in one word for operators, which is more exact than `state`.
    #[must_use]
    pub fn state_text(&self) -> &'static str {
        if self.unreachable {
            return "unreachable";
        }
        self.down_reason.map_or(self.state.as_str(), DownReason::as_str)
    }

    /// The running and waiting requests of all ranks.
    #[must_use]
    pub fn requests(&self) -> u32 {
        self.ranks.iter().map(|rank| rank.requests).fold(0, u32::saturating_add)
    }
}

impl RankView {
    /// The values of [`condition`](Self::condition).
    pub const CONDITIONS: [&str; 6] = ["up", "slow", "failing", "ejected", "wrong", "down"];

    /// The rank's condition for routing: `up`, `slow`, `failing`, `ejected`, `wrong` or `down`.
    #[must_use]
    pub fn condition(&self) -> &'static str {
        match self.state {
            State::Up if self.wrong => "wrong",
            State::Up if self.ejected => "ejected",
            State::Up if self.failing => "failing",
            State::Up if self.slow.is_some() => "slow",
            State::Up => "up",
            State::Dead | State::Asleep | State::Stuck | State::Unknown => "down",
        }
    }
}

impl Fleet {
    /// All engines, in the order in which they became known.
    pub fn views(&self, now: Mono) -> Vec<EngineView> {
        self.engines.iter().filter(|engine| engine.is_listed()).map(|engine| self.view(now, engine)).collect()
    }

    /// The requests that wait for capacity, for each model that engines list.
    pub fn waiting_by_model(&self) -> BTreeMap<String, u64> {
        let listed = self.engines.iter().filter(|engine| engine.is_listed()).filter_map(Engine::base_model);
        let mut counts = BTreeMap::from_iter(listed.map(|model| (model.to_owned(), 0)));
        for (model, backlog) in
            self.queue.backlogs(&self.engines).filter_map(|(model, backlog)| Some((model?, backlog)))
        {
            *counts.entry(model.to_owned()).or_default() += backlog.requests;
        }
        counts
    }

    /// The decode members of the mesh that have reported no engine.
    pub fn unreported_hosts(&self) -> usize {
        self.engines.unreported_hosts.len()
    }

    /// What was forgotten for lack of space since startup: sessions and responses, sampled cache blocks, records of
    /// crashes and broken streams, models, and the entries of the output check and of the paths.
    pub fn forgotten(&self) -> [u64; 6] {
        let sessions = self.placement.affinity.dropped();
        let crashes = self.health.poison.dropped() + self.health.broken_streams.dropped;
        let models = self.engines.catalog.dropped();
        [sessions, self.protection.dropped, crashes, models, self.checks.dropped, self.paths.dropped()]
    }

    /// The caches of each base model that has had prompts.
    pub fn cache_views(&self) -> Vec<CacheView> {
        let view = |model: &str| {
            let reuse = self.protection.models.get(&hash_of(Some(model)))?;
            let ranks = self.engines.iter().filter(|it| it.base_model() == Some(model)).flat_map(|it| &it.endpoints);
            let full = Vec::from_iter(ranks.filter(|rank| rank.is_index_full()));
            // An even stride would take the same rank of every engine.
            let stride = full.len().div_ceil(MAX_AGED_RANKS) | 1;
            let oldest = full.iter().step_by(stride).filter_map(|rank| {
                let is_overcommitted = rank.young.tokens > rank.cache_tokens();
                rank.prefixes
                    .oldest()
                    .find_map(|block| self.protection.last_uses.get(block)?.idle_since)
                    .or(is_overcommitted.then_some(self.now))
            });
            let mut ages_s: Vec<f64> = oldest.map(|since| self.now.ms_since(since) as f64 / 1e3).collect();
            Some(CacheView {
                model: model.to_owned(),
                lifetime_s: quantile(&mut ages_s, 0.5),
                recomputed_share: reuse.recomputed_share(self.now),
                waiting: self.demand.backlogs.get(model).map_or(0, |backlog| backlog.deferred),
            })
        };
        BTreeSet::from_iter(self.engines.iter().filter_map(Engine::base_model)).into_iter().filter_map(view).collect()
    }

    /// The number of requests that have waited for this reason since startup.
    pub fn waits(&self, reason: WaitReason) -> u64 {
        self.queue.waits.get(&reason).copied().unwrap_or(0)
    }

    /// The engines that live agents report as up, each with its URL. This gateway does not poll them, so it may be
    /// unable to reach them.
    pub fn reported_engines(&self) -> Vec<(NodeName, String)> {
        let reported = self.engines.iter().filter(|engine| engine.is_up() && engine.live_agent().is_some());
        reported.map(|engine| (engine.contact.name.clone(), engine.contact.url.clone())).collect()
    }

    pub fn view(&self, now: Mono, engine: &Engine) -> EngineView {
        let status = &engine.status;
        let state = if engine.is_watched() || engine.is_up() { status.state } else { State::Unknown };
        let detail = engine.orphan_detail().unwrap_or_else(|| status.detail.clone());
        let connect_error = self.health.connect_error(engine);
        let (state, detail) = match connect_error {
            Some(error) => (State::Dead, format!("its agent reaches it, but this gateway cannot connect: {error}")),
            None => (state, detail),
        };
        let ejected = EndpointHealth::LastResort(Problem::Ejected);
        let ranks = engine.ranks().map(|(id, rank)| RankView {
            rank: rank.global_rank.unwrap_or(0),
            state: if state == State::Up { rank.state } else { state },
            ejected: rank.silence.is_silent()
                || [self.health.of_engine(now, engine), self.health.of_rank(now, (id, rank))].contains(&ejected),
            wrong: self.checks.is_wrong(id),
            failing: self.checker().unanswered(id).is_some(),
            slow: rank.speed.if_slow().map(|_| rank.speed.slowdown()),
            nic_fault: status.nic_fault(id.rank).map(|fault| fault.text.clone()),
            requests: rank.batch_size().max(rank.prefills),
            waiting: rank.load.waiting,
            max_sessions: rank.load.max_sessions,
            kv_tokens: rank.load.kv_tokens,
            kv_tokens_free: rank.load.kv_tokens_free,
            token_time_ms: rank.load.token_time_ms,
        });
        let reasons = [
            (status.is_paused, DownReason::Asleep),
            (status.is_loading, DownReason::Loading),
            (status.is_finishing, DownReason::Stopping),
        ];
        EngineView {
            down_reason: reasons.into_iter().find(|(is_so, _)| *is_so && state == State::Dead).map(|(_, why)| why),
            unreachable: connect_error.is_some(),
            name: engine.contact.name.clone(),
            url: status.url.clone(),
            role: engine.role(),
            kind: status.kind.clone(),
            state,
            since_ms: status.since_ms,
            detail,
            draining: status.draining,
            agent: engine.agent.as_ref().map(|agent| agent.host.clone()),
            models: status.models.iter().map(|model| model.id.clone()).collect(),
            ranks: ranks.collect(),
        }
    }
}

impl From<&EngineView> for EngineLine {
    fn from(engine: &EngineView) -> Self {
        Self {
            state: engine.state.as_str().to_owned(),
            url: engine.url.clone(),
            detail: engine.detail.clone(),
            models: engine.models.clone(),
            requests: engine.requests(),
        }
    }
}
