//! Passes what the watchers report to the list of engines, and the consequences to the other components.

use std::sync::Arc;

use seam_engines::{Credentials, EngineStatus, Incarnation};
use seam_types::core::Mono;
use seam_types::model::NodeName;

use super::Fleet;
use crate::engines::{Contact, Endpoint, EngineId, Proof, StatusUpdate};

impl Fleet {
    pub fn update(&mut self, now: Mono, mut update: StatusUpdate) {
        let admitted = self.engines.admit(now, &mut update);
        self.forget_dropped_engines();
        if let Some(id) = admitted {
            self.accept_status(now, id, update.status, update.age_ms, update.credentials);
        }
    }

    fn accept_status(&mut self, now: Mono, id: EngineId, status: EngineStatus, age_ms: u64, credentials: Credentials) {
        let Some(engine) = self.engines.by_id_mut(id) else { return };
        engine.choices_at_status = self.placement.choices;
        let changes = engine.accept_status(now, status, age_ms, credentials);
        if changes.has_woken {
            self.paths.forget_connections(id);
        }
        if changes.has_restarted {
            self.paths.record_restart(id);
        }
        if changes.has_recovered {
            self.health.close_breakers(id);
        }
        if changes.has_crashed {
            self.health.poison.record_engine_crash(id);
        }
        self.engines.free_cancelled_slots(now, id);
        self.update_paths(|paths, cx| paths.read_poll(cx, id));
        if changes.is_renewed {
            let started_at = self.engines.first_status_at.unwrap_or(now);
            self.update_checks(|checker| checker.renew(id, started_at));
        }
        self.engines.adopt_notes(id);
    }

    pub(crate) fn record_proof(&mut self, now: Mono, id: EngineId, proof: Proof) {
        if let Some(status) = self.engines.record_proof(now, id, proof)
            && let Some(engine) = self.engines.by_id(id)
        {
            self.accept_status(now, id, status, 0, engine.contact.credentials.clone());
        }
        self.engines.expire_orphans(now);
        self.forget_dropped_engines();
    }

    pub(crate) fn remove_direct(&mut self, name: &NodeName) {
        self.engines.remove_direct(self.now, name);
        self.forget_dropped_engines();
    }

    pub(crate) fn mark_agent_gone(&mut self, now: Mono, host: &NodeName) {
        self.engines.mark_agent_gone(now, host);
        self.forget_dropped_engines();
    }

    pub(crate) fn mark_agent_left(&mut self, now: Mono, host: &NodeName) {
        self.engines.mark_agent_left(now, host);
        self.forget_dropped_engines();
    }

    pub(super) fn forget_dropped_engines(&mut self) {
        for id in std::mem::take(&mut self.engines.dropped) {
            self.health.close_breakers(id);
            self.paths.forget(self.now, id, &self.engines);
        }
    }

    /// Whether the engine with this name has been sent a request since its last status, or has a request in flight from
    /// any gateway.
    pub fn has_work_since_status(&self, name: &NodeName) -> bool {
        let is_busy = |rank: &Endpoint| rank.work().responses > 0 || rank.work().prefills > 0;
        self.engines.named(name).is_some_and(|it| {
            it.endpoints.iter().any(|rank| rank.last_chosen > it.choices_at_status || is_busy(rank))
                || self.paths.awaits_poll(it.id)
        })
    }

    /// Whether routing needs a fresh poll of the engine with this name. That is so in three cases: the engine was sent
    /// a burst of requests that may exceed its capacity; its counters are needed to find the sender whose KV fetches
    /// fail; or any engine has aborted requests, which may mean that an operator has paused all engines.
    pub fn needs_poll(&self, name: &NodeName) -> bool {
        let is_untried =
            |rank: &Endpoint| rank.load.is_read && rank.queue.has_unknown_capacity(rank.silence.unanswered());
        self.health.has_recent_aborts()
            || self
                .engines
                .named(name)
                .is_some_and(|it| it.endpoints.iter().any(is_untried) || self.paths.needs_poll(self.now, it.id))
    }

    /// Whether no agent reports the engine that was configured with this name, and it is not ejected.
    pub fn is_direct_and_reachable(&self, name: &NodeName) -> bool {
        let engine = self.engines.by_direct_name.get(name).and_then(|id| self.engines.by_id(*id));
        engine.is_some_and(|engine| engine.live_agent().is_none() && !self.health.is_ejected(self.now, engine.id))
    }

    /// The host whose agent has taken over the engine that was configured with this name.
    pub fn agent_of_direct(&self, name: &NodeName) -> Option<&NodeName> {
        self.engines.agent_of_direct(name)
    }

    /// The process to verify before a request goes to an engine whose agent has stopped reporting.
    pub fn unconfirmed_process(&self, now: Mono, name: &NodeName) -> Option<(EngineId, Incarnation)> {
        self.engines.unconfirmed_process(now, name)
    }

    /// The engines whose process the gateway on the host `own` has to check.
    pub fn engines_to_check(&self, own: &NodeName) -> impl Iterator<Item = EngineId> {
        self.engines.engines_to_check(self.now, own)
    }

    /// The contact details and the expected process of an engine. `None` if it needs no further check.
    pub fn expected_process(&self, id: EngineId) -> Option<(Arc<Contact>, Incarnation)> {
        self.engines.expected_process(self.now, id)
    }
}
