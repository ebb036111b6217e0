//! All engines that a gateway knows, with the load and the cached prefixes of each of their ranks.
//!
//! The modules below are of two kinds. Those that define a part of [`Fleet`]'s state, such as `engine`, `breaker` and
//! `queue`, know nothing of the fleet. The others, such as `membership`, `choice` and `outcomes`, add its methods.

mod affinity;
mod avoided;
mod breaker;
mod cache_misses;
mod calibration;
mod capacity;
mod catalog;
mod choice;
mod demand_meter;
mod endpoint;
mod engine;
mod exclusions;
mod losses;
mod median;
mod membership;
mod models;
mod move_budget;
mod moves;
mod orphans;
mod outcomes;
mod outliers;
mod pace;
mod pairs;
mod peers;
mod pick;
mod pods;
mod poison;
mod prompts;
mod queue;
mod readiness;
mod recent_prompts;
mod reservations;
mod retry_budget;
mod scaling;
mod search;
mod silence;
mod slowness;
mod target;
mod token_time;
mod view;

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;

use serde::{Deserialize, Serialize};

use super::Demand;
use crate::base::core::Mono;
use crate::base::model::NodeName;
use crate::cores::health::Thresholds;
use crate::engines::{Load, State};
use affinity::Affinity;
use breaker::Breakers;
use catalog::Catalog;
pub(super) use choice::{DecodeSearch, Scope};
use demand_meter::DemandMeter;
use endpoint::Endpoint;
use engine::Engine;
pub use engine::EngineRole;
pub(crate) use exclusions::Exclusions;
pub use membership::StatusUpdate;
pub(super) use move_budget::Claim;
use move_budget::MoveBudget;
pub(super) use moves::{Offer, Trouble};
pub use orphans::Proof;
pub(super) use outcomes::Charge;
pub use peers::{PeerUpdate, TimedPair};
use poison::Poison;
use queue::Queues;
pub(super) use queue::{Ticket, Waiter};
use recent_prompts::RecentPrompts;
pub(super) use reservations::Choice;
use retry_budget::RetryBudget;
use slowness::Slowness;
pub use target::{Contact, EndpointId, EngineId, Target};
pub use view::{EngineView, RankView};

/// All engines are expected to have reported this long after the first, in milliseconds.
const STARTUP_MS: u64 = 10_000;

/// The reason why no endpoint was chosen.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum NoEndpoint {
    /// No endpoint that is up can serve the request.
    None,
    /// All endpoints that could serve the request are temporarily full, backing off or ejected.
    Busy,
}

/// The engines of one gateway, and all that it has learned about them.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct Fleet {
    /// The engines, sorted by id. A vector, because every request scans it several times.
    engines: Vec<Engine>,
    last_id: u32,
    /// The engines that agents report, by the name that the agent uses.
    by_agent_name: BTreeMap<NodeName, EngineId>,
    /// The engines that the gateway polls directly, by their configured names.
    by_direct_name: BTreeMap<NodeName, EngineId>,
    decode_hosts: BTreeSet<NodeName>,
    /// The part of `decode_hosts` that has reported no engine yet.
    unreported_hosts: BTreeSet<NodeName>,
    first_status_at: Option<Mono>,
    breakers: Breakers,
    /// The engines at these addresses count as draining, because their pods are not ready or are terminating.
    unready_pods: BTreeSet<SocketAddr>,
    slowness: Slowness,
    affinity: Affinity,
    /// For each model, the ratio of the engines' token count to the gateway's estimate.
    token_ratios: BTreeMap<String, f64>,
    recent_prompts: RecentPrompts,
    pub(super) catalog: Catalog,
    pub(super) poison: Poison,
    pub(super) retry_budget: RetryBudget,
    /// Until this time, server errors are presumed to be the request's fault, and their retries use
    /// `suspect_retry_budget`.
    faulty_requests_until: Mono,
    pub(super) suspect_retry_budget: RetryBudget,
    pub(super) move_budget: MoveBudget,
    pub(super) queues: Queues,
    demand: DemandMeter,
    /// The sequence number of the last routing choice. It orders endpoints by their last use and, with `seed`, drives
    /// the `random` policy.
    choices: u64,
    seed: u64,
    /// The time of the last input, for public methods that take no time argument.
    pub(super) now: Mono,
    last_upkeep: Mono,
}

impl Fleet {
    pub(crate) fn new(seed: u64) -> Self {
        Self { seed, ..Self::default() }
    }

    pub(super) fn set_thresholds(&mut self, thresholds: Thresholds) {
        self.slowness.thresholds = thresholds;
    }

    pub(super) fn thresholds(&self) -> &Thresholds {
        &self.slowness.thresholds
    }

    fn position(&self, id: EngineId) -> Option<usize> {
        self.engines.binary_search_by_key(&id, |engine| engine.id).ok()
    }

    fn engine(&self, id: EngineId) -> Option<&Engine> {
        self.engines.get(self.position(id)?)
    }

    fn engine_mut(&mut self, id: EngineId) -> Option<&mut Engine> {
        self.position(id).and_then(|at| self.engines.get_mut(at))
    }

    /// The endpoint with this id; `None` if its engine has been removed, or has restarted with fewer ranks.
    fn endpoint_mut(&mut self, id: EndpointId) -> Option<&mut Endpoint> {
        self.engine_mut(id.engine)?.endpoints.get_mut(usize::from(id.rank))
    }

    /// The engine with this name, whether an agent or the configuration gave it.
    pub(crate) fn id_of(&self, name: &NodeName) -> Option<EngineId> {
        self.by_agent_name.get(name).or_else(|| self.by_direct_name.get(name)).copied()
    }

    /// The other available engines with the same base model and a role in common.
    fn peers_of<'a>(&'a self, engine: &'a Engine) -> impl Iterator<Item = &'a Engine> {
        self.engines.iter().filter(move |peer| {
            peer.id != engine.id
                && peer.is_available()
                && peer.base_model() == engine.base_model()
                && engine.status.roles.iter().any(|role| peer.has_role(*role))
        })
    }

    fn named(&self, name: &NodeName) -> Option<&Engine> {
        self.engine(self.id_of(name)?)
    }

    /// An engine that is up, preferably a watched one, for requests that any engine can answer.
    pub(crate) fn any_engine(&self) -> Option<&Contact> {
        let up = self.engines.iter().filter(|engine| engine.is_up());
        up.min_by_key(|engine| (engine.contact.credentials.is_untrusted, !engine.is_watched())).map(|it| &*it.contact)
    }

    /// The health of the engine with this name.
    pub(crate) fn state(&self, name: &NodeName) -> State {
        self.named(name).map_or(State::Unknown, |engine| engine.status.state)
    }

    /// The total load of the engine with this name, while the gateway or an agent polls it.
    pub(crate) fn load(&self, name: &NodeName) -> Option<&Load> {
        self.named(name).filter(|engine| engine.is_watched()).map(|engine| &engine.status.load)
    }

    /// The contact details of the engine with this name.
    pub(crate) fn contact(&self, name: &NodeName) -> Option<&Contact> {
        self.named(name).map(|engine| &*engine.contact)
    }

    /// Whether this gateway has no request queued or in flight.
    #[must_use]
    pub fn is_idle(&self) -> bool {
        self.queues.is_empty() && self.move_budget.is_empty() && self.engines.iter().all(Engine::is_idle)
    }

    /// Describes up to five engines that cannot serve, for an error message.
    pub(super) fn problems(&self) -> String {
        let problem = |engine: &Engine| match engine.status.state {
            State::Up if engine.status.models.is_empty() => Some(format!("{} lists no models", engine.contact.name)),
            State::Up if engine.status.draining => Some(format!("{} is draining", engine.contact.name)),
            State::Up => None,
            _ if engine.orphan().is_some() => Some(format!("{} has lost its agent", engine.contact.name)),
            state => Some(format!("{} is {}", engine.contact.name, state.as_str())),
        };
        let unreported = self.unreported_hosts.iter().map(|host| format!("{host} has not reported"));
        let listed = self.engines.iter().filter(|engine| engine.is_listed());
        listed.filter_map(problem).chain(unreported).take(5).collect::<Vec<_>>().join(", ")
    }

    /// Whether the gateway has only just started, and some engines have not reported their status yet.
    pub(super) fn is_starting(&self, now: Mono) -> bool {
        let is_early = self.first_status_at.is_none_or(|at| now.ms_since(at) < STARTUP_MS);
        let is_unknown = |engine: &Engine| engine.status.state == State::Unknown;
        is_early && (!self.unreported_hosts.is_empty() || self.engines.iter().any(is_unknown))
    }

    /// Whether an engine, up or not, has the request's model and route.
    pub(super) fn knows(&self, demand: &Demand) -> bool {
        self.engines.iter().any(|engine| engine.serves(demand))
    }

    pub(super) fn has_model(&self, model: &str) -> bool {
        self.engines.iter().any(|engine| engine.has_model(Some(model)))
    }
}
