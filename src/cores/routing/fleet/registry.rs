//! The list of engines, which health, placement and the queue all read.

use std::collections::BTreeMap;
use std::ops::{Deref, DerefMut};

use serde::{Deserialize, Serialize};

use super::{Endpoint, EndpointId, Engine, EngineId, Exclusions, Target};
use crate::base::core::Mono;
use crate::base::model::NodeName;
use crate::cores::routing::Demand;
use crate::engines::Priority;

/// The engines, sorted by id. A vector, because every request scans it several times.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(crate) struct Engines {
    pub(super) all: Vec<Engine>,
    /// The engines that agents report, by the name that the agent uses.
    pub(super) by_agent_name: BTreeMap<NodeName, EngineId>,
    /// The engines that the gateway polls directly, by their configured names.
    pub(super) by_direct_name: BTreeMap<NodeName, EngineId>,
}

impl Engines {
    /// The engine with this name, whether an agent or the configuration gave it.
    pub(crate) fn id_of(&self, name: &NodeName) -> Option<EngineId> {
        self.by_agent_name.get(name).or_else(|| self.by_direct_name.get(name)).copied()
    }

    pub(super) fn named(&self, name: &NodeName) -> Option<&Engine> {
        self.by_id(self.id_of(name)?)
    }

    pub(super) fn by_id(&self, id: EngineId) -> Option<&Engine> {
        self.all.get(self.position(id)?)
    }

    pub(super) fn by_id_mut(&mut self, id: EngineId) -> Option<&mut Engine> {
        self.position(id).and_then(|at| self.all.get_mut(at))
    }

    fn position(&self, id: EngineId) -> Option<usize> {
        self.all.binary_search_by_key(&id, |engine| engine.id).ok()
    }

    /// The endpoint with this id; `None` if its engine has been removed, or has restarted with fewer ranks.
    pub(super) fn endpoint(&self, id: EndpointId) -> Option<&Endpoint> {
        self.by_id(id.engine)?.endpoints.get(usize::from(id.rank))
    }

    pub(super) fn endpoint_mut(&mut self, id: EndpointId) -> Option<&mut Endpoint> {
        self.by_id_mut(id.engine)?.endpoints.get_mut(usize::from(id.rank))
    }

    pub(super) fn endpoints_mut(&mut self) -> impl Iterator<Item = &mut Endpoint> {
        self.all.iter_mut().flat_map(|engine| &mut engine.endpoints)
    }

    /// The other serving engines with the same base model and a role in common.
    pub(super) fn peers_of<'a>(&'a self, engine: &'a Engine) -> impl Iterator<Item = &'a Engine> {
        self.iter().filter(move |peer| peer.id != engine.id && peer.is_serving() && peer.is_peer_of(engine))
    }

    /// The number of the [peers](Self::peers_of) of a target's engine.
    pub(crate) fn peer_count(&self, target: &Target) -> usize {
        self.by_id(target.endpoint.engine).map_or(0, |engine| self.peers_of(engine).count())
    }

    /// Gives the engines that have come up after this time another chance.
    pub(crate) fn readmit_restarted(&self, since: Mono, from: &mut Exclusions) {
        from.failed.retain(|(id, _)| !self.by_id(*id).is_some_and(|it| it.is_serving() && it.up_since > since));
    }

    /// Whether an operator has paused a target's engine, or put it to sleep.
    pub(crate) fn is_resting(&self, target: &Target) -> bool {
        self.by_id(target.endpoint.engine).is_some_and(Engine::is_resting)
    }

    /// Excludes all engines but one, whatever was excluded before.
    pub(crate) fn exclude_all_but(&self, kept: EngineId, from: &mut Exclusions) {
        from.failed = self.iter().filter(|engine| engine.id != kept).map(|engine| (engine.id, None)).collect();
    }

    /// The client's `priority`, negated if the request's engines serve the highest first.
    pub(crate) fn ascending_priority(&self, demand: &Demand) -> i64 {
        let is_high_first = |engine: &Engine| engine.status.priority == Priority::HighFirst && engine.serves(demand);
        if demand.priority != 0 && self.iter().any(is_high_first) {
            demand.priority.saturating_neg()
        } else {
            demand.priority
        }
    }
}

impl Deref for Engines {
    type Target = Vec<Engine>;

    fn deref(&self) -> &Vec<Engine> {
        &self.all
    }
}

impl DerefMut for Engines {
    fn deref_mut(&mut self) -> &mut Vec<Engine> {
        &mut self.all
    }
}
