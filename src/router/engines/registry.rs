//! The list of engines, which health, placement and the queue all read.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::ops::{Deref, DerefMut};

use seam_engines::{Load, Priority, State};
use seam_types::core::Mono;
use seam_types::model::NodeName;
use serde::{Deserialize, Serialize};

use super::catalog::Catalog;
use super::endpoint::Endpoint;
use super::engine::Engine;
use super::lockstep::Siblings;
use super::notes::ReceivedNotes;
use super::restrictions::Restrictions;
use super::target::{Contact, EndpointId, EngineId, Target};
use crate::request::RequestProfile;

/// At startup, all engines are expected to report their status within this many milliseconds of the first report.
const STARTUP_MS: u64 = 10_000;

/// The engines, sorted by id. A vector, because every request scans it several times.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct Engines {
    pub all: Vec<Engine>,
    /// The engines that agents report, by the name that the agent uses.
    pub(super) by_agent_name: BTreeMap<NodeName, EngineId>,
    /// The engines that the gateway polls directly, by their configured names.
    pub(crate) by_direct_name: BTreeMap<NodeName, EngineId>,
    /// The evidence of lockstep in each [`Engine::sibling_group`].
    pub(super) siblings: BTreeMap<EngineId, Siblings>,
    pub(super) last_id: u32,
    pub(super) decode_hosts: BTreeSet<NodeName>,
    /// The part of `decode_hosts` that has reported no engine yet.
    pub unreported_hosts: BTreeSet<NodeName>,
    pub restrictions: Restrictions,
    #[serde(default)]
    pub(super) received_notes: ReceivedNotes,
    pub(crate) first_status_at: Option<Mono>,
    /// The engines at these addresses count as draining, because their pods are not ready or are terminating.
    pub(super) unready_pods: BTreeSet<SocketAddr>,
    /// The name and the base model of the engine that has last served at each address in `unready_pods`.
    #[serde(default)]
    pub(crate) unready_engines: BTreeMap<SocketAddr, (NodeName, String)>,
    /// For each model, the ratio of the engines' token count to the gateway's estimate.
    pub(super) token_ratios: BTreeMap<String, f64>,
    pub(crate) catalog: Catalog,
    /// The dropped engines that the fleet has yet to remove from the other components.
    pub dropped: Vec<EngineId>,
}

impl Engines {
    /// The engine with this name, whether an agent or the configuration gave it.
    pub(crate) fn id_of(&self, name: &NodeName) -> Option<EngineId> {
        self.by_agent_name.get(name).or_else(|| self.by_direct_name.get(name)).copied()
    }

    pub fn named(&self, name: &NodeName) -> Option<&Engine> {
        self.by_id(self.id_of(name)?)
    }

    pub fn by_id(&self, id: EngineId) -> Option<&Engine> {
        self.all.get(self.position(id)?)
    }

    pub(crate) fn by_id_mut(&mut self, id: EngineId) -> Option<&mut Engine> {
        self.position(id).and_then(|at| self.all.get_mut(at))
    }

    pub(super) fn position(&self, id: EngineId) -> Option<usize> {
        self.all.binary_search_by_key(&id, |engine| engine.id).ok()
    }

    /// The endpoint with this id; `None` if its engine has been removed, or has restarted with fewer ranks.
    pub fn endpoint(&self, id: EndpointId) -> Option<&Endpoint> {
        self.by_id(id.engine)?.endpoints.get(usize::from(id.rank))
    }

    pub(crate) fn endpoint_mut(&mut self, id: EndpointId) -> Option<&mut Endpoint> {
        self.by_id_mut(id.engine)?.endpoints.get_mut(usize::from(id.rank))
    }

    pub(crate) fn endpoints_mut(&mut self) -> impl Iterator<Item = &mut Endpoint> {
        self.all.iter_mut().flat_map(|engine| &mut engine.endpoints)
    }

    /// The other serving engines with the same base model and a role in common.
    pub(crate) fn peers_of<'a>(&'a self, engine: &'a Engine) -> impl Iterator<Item = &'a Engine> {
        self.iter().filter(move |peer| peer.id != engine.id && peer.is_serving() && peer.is_peer_of(engine))
    }

    /// The number of the [peers](Self::peers_of) of a target's engine.
    pub(crate) fn peer_count(&self, target: &Target) -> usize {
        self.by_id(target.endpoint.engine).map_or(0, |engine| self.peers_of(engine).count())
    }

    /// Whether an operator has paused a target's engine, or put it to sleep.
    pub(crate) fn is_resting(&self, target: &Target) -> bool {
        self.by_id(target.endpoint.engine).is_some_and(Engine::is_resting)
    }

    /// The client's `priority`, negated if the request's engines serve the highest first.
    pub(crate) fn ascending_priority(&self, demand: &RequestProfile) -> i64 {
        let is_high_first = |engine: &Engine| engine.status.priority == Priority::HighFirst && engine.serves(demand);
        if demand.priority != 0 && self.iter().any(is_high_first) {
            demand.priority.saturating_neg()
        } else {
            demand.priority
        }
    }

    /// An engine that is up, paused or asleep, preferably a watched one, for requests that any engine can answer.
    pub fn any_engine(&self) -> Option<&Contact> {
        let up = self.iter().filter(|engine| engine.is_up() || engine.is_resting());
        up.min_by_key(|engine| (engine.contact.credentials.is_untrusted, !engine.is_up(), !engine.is_watched()))
            .map(|it| &*it.contact)
    }

    /// The health of the engine with this name.
    pub fn state(&self, name: &NodeName) -> State {
        self.named(name).map_or(State::Unknown, |engine| engine.status.state)
    }

    /// The total load of the engine with this name, while the gateway or an agent polls it.
    pub fn load(&self, name: &NodeName) -> Option<&Load> {
        self.named(name).filter(|engine| engine.is_watched()).map(|engine| &engine.status.load)
    }

    /// The contact details of the engine with this name.
    pub fn contact(&self, name: &NodeName) -> Option<&Contact> {
        self.named(name).map(|engine| &*engine.contact)
    }

    /// Whether the gateway has only just started, and some engines have not reported their status yet.
    pub(crate) fn is_starting(&self, now: Mono) -> bool {
        let is_early = self.first_status_at.is_none_or(|at| now.ms_since(at) < STARTUP_MS);
        let is_unknown = |engine: &Engine| engine.status.state == State::Unknown;
        is_early && (!self.unreported_hosts.is_empty() || self.iter().any(is_unknown))
    }

    /// Whether an engine, up or not, has the request's model and route.
    pub fn knows(&self, demand: &RequestProfile) -> bool {
        self.iter().any(|engine| engine.serves(demand))
    }

    pub(crate) fn has_model(&self, model: &str) -> bool {
        self.iter().any(|engine| engine.has_model(Some(model)))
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
