//! All engines that a gateway knows, and the three parts that decide about them.
//!
//! ```text
//! reports, outcomes ──▶ Health ── a verdict for each endpoint ──▶ Placer ── the cheapest, or "all are full" ──▶ Queue
//! ```
//!
//! Estimates rank, and only proof refuses: what the gateway believes about an engine may change where a request goes and
//! when, but never fails it. The other modules keep the list of engines and their load current.

mod abandoned;
mod abandoned_leg;
mod adapters;
mod agent_pause;
mod agents;
mod cache;
mod cache_misses;
mod calibration;
mod catalog;
mod checks;
mod demand_meter;
mod dispatcher;
mod endpoint;
mod engine;
mod engine_queue;
mod exclusions;
mod fetch_counts;
mod health;
mod legs;
mod lockstep;
mod median;
mod membership;
mod models;
mod move_budget;
mod moves;
mod offers;
mod offload;
mod orders;
mod orphans;
mod outcomes;
mod outside_traffic;
mod pace;
mod pairs;
mod paths;
mod peers;
mod placement;
mod pods;
mod prompts;
mod protection;
mod queue;
mod readiness;
mod registry;
mod reservations;
mod restrictions;
mod reuse;
mod scaling;
mod siblings;
mod split_watch;
mod target;
mod unsplit_run;
mod view;
mod young_tokens;

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;

use serde::{Deserialize, Serialize};

use super::{Demand, Weights};
use crate::base::core::Mono;
use crate::base::model::NodeName;
use crate::engines::{Load, State};
pub(super) use abandoned_leg::AbandonedLeg;
pub use abandoned_leg::LegEnd;
pub use agents::LeaseTerms;
use catalog::Catalog;
use checks::{Checks, Culprit, Verdicts};
use demand_meter::DemandMeter;
pub(super) use dispatcher::Dispatcher;
use endpoint::Endpoint;
use engine::Engine;
pub use engine::EngineRole;
pub(crate) use exclusions::{Admission, Exclusions};
pub(super) use health::{ABORT_SETTLES_MS, BreakerKey, BrokenStreams, MAX_CRASHES, MAX_OPEN_MS, Verdict};
use health::{Health, Problem};
pub use membership::StatusUpdate;
pub(super) use move_budget::Claim;
use move_budget::MoveBudget;
pub(super) use moves::{Offer, SuspectedFailure, Trouble};
pub(crate) use offers::OfferedEndpoint;
pub use orphans::Proof;
pub(super) use outcomes::BACKOFF_MS;
use paths::Paths;
pub(crate) use paths::{Avoidance, MatrixCell};
pub(super) use paths::{Owner, Path, PathCondition, StallCost};
pub use paths::{PairView, PathFinding, TestEvent, TestReason, TransferTest};
pub use peers::PeerUpdate;
pub(super) use placement::{Choice, DecodeSearch, Pick, Scope};
use placement::{History, Placer};
pub(super) use protection::PinnedPrompt;
use queue::Queue;
pub use queue::WaitReason;
pub(super) use queue::{LaneId, Ticket};
use registry::Engines;
pub use restrictions::Restrictions;
use reuse::Protection;
pub use target::{Contact, EndpointId, EngineId, Target};
pub(crate) use view::CacheView;
pub use view::{DownReason, EngineView, RankView};

/// All engines are expected to have reported this long after the first, in milliseconds.
const STARTUP_MS: u64 = 10_000;

/// The engines of one gateway, and all that it has learned about them.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct Fleet {
    pub(crate) engines: Engines,
    pub(super) health: Health,
    pub(crate) paths: Paths,
    /// The gateway limits their number.
    abandoned: BTreeMap<u64, AbandonedLeg>,
    pub(super) placement: History,
    pub(crate) queue: Queue,
    pub(super) weights: Weights,
    pub(crate) checks: Checks,
    protection: Protection,
    /// By [`Engine::sibling_group`].
    siblings: BTreeMap<EngineId, lockstep::Siblings>,
    /// By base model.
    unsplit_runs: BTreeMap<String, unsplit_run::UnsplitRun>,
    last_id: u32,
    other_gateways: BTreeSet<NodeName>,
    decode_hosts: BTreeSet<NodeName>,
    /// The part of `decode_hosts` that has reported no engine yet.
    unreported_hosts: BTreeSet<NodeName>,
    pub(super) restrictions: Restrictions,
    first_status_at: Option<Mono>,
    /// Engines that are down are polled at once, unless a poll has begun since this time.
    pub polls_wanted_at: Mono,
    /// The engines at these addresses count as draining, because their pods are not ready or are terminating.
    unready_pods: BTreeSet<SocketAddr>,
    /// For each model, the ratio of the engines' token count to the gateway's estimate.
    token_ratios: BTreeMap<String, f64>,
    pub(super) catalog: Catalog,
    pub(super) move_budget: MoveBudget,
    demand: DemandMeter,
    /// The time of the last input, for public methods that take no time argument.
    pub(super) now: Mono,
}

impl Fleet {
    pub(crate) fn new(seed: u64) -> Self {
        let mut fleet = Self { placement: History { seed, ..History::default() }, ..Self::default() };
        fleet.checks.may_aggregate = true;
        fleet.checks.ticket = seed;
        fleet
    }

    pub(super) fn placer(&self) -> Placer<'_> {
        let Self { now, engines, health, paths, placement: history, weights, .. } = self;
        Placer { now: *now, engines, health, paths, history, weights }
    }

    /// An engine that is up or resting, preferably a watched one, for requests that any engine can answer.
    pub(crate) fn any_engine(&self) -> Option<&Contact> {
        let up = self.engines.iter().filter(|engine| engine.is_up() || engine.is_resting());
        up.min_by_key(|engine| (engine.contact.credentials.is_untrusted, !engine.is_up(), !engine.is_watched()))
            .map(|it| &*it.contact)
    }

    /// The health of the engine with this name.
    pub(crate) fn state(&self, name: &NodeName) -> State {
        self.engines.named(name).map_or(State::Unknown, |engine| engine.status.state)
    }

    /// The total load of the engine with this name, while the gateway or an agent polls it.
    pub(crate) fn load(&self, name: &NodeName) -> Option<&Load> {
        self.engines.named(name).filter(|engine| engine.is_watched()).map(|engine| &engine.status.load)
    }

    /// The contact details of the engine with this name.
    pub(crate) fn contact(&self, name: &NodeName) -> Option<&Contact> {
        self.engines.named(name).map(|engine| &*engine.contact)
    }

    /// Whether this gateway has no request queued or in flight.
    #[must_use]
    pub fn is_idle(&self) -> bool {
        self.queue.is_empty() && self.move_budget.is_empty() && self.engines.iter().all(Engine::is_idle)
    }

    /// Describes up to five engines that cannot serve, for an error message.
    pub(super) fn problems(&self) -> String {
        let problem = |engine: &Engine| match engine.status.state {
            State::Up if engine.status.models.is_empty() => Some(format!("{} lists no models", engine.contact.name)),
            State::Up if engine.status.draining => Some(format!("{} is draining", engine.contact.name)),
            State::Up if engine.ranks().any(|(id, _)| self.checks.is_wrong(id)) => {
                Some(format!("{} gives wrong output", engine.contact.name))
            }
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

    /// The engine that has the response which the request continues, if that is known.
    pub(super) fn storing_engine(&self, demand: &Demand) -> Option<EngineId> {
        self.placement.affinity.storing_engine(demand)
    }

    pub(super) fn has_model(&self, model: &str) -> bool {
        self.engines.iter().any(|engine| engine.has_model(Some(model)))
    }
}
