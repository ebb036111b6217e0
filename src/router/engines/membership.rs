//! Adds and removes engines, and tracks each one's watcher: the agent or gateway that polls it.
//!
//! An engine has one watcher at a time. An agent is preferred, because it also has paths and leases. The gateway
//! watches a configured engine whenever no agent does. Across a change of watcher the engine keeps its id, and with it
//! its requests in flight and its prefix index.

use std::collections::BTreeSet;
use std::sync::Arc;

use seam_engines::{Credentials, EngineStatus, Features, State};
use seam_types::core::Mono;
use seam_types::model::{NodeName, Role};
use serde::{Deserialize, Serialize};

use super::address::Address;
use super::checkpoint::Checkpoint;
use super::configured::Configured;
use super::endpoint::Endpoint;
use super::engine::{AgentWatch, Engine};
use super::model_index::ModelIndex;
use super::registry::Engines;
use super::status::contact;
use super::target::EngineId;

/// The longest time that an engine keeps the slot of a cancelled request, in milliseconds.
const CANCELLED_SLOT_MS: u64 = 30_000;
/// The time within which a prefill engine notices a closed connection and a poll reflects that, in milliseconds.
const CANCEL_NOTICED_MS: u64 = 5_000;

/// A watcher's report on one engine.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct StatusUpdate {
    /// The watcher's name for the engine.
    pub name: NodeName,
    /// The reporting agent's host; `None` if the gateway polled the engine itself.
    pub agent: Option<NodeName>,
    /// The engine's address, used to detect that an agent and the gateway report the same engine.
    pub address: Address,
    /// The engine's status.
    pub status: EngineStatus,
    /// The time at which the poll began. It is set only if the watcher can be asked to poll again.
    #[serde(default)]
    pub poll_began: Option<Mono>,
    /// The milliseconds since an agent's poll began. Between polls, an agent repeats its last report.
    #[serde(default)]
    pub age_ms: u64,
    /// The engine's credentials. They are passed through to the gateway, and left out of recordings.
    #[serde(skip)]
    pub credentials: Credentials,
}

impl Engines {
    /// Finds or adds the engine that a report is about. Returns `None` if the report is to be ignored.
    pub fn admit(&mut self, now: Mono, update: &mut StatusUpdate) -> Option<EngineId> {
        self.first_status_at.get_or_insert(now);
        self.qualify_name(update);
        update.status.draining |= self.is_unready_pod(&update.address);
        let id = match update.agent.clone() {
            Some(host) => self.admit_agent(now, host, update)?,
            None => self.admit_direct(now, update)?,
        };
        let engine = self.position(id).and_then(|at| self.all.get_mut(at))?;
        engine.address = std::mem::take(&mut update.address);
        engine.poll_began = update.poll_began;
        if update.status.state != State::Unknown {
            engine.reports_draining = update.status.draining;
        }
        update.status.draining |= self.restrictions.drains(engine);
        Some(id)
    }

    pub(super) fn drop_engines(&mut self, now: Mono, is_dropped: impl Fn(&Engine) -> bool) {
        let dropped: Vec<Engine> = self.extract_if(.., |it| is_dropped(it)).collect();
        for Engine { id, status, .. } in dropped {
            for model in status.models.into_iter().filter(|model| model.parent.is_none()) {
                self.catalog.depart(now, model.id);
            }
            self.by_agent_name.retain(|_, known| *known != id);
            self.by_direct_name.retain(|_, known| *known != id);
            self.dropped.push(id);
            self.find_unreported_hosts();
        }
    }

    /// Prefixes an engine's name with its host if another agent already uses that name, as happens when agents are
    /// configured from one template.
    fn qualify_name(&self, update: &mut StatusUpdate) {
        let Some(host) = update.agent.as_ref().filter(|host| **host != update.name) else { return };
        let agent_of = |name| self.by_id(*self.by_agent_name.get(name)?)?.agent.as_ref();
        let qualified = NodeName::sanitized(&format!("{host}-{}", update.name));
        let is_taken = agent_of(&update.name).is_some_and(|agent| agent.host != *host && agent.orphan.is_none());
        if is_taken || agent_of(&qualified).is_some_and(|agent| agent.host == *host) {
            update.name = qualified;
        }
    }

    /// Keeps the status of a removed engine current while it finishes its requests, so that they fail if the engine
    /// hangs.
    pub(crate) fn update_removed(&mut self, now: Mono, name: &NodeName, mut status: EngineStatus) {
        if let Some(engine) = self.all.iter_mut().rfind(|it| it.is_removed() && it.contact.name == *name) {
            status.draining |= engine.address.sockets().any(|socket| self.unready_pods.contains(&socket));
            engine.set_status(now, status);
        }
    }

    /// Whether the engine with this name was removed, and still has requests.
    pub fn is_finishing(&self, name: &NodeName) -> bool {
        self.iter().any(|engine| engine.is_removed() && engine.contact.name == *name && !engine.is_idle())
    }

    /// Finds or adds the engine that an agent reports. Returns `None` if the report is to be ignored.
    fn admit_agent(&mut self, now: Mono, host: NodeName, update: &StatusUpdate) -> Option<EngineId> {
        let known = self.by_agent_name.get(&update.name).and_then(|id| self.by_id(*id));
        // Ignore a report without a state if the engine is an orphan (its agent was gone). The restarted agent has not
        // polled yet, so it cannot confirm that the engine is still the same process.
        if update.status.state == State::Unknown && known.is_some_and(|engine| engine.orphan().is_some()) {
            return None;
        }
        let may_match = known.is_none_or(|engine| engine.direct_name.is_none() && engine.address != update.address);
        let known = known.map(|engine| engine.id);
        let is_match = |engine: &&Engine| {
            engine.live_agent().is_none() && Some(engine.id) != known && engine.address.is_same_engine(&update.address)
        };
        // Look for the same engine under another name: polled by the gateway, or reported by an agent that is gone.
        let direct = may_match.then(|| self.iter().find(is_match)).flatten().map(|engine| engine.id);
        if let Some(engine) = direct.or(known).and_then(|id| self.by_id(id))
            && engine.configured.needs_own_polls(&update.status, engine.live_agent().is_some())
        {
            self.dismiss_agent(engine.id);
            self.unreported_hosts.remove(&host);
            return None;
        }
        let id = match (direct, known) {
            // The gateway goes on watching until the agent has polled the engine.
            (Some(_), _) if update.status.state == State::Unknown => return None,
            (Some(direct), duplicate) => {
                self.drop_engines(now, |engine| Some(engine.id) == duplicate);
                self.by_agent_name.retain(|_, id| *id != direct);
                direct
            }
            (None, Some(known)) => known,
            (None, None) => self.add_engine(&update.name),
        };
        self.unreported_hosts.remove(&host);
        self.by_agent_name.insert(update.name.clone(), id);
        let name = update.name.clone();
        let engine = self.by_id_mut(id)?;
        engine.last_host = Some(host.clone());
        // Keep the backoff, because an agent that is starved of CPU time still sends reports.
        let pause = engine.agent.as_ref().map(|agent| agent.pause).unwrap_or_default();
        engine.agent = Some(AgentWatch { host, name, confirmed_at: now, orphan: None, pause });
        Some(id)
    }

    /// Finds or adds an engine that the gateway polls itself. Returns `None` while an agent watches it.
    fn admit_direct(&mut self, now: Mono, update: &mut StatusUpdate) -> Option<EngineId> {
        let known = self.by_direct_name.get(&update.name).and_then(|id| self.by_id(*id));
        let may_match = known.is_none_or(|engine| engine.agent.is_none() && engine.address != update.address);
        let known = known.map(|engine| engine.id);
        let is_match =
            |engine: &&Engine| engine.direct_name.is_none() && engine.address.is_same_engine(&update.address);
        let reported = may_match.then(|| self.iter().find(is_match)).flatten().map(|engine| engine.id);
        let id = match (reported, known) {
            (Some(reported), duplicate) => {
                self.drop_engines(now, |engine| Some(engine.id) == duplicate);
                reported
            }
            (None, Some(known)) => known,
            (None, None) => self.add_engine(&update.name),
        };
        self.by_direct_name.insert(update.name.clone(), id);
        let engine = self.position(id).and_then(|at| self.all.get_mut(at))?;
        engine.direct_name = Some(update.name.clone());
        engine.may_return = false;
        engine.configured = Configured::take_from(&mut update.status);
        if engine.live_agent().is_some() {
            engine.status.draining |= self.restrictions.drains(engine);
            return None;
        }
        self.dismiss_agent(id);
        Some(id)
    }

    /// Discards the status and the name that an engine's agent has reported. Only the address is known to be the same,
    /// so the gateway's own polls may find another process.
    fn dismiss_agent(&mut self, id: EngineId) {
        let Some(engine) = self.position(id).and_then(|at| self.all.get_mut(at)) else { return };
        if let Some(gone) = engine.agent.take() {
            engine.status = EngineStatus::default();
            engine.model_index.clear();
            engine.endpoints.iter_mut().for_each(Endpoint::reset);
            self.by_agent_name.remove(&gone.name);
        }
    }

    fn add_engine(&mut self, name: &NodeName) -> EngineId {
        self.last_id += 1;
        let id = EngineId(self.last_id);
        let status = EngineStatus::default();
        self.push(Engine {
            id,
            agent: None,
            last_host: None,
            direct_name: None,
            configured: Configured::default(),
            may_return: false,
            address: Address::default(),
            contact: Arc::new(contact(name.clone(), None, &status, Credentials::default())),
            status,
            model_index: ModelIndex::default(),
            base_checkpoint: Checkpoint::default(),
            weights_changed_at: None,
            cache_epoch: 0,
            serving_at: None,
            max_model_len: u64::MAX,
            endpoints: vec![Endpoint::default()],
            sibling_group: None,
            is_blamed: false,
            transfer_us: 0,
            handshake_us: 0,
            no_kv_until: None,
            unsplittable: Features::default(),
            learned_until: None,
            down_since: None,
            up_since: Mono(0),
            poll_began: None,
            evacuated_at: None,
            reports_draining: false,
            choices_at_status: 0,
            disconnected_at: None,
            polled_at: Mono(0),
            metrics_at: Mono(0),
        });
        id
    }

    /// Removes an engine that the gateway polls directly. Unless an agent also reports it, the engine gets no new
    /// requests, and is dropped when those in flight have finished.
    pub(crate) fn remove_direct(&mut self, now: Mono, name: &NodeName) {
        let id = self.by_direct_name.remove(name);
        if let Some(engine) = self.all.iter_mut().find(|engine| Some(engine.id) == id) {
            engine.direct_name = None;
            engine.configured = Configured::default();
            let unready = engine.address.sockets().find(|socket| self.unready_pods.contains(socket));
            engine.may_return = unready.is_some();
            if let Some((socket, model)) = unready.zip(engine.base_model()) {
                self.unready_engines.insert(socket, (name.clone(), model.to_owned()));
            }
        }
        self.drop_engines(now, Engine::is_finished);
    }

    pub(crate) fn decode_hosts(&self) -> &BTreeSet<NodeName> {
        &self.decode_hosts
    }

    pub(crate) fn set_decode_hosts(&mut self, hosts: BTreeSet<NodeName>) {
        self.decode_hosts = hosts;
        self.find_unreported_hosts();
    }

    pub(super) fn find_unreported_hosts(&mut self) {
        let reported: BTreeSet<_> = self.iter().filter_map(|engine| Some(&engine.agent.as_ref()?.host)).collect();
        self.unreported_hosts = self.decode_hosts.iter().filter(|host| !reported.contains(host)).cloned().collect();
    }

    pub(crate) fn set_blamed(&mut self, hosts: &[NodeName]) {
        for engine in self.all.iter_mut() {
            engine.is_blamed = engine.agent.as_ref().is_some_and(|agent| hosts.contains(&agent.host));
        }
    }

    /// The hosts whose agents currently report engines.
    pub fn agent_hosts(&self) -> impl Iterator<Item = &NodeName> {
        self.iter().filter_map(Engine::live_agent)
    }

    /// The hosts whose agents last reported an engine that is up.
    pub fn hosts_up(&self) -> BTreeSet<NodeName> {
        self.iter().filter(|engine| engine.is_up()).filter_map(|it| Some(it.agent.as_ref()?.host.clone())).collect()
    }

    /// The host whose agent has taken over the engine that was configured with this name.
    pub fn agent_of_direct(&self, name: &NodeName) -> Option<&NodeName> {
        self.by_id(*self.by_direct_name.get(name)?)?.live_agent()
    }

    /// The host whose agent has last reported the engine with this name.
    pub fn last_host_of(&self, name: &NodeName) -> Option<NodeName> {
        self.named(name)?.last_host.clone()
    }

    /// Drops expired state, and refreshes what is estimated over all engines.
    pub fn expire(&mut self, now: Mono) {
        self.refresh_paces(now);
        self.expire_token_ratios();
        self.catalog.expire(now);
        for engine in self.all.iter_mut().filter(|engine| engine.is_serving()) {
            engine.serving_at = Some(now);
        }
        for engine in self.all.iter_mut().filter(|engine| engine.learned_until.is_some()) {
            engine.refresh_limits(now);
        }
    }

    /// Frees the slots of cancelled requests once the engine must have timed them out.
    pub(crate) fn expire_cancelled_slots(&mut self, now: Mono) {
        for endpoint in self.endpoints_mut() {
            endpoint.cancelled.retain(|(at, _)| now.ms_since(*at) < CANCELLED_SLOT_MS);
        }
    }

    /// If this prefill engine is idle, frees the decode slots that cancelled requests hold while they wait for its KV
    /// caches. An idle engine has no requests and no KV cache to send, so it can no longer write to those slots.
    pub(crate) fn free_cancelled_slots(&mut self, now: Mono, id: EngineId) {
        let Some(engine) = self.by_id(id) else { return };
        let holds_slots = engine.status.pairing.connector.protocol().holds_cancelled_slots;
        if holds_slots && engine.is_up() && engine.has_role(Role::Prefill) && engine.idle_since().is_some() {
            for endpoint in self.endpoints_mut() {
                endpoint.cancelled.retain(|(at, prefill)| *prefill != id || now.ms_since(*at) < CANCEL_NOTICED_MS);
            }
        }
    }
}
