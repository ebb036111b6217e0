//! Wires the components of routing together. Each component owns its state, and does not know the inputs of the others.
//!
//! ```text
//! reports, outcomes ──▶ Health ── a verdict for each endpoint ──▶ Placer ── the cheapest, or "all are full" ──▶ Queue
//! ```
//!
//! Estimates are used only to rank endpoints. They may change where and when a request is sent, but a request is never
//! refused on an estimate alone.

mod output_checks;
mod peers;
mod transfers;
mod watchers;

use std::collections::{BTreeMap, BTreeSet};

use seam_engines::State;
use seam_types::core::Mono;
use seam_types::model::NodeName;
use serde::{Deserialize, Serialize};

use super::cache::Protection;
use super::engines::{Engine, EngineId, Engines, Target};
use super::health::{Checks, Health};
use super::lifecycle::{AbandonedLeg, MoveBudget};
use super::paths::Paths;
use super::placement::{History, LeaseTerms, Placer, Weights};
use super::queue::{DemandMeter, ModelUse, Queue};
use super::report::UnsplitRuns;
use super::request::RequestProfile;
pub use peers::PeerUpdate;

const TAKING_TURNS_MS: u64 = 5_000;

/// The engines of one gateway, and all that it has learned about them.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct Fleet {
    pub engines: Engines,
    pub(super) health: Health,
    pub paths: Paths,
    /// The abandoned legs that are still open. The gateway limits their number.
    pub abandoned: BTreeMap<u64, AbandonedLeg>,
    pub(super) placement: History,
    pub queue: Queue,
    pub(super) weights: Weights,
    pub checks: Checks,
    pub(crate) protection: Protection,
    pub(crate) unsplit_runs: UnsplitRuns,
    pub(crate) other_gateways: BTreeSet<NodeName>,
    /// An engine that is down is polled at once if its last poll began before this time.
    pub polls_wanted_at: Mono,
    pub(super) move_budget: MoveBudget,
    pub demand: DemandMeter,
    /// The last time that a prompt was found to yield.
    pub(crate) yielded_at: Option<Mono>,
    /// The time of the last input, for public methods that take no time argument.
    pub now: Mono,
}

impl Fleet {
    pub fn new(seed: u64) -> Self {
        let mut fleet = Self::default();
        fleet.placement.seed = seed;
        fleet.checks.may_aggregate = true;
        fleet.checks.ticket = seed;
        fleet
    }

    /// The use of each model that has traffic. `allowance` is the share of strict requests that may miss their targets.
    pub fn model_uses(&self, allowance: f64) -> Vec<ModelUse> {
        self.demand.model_uses(&self.engines, &self.queue.expected, allowance)
    }

    pub fn placer(&self) -> Placer<'_> {
        let Self { now, engines, health, paths, placement: history, weights, .. } = self;
        Placer { now: *now, engines, health, paths, history, weights }
    }

    /// Whether this gateway has no request queued or in flight.
    #[must_use]
    pub fn is_idle(&self) -> bool {
        self.queue.is_empty() && self.move_budget.is_empty() && self.engines.iter().all(Engine::is_idle)
    }

    /// Whether a prompt has had to mind more urgent requests in the last seconds. Other gateways then need this
    /// gateway's load sooner.
    pub fn is_taking_turns(&self) -> bool {
        self.yielded_at.is_some_and(|at| self.now.ms_since(at) < TAKING_TURNS_MS)
    }

    /// Whether an engine that has requests from this gateway makes progress.
    pub fn is_advancing(&self) -> bool {
        let mut busy =
            self.engines.iter().filter(|engine| !engine.is_idle() && (engine.is_up() || engine.status.is_finishing));
        busy.any(|engine| engine.endpoints.iter().any(|rank| rank.makes_progress()))
    }

    /// Says what keeps engines from serving a request. The text is for its client, so it names no engine.
    pub(super) fn problems(&self, demand: &RequestProfile) -> String {
        let problem = |engine: &Engine| match engine.status.state {
            State::Up if engine.status.models.is_empty() => Some("no list of models"),
            State::Up if engine.status.draining => Some("draining"),
            State::Up if engine.ranks().any(|(id, _)| self.checks.is_wrong(id)) => Some("wrong output"),
            State::Up => None,
            _ if engine.orphan().is_some() => Some("agent lost"),
            state => Some(state.as_str()),
        };
        let engines = self.engines.iter().filter(|it| it.is_listed() && (it.serves(demand) || !it.has_any_model()));
        let mut problems: Vec<&str> = engines.filter_map(problem).collect();
        if !self.engines.unreported_hosts.is_empty() {
            problems.push("not reported yet");
        }
        problems.sort_unstable();
        problems.dedup();
        problems.join(", ")
    }

    /// Whether this gateway has relayed the stored response with this key.
    pub fn knows_response(&self, key: u64) -> bool {
        self.placement.affinity.knows_response(key)
    }

    /// The engine that stores the previous response that this request continues, if known.
    pub(super) fn storing_engine(&self, demand: &RequestProfile) -> Option<EngineId> {
        self.placement.affinity.storing_engine(demand)
    }

    /// Runs the periodic upkeep: drops expired state, and refreshes the speed and health estimates.
    pub fn expire(&mut self, now: Mono) {
        self.now = now;
        self.engines.expire_orphans(now);
        self.forget_dropped_engines();
        self.engines.expire_cancelled_slots(now);
        self.health.refresh(now, &mut self.engines);
        self.engines.group_siblings();
        self.placement.fit_to(&self.engines);
        self.refresh_paths();
        self.engines.expire(now);
        self.unsplit_runs.expire(now);
        self.protection.refresh(now, &mut self.engines, &mut self.placement.recent_prompts);
        self.engines.endpoints_mut().for_each(|endpoint| endpoint.queue.expire(now));
        self.queue.expected.refresh(now);
        self.queue.unblock_turns(None);
        self.move_budget.expire(now);
        self.engines.expire_evacuations(now);
        self.update_checks(|checker| checker.expire());
    }

    /// Calibrates a new request and sets its model lookup. Returns whether the model is known.
    pub fn prepare(&self, demand: &mut RequestProfile) -> bool {
        self.engines.prepare(self.now, demand)
    }

    /// The lease for an aggregated request; `None` if the request is sent without one.
    pub fn lease_terms(&self, demand: &RequestProfile, target: &Target) -> Option<LeaseTerms> {
        self.engines.lease_terms(self.now, demand, target)
    }

    pub(crate) fn can_serve(&self, is_local_allowed: bool) -> bool {
        self.health.can_serve(self.now, self.engines.iter(), is_local_allowed)
    }

    pub(crate) fn may_meet_session_limit(&self, demand: &RequestProfile) -> bool {
        self.engines.may_meet_session_limit(demand, !self.other_gateways.is_empty())
    }
}
