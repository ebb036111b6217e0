//! Adds and removes engines, and tracks each one's watcher: the agent or gateway that polls it.
//!
//! An engine has one watcher at a time. An agent is preferred, because it also has paths and leases. The gateway
//! watches a configured engine whenever no agent does. Across a change of watcher the engine keeps its id, and with it
//! its requests in flight and its prefix index.

use std::collections::BTreeSet;
use std::sync::Arc;

use serde::{Deserialize, Serialize};

use super::engine::AgentWatch;
use super::{Contact, Endpoint, Engine, EngineId, Fleet};
use crate::base::core::Mono;
use crate::base::model::{NodeName, Role};
use crate::cores::routing::Address;
use crate::engines::{Credentials, EngineKind, EngineStatus, Features, MAX_RANKS, RankStatus, State};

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
    /// The start of the poll, if the watcher polls again on request.
    #[serde(default)]
    pub poll_began: Option<Mono>,
    /// The milliseconds since an agent's poll began. Between polls, an agent repeats its last report.
    #[serde(default)]
    pub age_ms: u64,
    /// Passed through to the gateway, and left out of recordings.
    #[serde(skip)]
    pub credentials: Credentials,
}

impl Fleet {
    pub(crate) fn update(&mut self, now: Mono, mut update: StatusUpdate) {
        self.first_status_at.get_or_insert(now);
        self.qualify_name(&mut update);
        update.status.draining |= self.is_unready_pod(&update.address);
        let id = match update.agent.clone() {
            Some(host) => self.admit_agent(now, host, &update),
            None => self.admit_direct(&update),
        };
        let Some(engine) = id.and_then(|id| self.engines.by_id_mut(id)) else { return };
        let (id, StatusUpdate { address, mut status, poll_began, age_ms, credentials, .. }) = (engine.id, update);
        (engine.address, engine.poll_began) = (address, poll_began);
        if status.state != State::Unknown {
            engine.reports_draining = status.draining;
        }
        status.draining |= self.restrictions.drains(engine);
        self.accept_status(now, id, status, age_ms, credentials);
    }

    /// Takes the status of an engine from the watcher that is in charge of it.
    pub(super) fn accept_status(
        &mut self,
        now: Mono,
        id: EngineId,
        status: EngineStatus,
        age_ms: u64,
        credentials: Credentials,
    ) {
        let started_at = self.first_status_at.unwrap_or(now);
        let Some(engine) = self.engines.by_id_mut(id) else { return };
        engine.choices_at_status = self.placement.choices;
        engine.polled_at = engine.poll_began.unwrap_or(now);
        engine.metrics_at = engine.polled_at.minus_ms(age_ms);
        let mut is_renewed = false;
        // Ignore the state `Unknown` from a watcher that has just started, and keep the last known status.
        if status.state != State::Unknown || engine.status.state == State::Unknown {
            let has_recovered = engine.status.state != State::Up && status.state == State::Up;
            // An engine that was down has restarted or lost its state, unless the same process was only not ready.
            let old = &engine.status;
            let is_same_process = old.incarnation.start != 0 && old.incarnation.is_continued_by(status.incarnation);
            let was_only_unready = old.is_late || old.state == State::Dead && !old.is_paused && is_same_process;
            let has_lost_state = has_recovered && old.state.is_down() && !was_only_unready;
            let is_replaced = !status.is_balancer && engine.status.incarnation.is_replaced_by(status.incarnation);
            let has_other_model =
                status.models.first().map(|it| &it.id) != engine.status.models.first().map(|it| &it.id);
            let is_back = has_recovered && !engine.status.is_late;
            let has_woken = |(old, new): (&Endpoint, &RankStatus)| old.state == State::Asleep && new.state == State::Up;
            let has_woken = engine.endpoints.iter().zip(&status.ranks).any(has_woken);
            if has_woken {
                self.paths.forget_connections(id);
            }
            let is_back = is_back || has_woken;
            if status.state == State::Up && (is_back || is_replaced || has_other_model) {
                is_renewed = true;
                engine.up_since = now;
            }
            if has_lost_state || is_replaced {
                engine.endpoints.iter_mut().for_each(Endpoint::reset);
                engine.learned_until = None;
                self.paths.record_restart(engine.id);
            }
            if has_recovered {
                self.health.close_breakers(engine.id);
            }
            if status.is_crashed() && !engine.status.is_crashed() {
                self.health.poison.record_engine_crash(engine.id);
            }
            engine.set_status(now, status);
            engine.refresh_contact(credentials);
        } else {
            engine.refresh_contact(engine.contact.credentials.clone());
        }
        let holds_slots = engine.status.pairing.connector.protocol().holds_cancelled_slots;
        if holds_slots && engine.is_up() && engine.has_role(Role::Prefill) && engine.idle_since().is_some() {
            // The prefill engine has no requests and no KV cache, so it is not writing to any decode slot.
            self.free_cancelled_slots(|at, prefill| prefill == id && now.ms_since(at) >= CANCEL_NOTICED_MS);
        }
        self.read_transfer_metrics(id);
        if is_renewed {
            self.update_checks(|checker| checker.renew(id, started_at));
        }
    }

    /// Prefixes an engine's name with its host if another agent already uses that name, as happens when agents are
    /// configured from one template.
    fn qualify_name(&self, update: &mut StatusUpdate) {
        let Some(host) = update.agent.as_ref().filter(|host| **host != update.name) else { return };
        let agent_of = |name| self.engines.by_id(*self.engines.by_agent_name.get(name)?)?.agent.as_ref();
        let qualified = NodeName::sanitized(&format!("{host}-{}", update.name));
        let is_taken = agent_of(&update.name).is_some_and(|agent| agent.host != *host && agent.orphan.is_none());
        if is_taken || agent_of(&qualified).is_some_and(|agent| agent.host == *host) {
            update.name = qualified;
        }
    }

    /// Keeps the status of a removed engine current while it finishes its requests, so that they fail if the engine
    /// hangs.
    pub(crate) fn update_removed(&mut self, now: Mono, name: &NodeName, mut status: EngineStatus) {
        if let Some(engine) = self.engines.iter_mut().rfind(|it| it.is_removed() && it.contact.name == *name) {
            status.draining |= engine.address.sockets().any(|socket| self.unready_pods.contains(&socket));
            engine.set_status(now, status);
        }
    }

    /// Whether the engine with this name was removed, and still has requests.
    pub(crate) fn is_finishing(&self, name: &NodeName) -> bool {
        self.engines.iter().any(|engine| engine.is_removed() && engine.contact.name == *name && !engine.is_idle())
    }

    /// Finds or adds the engine that an agent reports. Returns `None` if the report is to be ignored.
    fn admit_agent(&mut self, now: Mono, host: NodeName, update: &StatusUpdate) -> Option<EngineId> {
        let known = self.engines.by_agent_name.get(&update.name).and_then(|id| self.engines.by_id(*id));
        // A restarted agent that has not polled yet cannot confirm that the orphan is still the same process.
        if update.status.state == State::Unknown && known.is_some_and(|engine| engine.orphan().is_some()) {
            return None;
        }
        let may_match = known.is_none_or(|engine| engine.direct_name.is_none() && engine.address != update.address);
        let known = known.map(|engine| engine.id);
        let is_match = |engine: &&Engine| {
            engine.live_agent().is_none() && Some(engine.id) != known && engine.address.is_same_engine(&update.address)
        };
        // Look for the same engine under another name: polled by the gateway, or reported by an agent that is gone.
        let direct = may_match.then(|| self.engines.iter().find(is_match)).flatten().map(|engine| engine.id);
        let id = match (direct, known) {
            // The gateway goes on watching until the agent has polled the engine.
            (Some(_), _) if update.status.state == State::Unknown => return None,
            (Some(direct), duplicate) => {
                self.drop_engines(|engine| Some(engine.id) == duplicate);
                self.engines.by_agent_name.retain(|_, id| *id != direct);
                direct
            }
            (None, Some(known)) => known,
            (None, None) => self.add_engine(&update.name),
        };
        self.unreported_hosts.remove(&host);
        self.engines.by_agent_name.insert(update.name.clone(), id);
        let name = update.name.clone();
        let engine = self.engines.by_id_mut(id)?;
        engine.last_host = Some(host.clone());
        // A starved agent still reports, so a report does not end a pause.
        let pause = engine.agent.as_ref().map(|agent| agent.pause).unwrap_or_default();
        engine.agent = Some(AgentWatch { host, name, confirmed_at: now, orphan: None, pause });
        Some(id)
    }

    /// Finds or adds an engine that the gateway polls itself. Returns `None` while an agent watches it.
    fn admit_direct(&mut self, update: &StatusUpdate) -> Option<EngineId> {
        let known = self.engines.by_direct_name.get(&update.name).and_then(|id| self.engines.by_id(*id));
        let may_match = known.is_none_or(|engine| engine.agent.is_none() && engine.address != update.address);
        let known = known.map(|engine| engine.id);
        let is_match =
            |engine: &&Engine| engine.direct_name.is_none() && engine.address.is_same_engine(&update.address);
        let reported = may_match.then(|| self.engines.iter().find(is_match)).flatten().map(|engine| engine.id);
        let id = match (reported, known) {
            (Some(reported), duplicate) => {
                self.drop_engines(|engine| Some(engine.id) == duplicate);
                reported
            }
            (None, Some(known)) => known,
            (None, None) => self.add_engine(&update.name),
        };
        self.engines.by_direct_name.insert(update.name.clone(), id);
        let engine = self.engines.by_id_mut(id)?;
        (engine.direct_name, engine.may_return) = (Some(update.name.clone()), false);
        engine.direct_rack.clone_from(&update.status.rack);
        if engine.live_agent().is_some() {
            engine.status.draining |= self.restrictions.drains(engine);
            return None;
        }
        if let Some(gone) = engine.agent.take() {
            // Only the address is known to be the same, so the orphan's status and key must not carry over.
            engine.status = EngineStatus::default();
            engine.endpoints.iter_mut().for_each(Endpoint::reset);
            self.engines.by_agent_name.remove(&gone.name);
        }
        Some(id)
    }

    fn add_engine(&mut self, name: &NodeName) -> EngineId {
        self.last_id += 1;
        let (id, status) = (EngineId(self.last_id), EngineStatus::default());
        self.engines.push(Engine {
            id,
            agent: None,
            last_host: None,
            direct_name: None,
            direct_rack: None,
            may_return: false,
            address: Address::default(),
            contact: contact(name.clone(), None, &status, Credentials::default()),
            status,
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
            polled_at: Mono(0),
            metrics_at: Mono(0),
        });
        id
    }

    pub(super) fn drop_engines(&mut self, is_dropped: impl Fn(&Engine) -> bool) {
        let dropped: Vec<Engine> = self.engines.extract_if(.., |it| is_dropped(it)).collect();
        for Engine { id, status, .. } in dropped {
            for model in status.models.into_iter().filter(|model| model.parent.is_none()) {
                self.catalog.depart(self.now, model.id);
            }
            self.engines.by_agent_name.retain(|_, known| *known != id);
            self.engines.by_direct_name.retain(|_, known| *known != id);
            self.health.close_breakers(id);
            self.paths.forget(self.now, id, &self.engines);
            self.find_unreported_hosts();
        }
    }

    /// Removes an engine that the gateway polls directly. Unless an agent also reports it, the engine gets no new
    /// requests, and is dropped when those in flight have finished.
    pub(crate) fn remove_direct(&mut self, name: &NodeName) {
        if let Some(engine) = self.engines.by_direct_name.remove(name).and_then(|id| self.engines.by_id_mut(id)) {
            (engine.direct_name, engine.direct_rack) = (None, None);
            engine.may_return = engine.address.sockets().any(|socket| self.unready_pods.contains(&socket));
        }
        self.drop_engines(Engine::is_finished);
    }

    pub(crate) fn set_decode_hosts(&mut self, hosts: BTreeSet<NodeName>) {
        self.decode_hosts = hosts;
        self.find_unreported_hosts();
    }

    pub(super) fn find_unreported_hosts(&mut self) {
        let reported: BTreeSet<_> =
            self.engines.iter().filter_map(|engine| Some(&engine.agent.as_ref()?.host)).collect();
        self.unreported_hosts = self.decode_hosts.iter().filter(|host| !reported.contains(host)).cloned().collect();
    }

    pub(crate) fn set_blamed(&mut self, hosts: &[NodeName]) {
        for engine in self.engines.iter_mut() {
            engine.is_blamed = engine.agent.as_ref().is_some_and(|agent| hosts.contains(&agent.host));
        }
    }

    /// Runs the periodic upkeep: drops expired state, and refreshes the speed and health estimates.
    pub(crate) fn expire(&mut self, now: Mono) {
        self.now = now;
        self.expire_orphans(now);
        self.free_cancelled_slots(|at, _| now.ms_since(at) >= CANCELLED_SLOT_MS);
        self.health.refresh(now, &mut self.engines);
        self.group_siblings();
        self.refresh_paths();
        self.refresh_paces(now);
        self.expire_token_ratios();
        self.expire_unsplit_runs();
        self.refresh_protection(now);
        self.engines.endpoints_mut().for_each(|endpoint| endpoint.queue.expire(now));
        self.catalog.expire(now);
        self.expire_moves(now);
        self.update_checks(|checker| checker.expire());
        for engine in self.engines.iter_mut().filter(|engine| engine.learned_until.is_some()) {
            engine.refresh_limits(now);
        }
    }

    fn free_cancelled_slots(&mut self, is_free: impl Fn(Mono, EngineId) -> bool) {
        for endpoint in self.engines.endpoints_mut() {
            endpoint.cancelled.retain(|(at, prefill)| !is_free(*at, *prefill));
        }
    }

    /// The hosts whose agents currently report engines.
    pub(crate) fn agent_hosts(&self) -> impl Iterator<Item = &NodeName> {
        self.engines.iter().filter_map(Engine::live_agent)
    }

    /// The hosts whose agents last reported an engine that is up.
    pub(crate) fn hosts_up(&self) -> BTreeSet<NodeName> {
        self.engines
            .iter()
            .filter(|engine| engine.is_up())
            .filter_map(|it| Some(it.agent.as_ref()?.host.clone()))
            .collect()
    }

    /// Whether the engine with this name has been sent a request since its last status, or has one of any gateway.
    pub(crate) fn has_work_since_status(&self, name: &NodeName) -> bool {
        let is_busy = |rank: &Endpoint| rank.work().responses > 0 || rank.work().prefills > 0;
        self.engines.named(name).is_some_and(|it| {
            it.endpoints.iter().any(|rank| rank.last_chosen > it.choices_at_status || is_busy(rank))
                || self.paths.awaits_poll(it.id)
        })
    }

    /// Whether routing depends on news of the engine with this name: it has got a burst of requests that it may have no
    /// room for, or some engine has aborted requests, which an operator's pause of all engines may cause.
    pub fn needs_poll(&self, name: &NodeName) -> bool {
        let is_untried =
            |rank: &Endpoint| rank.load.is_read && rank.queue.has_unknown_capacity(rank.silence.unanswered());
        self.health.has_recent_aborts()
            || self.engines.named(name).is_some_and(|it| it.endpoints.iter().any(is_untried))
    }

    /// Whether no agent reports the engine that was configured with this name, and it is not ejected.
    pub(crate) fn is_direct_and_reachable(&self, name: &NodeName) -> bool {
        let engine = self.engines.by_direct_name.get(name).and_then(|id| self.engines.by_id(*id));
        engine.is_some_and(|engine| engine.live_agent().is_none() && !self.health.is_ejected(self.now, engine.id))
    }

    /// The host whose agent has taken over the engine that was configured with this name.
    pub fn agent_of_direct(&self, name: &NodeName) -> Option<&NodeName> {
        self.engines.by_id(*self.engines.by_direct_name.get(name)?)?.live_agent()
    }

    /// The host whose agent has last reported the engine with this name.
    pub(crate) fn last_host_of(&self, name: &NodeName) -> Option<NodeName> {
        self.engines.named(name)?.last_host.clone()
    }
}

impl Engine {
    fn set_status(&mut self, now: Mono, mut status: EngineStatus) {
        if status.state != State::Up && status.models.is_empty() {
            // A restarting engine lists no models yet, but will have the same again.
            status.models = std::mem::take(&mut self.status.models);
        }
        let ranks = std::mem::take(&mut status.ranks);
        let count = ranks.len().clamp(1, MAX_RANKS);
        if self.endpoints.len() != count {
            self.endpoints.resize_with(count, Endpoint::default);
            self.endpoints.iter_mut().for_each(Endpoint::reset);
        }
        let counts_prefills = status.pairing.connector.protocol().counts_running_prefills;
        let (mut ranks, has_agent) = (ranks.into_iter(), self.live_agent().is_some());
        for (rank, endpoint) in (0..).zip(&mut self.endpoints) {
            let reported = ranks.next();
            endpoint.global_rank = reported.as_ref().map(|rank| rank.id);
            let whole = || RankStatus {
                state: status.state,
                load: status.load.clone(),
                is_generating: true,
                ..RankStatus::default()
            };
            endpoint.adapters.report(now, &status);
            endpoint.report(now, reported.unwrap_or_else(whole), !status.aggregated_only);
            let has_no_prefill = counts_prefills || endpoint.load.kv_tokens_free == endpoint.load.kv_tokens;
            let is_idle = endpoint.load.is_read && endpoint.load.requests() == 0 && has_no_prefill;
            endpoint.idle_since = is_idle.then(|| endpoint.idle_since.unwrap_or(now));
            endpoint.nic_is_down = status.nic_fault(rank).map(|fault| fault.is_down);
            (endpoint.has_agent, endpoint.has_default_limit) = (has_agent, status.has_default_limit);
        }
        self.down_since = (status.state.is_down() && !status.is_finishing).then(|| self.down_since.unwrap_or(now));
        self.max_model_len = status.models.iter().find_map(|model| model.max_model_len).unwrap_or(u64::MAX);
        let is_same_version = (&self.status.kind, &self.status.version) == (&status.kind, &status.version);
        self.learned_until = self.learned_until.filter(|_| is_same_version);
        self.status = EngineStatus { rack: status.rack.or_else(|| self.direct_rack.clone()), ..status };
        self.refresh_limits(now);
    }

    fn refresh_limits(&mut self, now: Mono) {
        if self.learned_until.is_none_or(|until| until <= now) {
            (self.unsplittable, self.learned_until) = (self.status.unsplittable(), None);
        }
    }

    pub(super) fn refresh_contact(&mut self, credentials: Credentials) {
        let name = self.agent.as_ref().map(|agent| &agent.name).or(self.direct_name.as_ref());
        let name = name.unwrap_or(&self.contact.name).clone();
        self.contact = contact(name, self.live_agent().cloned(), &self.status, credentials);
    }
}

fn contact(name: NodeName, agent: Option<NodeName>, status: &EngineStatus, credentials: Credentials) -> Arc<Contact> {
    let (url, kind) = (status.url.clone(), EngineKind::from_name(&status.kind));
    Arc::new(Contact {
        name,
        agent,
        process: twox_hash::XxHash64::oneshot(status.site ^ status.incarnation.start, url.as_bytes()),
        url,
        kind,
        pairing: status.pairing.clone(),
        priority: status.priority,
        streams_usage: status.streams_usage,
        takes_global_ranks: status.takes_global_ranks,
        credentials,
    })
}
