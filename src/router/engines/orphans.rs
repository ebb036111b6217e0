//! Orphans: engines whose agent is gone.
//!
//! An orphan may still be alive, for example while its agent restarts. However, its address may also have passed to
//! another process. An orphan therefore gets requests only while the gateway's checks prove it to be the process that
//! the agent last reported. Those checks also poll the engine. They begin as soon as the agent's reports stop, because
//! the mesh takes longer to declare a host down than a gateway takes to find an engine dead.
//!
//! ```text
//! agent gone ──▶ UNPROVEN ◀──▶ PROVEN
//!                    └────┬──────┘  another process, or no proof for too long
//!                     ABANDONED ──▶ dropped: at once if the agent left cleanly, and otherwise after ten minutes
//! ```
//!
//! A new report from an agent ends the orphan state. Only a proven orphan can have the state `Up`, so endpoint selection
//! needs no separate check.

use std::collections::BTreeSet;
use std::sync::Arc;

use seam_engines::{EngineStatus, Incarnation, State};
use seam_types::core::Mono;
use seam_types::model::NodeName;
use serde::{Deserialize, Serialize};

use super::engine::{Engine, Orphan, OrphanState};
use super::registry::Engines;
use super::target::{Contact, EngineId};

/// Beyond this many orphans, the oldest abandoned ones are dropped early.
const MAX_ORPHANS: usize = 1_024;
/// For this many milliseconds after an agent's report, the engine's address is trusted to belong to the same process.
/// No pod is replaced that fast.
const REPORT_VALID_MS: u64 = 1_500;
/// How long a proof is valid unless a later check fails, in milliseconds.
const PROOF_VALID_MS: u64 = 3_000;
/// How long a request that has no other engine waits for a proof or for the agent, in milliseconds.
const AWAITED_MS: u64 = 10_000;
/// An orphan is abandoned after this many milliseconds without a proof. A check recognizes the process partly by its
/// token counter, and in a longer time a replacement engine could serve enough tokens to pass as the orphan.
const MAX_UNPROVEN_MS: u64 = 30_000;
/// How long the abandoned engine of a host that died stays listed, in milliseconds.
const LISTED_MS: u64 = 600_000;

const REPLACED: &str = "another process answers at its address";

/// The result of one check of an engine whose agent is gone.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub enum Proof {
    /// An engine answers at its address.
    Shown {
        /// The identity of the process, from its metrics.
        incarnation: Incarnation,
        /// The names of its models and adapters.
        models: Vec<String>,
        /// The gateway's own poll of the engine. Only its state and load are used. Absent in recordings from earlier
        /// releases.
        #[serde(default)]
        poll: Option<Box<EngineStatus>>,
    },
    /// The check timed out, or the engine is not ready.
    Missing,
    /// The process is gone; holds the reason.
    Refuted(String),
}

impl Engine {
    pub(crate) fn orphan(&self) -> Option<&Orphan> {
        self.agent.as_ref()?.orphan.as_deref()
    }

    /// Whether the engine has only recently become an unproven orphan, and so may serve again at any moment.
    pub fn is_awaited(&self, now: Mono) -> bool {
        self.orphan().is_some_and(
            |orphan| matches!(orphan.standing, OrphanState::Unproven { since } if now.ms_since(since) < AWAITED_MS),
        )
    }

    /// Whether the engine appears in engine lists. Removed engines, and unproven orphans whose agent left cleanly, need
    /// no attention and are hidden.
    pub(crate) fn is_listed(&self) -> bool {
        !self.is_removed() && (self.is_up() || self.orphan().is_none_or(|orphan| !orphan.has_left))
    }

    /// The status text that operators see for an orphan.
    pub(crate) fn orphan_detail(&self) -> Option<String> {
        Some(match &self.orphan()?.standing {
            OrphanState::Proven { is_polled: true, .. } if self.is_up() => {
                "its agent is gone; it is still the same process, and the gateway polls it".to_owned()
            }
            OrphanState::Proven { is_polled: true, .. } => format!("its agent is gone; {}", self.status.detail),
            OrphanState::Proven { .. } => {
                "its agent is gone; it is still the same process, and is used only when the others are busy".to_owned()
            }
            OrphanState::Unproven { .. } => {
                "its agent is gone, and nothing proves that it is the same process".to_owned()
            }
            OrphanState::Abandoned { why, .. } => format!("its agent is gone, and {why}"),
        })
    }

    fn is_provable(&self) -> bool {
        let is_open = |orphan: &Orphan| !matches!(orphan.standing, OrphanState::Abandoned { .. });
        self.orphan().is_some_and(is_open) && !self.status.incarnation.is_unknown()
    }

    pub(super) fn is_polled_orphan(&self) -> bool {
        self.orphan().is_some_and(|orphan| matches!(orphan.standing, OrphanState::Proven { is_polled: true, .. }))
    }

    /// Whether the engine's agent has stopped reporting, and the gateway could check the engine itself.
    fn has_silent_agent(&self, now: Mono) -> bool {
        self.live_agent().is_some()
            && now.ms_since(self.polled_at) > REPORT_VALID_MS
            && self.may_be_running()
            && !self.status.incarnation.is_unknown()
    }

    /// Whether the engine's process may still be running: its last report has a known state, lists models, and shows no
    /// crash.
    fn may_be_running(&self) -> bool {
        let status = &self.status;
        !status.is_crashed() && status.state != State::Unknown && !status.models.is_empty()
    }

    /// Merges the gateway's own poll into the engine's status, keeping the settings that only the agent knew. Returns
    /// `None` if the poll found a different number of ranks, or no state.
    fn status_after(&self, poll: EngineStatus) -> Option<EngineStatus> {
        let EngineStatus { state, since_ms, detail, mut load, mut ranks, .. } = poll;
        if ranks.len().max(1) != self.endpoints.len() || state == State::Unknown {
            return None;
        }
        let loads = ranks.iter_mut().map(|rank| &mut rank.load).zip(self.endpoints.iter().map(|rank| &rank.load));
        for (new, known) in loads.chain([(&mut load, &self.status.load)]) {
            new.max_sessions = known.max_sessions;
            new.bytes_per_token = known.bytes_per_token;
        }
        Some(EngineStatus {
            state,
            since_ms,
            detail,
            load,
            ranks,
            is_late: poll.is_late,
            is_finishing: poll.is_finishing,
            is_paused: poll.is_paused,
            accepts_connections: poll.accepts_connections,
            ..self.status.clone()
        })
    }

    /// Marks the engine as dead and late because a check has timed out. Its requests then go elsewhere, as they do when
    /// an engine answers its polls too late.
    fn mark_late(&mut self, now: Mono) {
        self.status.state = State::Dead;
        self.status.is_late = true;
        "its agent does not report, and the gateway's check has failed".clone_into(&mut self.status.detail);
        self.down_since.get_or_insert(now);
    }

    fn expire_proof(&mut self, now: Mono) {
        if self.orphan().is_some_and(|orphan| matches!(orphan.standing, OrphanState::Proven { .. })) {
            self.set_orphan_state(OrphanState::Unproven { since: now });
        }
    }

    fn become_orphan(&mut self, now: Mono) {
        let standing = if self.may_be_running() && !self.status.draining {
            OrphanState::Unproven { since: now }
        } else {
            let last = if self.is_up() { "draining" } else { self.status.state.as_str() };
            OrphanState::Abandoned { since: now, why: format!("the engine was last reported as {last}") }
        };
        if let Some(agent) = &mut self.agent {
            agent.orphan = Some(Box::new(Orphan { has_left: false, standing: standing.clone() }));
        }
        self.set_orphan_state(standing);
        // Clear the reported load, because no agent updates it any more. From now on, only the gateways' own counts
        // apply.
        for endpoint in &mut self.endpoints {
            let load = &mut endpoint.load;
            load.is_read = false;
            load.running = 0;
            load.waiting = 0;
            load.kv_tokens_free = load.kv_tokens;
            endpoint.has_agent = false;
            endpoint.idle_since = None;
        }
    }

    fn abandon(&mut self, now: Mono, why: &str) {
        if self.orphan().is_some_and(|orphan| !matches!(orphan.standing, OrphanState::Abandoned { .. })) {
            self.set_orphan_state(OrphanState::Abandoned { since: now, why: why.to_owned() });
        }
    }

    fn set_orphan_state(&mut self, standing: OrphanState) {
        let was_polled = self.is_polled_orphan();
        let Some(orphan) = self.agent.as_mut().and_then(|agent| agent.orphan.as_mut()) else { return };
        self.status.state = match standing {
            OrphanState::Unproven { .. } if self.status.is_late => State::Dead,
            OrphanState::Unproven { .. } => State::Unknown,
            // Keep the previous state, so that the poll that is applied next can be compared with it.
            OrphanState::Proven { is_polled: true, .. } if was_polled || self.status.is_late => self.status.state,
            OrphanState::Proven { .. } => {
                self.down_since = None;
                self.status.is_late = false;
                State::Up
            }
            OrphanState::Abandoned { .. } if orphan.has_left => State::Unknown,
            OrphanState::Abandoned { .. } if self.status.state.is_down() => self.status.state,
            OrphanState::Abandoned { .. } => State::Dead,
        };
        orphan.standing = standing;
    }
}

impl Engines {
    /// Records that an agent is gone. The gateway takes over polling the agent's engines that are in its own
    /// configuration; the others become orphans.
    pub(crate) fn mark_agent_gone(&mut self, now: Mono, host: &NodeName) {
        let engines = self.iter().filter(|engine| engine.live_agent() == Some(host));
        for id in Vec::from_iter(engines.map(|engine| engine.id)) {
            self.detach_agent(now, id);
        }
        self.expire_orphans(now);
    }

    fn detach_agent(&mut self, now: Mono, id: EngineId) {
        let Some(engine) = self.all.iter_mut().find(|engine| engine.id == id) else { return };
        if engine.direct_name.is_none() && !engine.status.models.is_empty() {
            engine.become_orphan(now);
        } else if let Some(agent) = engine.agent.take() {
            self.by_agent_name.remove(&agent.name);
        }
        engine.is_blamed = false;
        engine.refresh_contact(engine.contact.credentials.clone());
        self.find_unreported_hosts();
    }

    /// Like [`mark_agent_gone`](Self::mark_agent_gone), for an agent that has left cleanly. It may already count as
    /// gone.
    pub(crate) fn mark_agent_left(&mut self, now: Mono, host: &NodeName) {
        self.mark_agent_gone(now, host);
        let agents = self.all.iter_mut().filter_map(|engine| engine.agent.as_mut());
        for orphan in agents.filter(|agent| agent.host == *host).filter_map(|agent| agent.orphan.as_mut()) {
            orphan.has_left = true;
        }
        self.expire_orphans(now);
    }

    /// Returns the process identity to verify before sending a request to an engine whose agent has stopped reporting.
    /// `None` if the last report is recent, or if nothing identifies the process.
    pub fn unconfirmed_process(&self, now: Mono, name: &NodeName) -> Option<(EngineId, Incarnation)> {
        let engine = self.named(name).filter(|engine| !engine.status.incarnation.is_unknown())?;
        let is_stale = now.ms_since(engine.agent.as_ref()?.confirmed_at) > REPORT_VALID_MS;
        is_stale.then_some((engine.id, engine.status.incarnation))
    }

    /// Records which process was found at an engine's address. If it is a different one, the engine counts as dead
    /// until an agent reports it again.
    pub(crate) fn record_process(&mut self, now: Mono, id: EngineId, found: Incarnation) {
        let Some(engine) = self.by_id_mut(id) else { return };
        let Some(agent) = engine.agent.as_mut() else { return };
        if engine.status.incarnation.is_continued_by(found) {
            agent.confirmed_at = now;
        } else if agent.orphan.is_some() {
            engine.abandon(now, REPLACED);
        } else {
            engine.status.state = State::Dead;
            engine.status.is_late = false;
            engine.status.accepts_connections = false;
            engine.status.detail = format!("its agent has stopped reporting, and {REPLACED}");
        }
    }

    /// The hosts of the orphans that are not known to have left cleanly.
    pub fn lost_hosts(&self) -> impl Iterator<Item = &NodeName> {
        let lost = self.iter().filter(|engine| engine.orphan().is_some_and(|orphan| !orphan.has_left));
        lost.filter_map(|engine| Some(&engine.agent.as_ref()?.host))
    }

    /// The engines whose process this gateway has to check. `own` is the gateway's host. The agent on that host reports
    /// only changes, so its engines are not checked merely because it has sent no report.
    pub fn engines_to_check(&self, now: Mono, own: &NodeName) -> impl Iterator<Item = EngineId> {
        let is_silent = move |it: &Engine| it.live_agent() != Some(own) && it.has_silent_agent(now);
        self.iter().filter(move |engine| engine.is_provable() || is_silent(engine)).map(|engine| engine.id)
    }

    /// The orphans that a check could verify, each with the host of its last agent.
    pub fn provable_orphans_with_hosts(&self) -> impl Iterator<Item = (EngineId, &NodeName)> {
        self.iter().filter(|it| it.is_provable()).filter_map(|it| Some((it.id, &it.agent.as_ref()?.host)))
    }

    /// The contact details and the expected process of an engine. `None` if it needs no further check.
    pub fn expected_process(&self, now: Mono, id: EngineId) -> Option<(Arc<Contact>, Incarnation)> {
        let engine = self.by_id(id).filter(|it| it.is_provable() || it.has_silent_agent(now))?;
        Some((engine.contact.clone(), engine.status.incarnation))
    }

    /// Applies the result of a check. Returns the status of an orphan that the check has also polled.
    pub(crate) fn record_proof(&mut self, now: Mono, id: EngineId, proof: Proof) -> Option<EngineStatus> {
        if let Some(engine) = self.by_id_mut(id).filter(|engine| engine.has_silent_agent(now)) {
            // If the check timed out or the engine is not ready, only mark the engine as late, which keeps it as a last
            // resort. Its host may just be short of CPU time, and still able to serve.
            if proof == Proof::Missing {
                engine.mark_late(now);
                return None;
            }
            // Leave a drained engine attached to its agent. It gets no requests anyway, and the gateway's own polls
            // would end its drain.
            if !engine.status.draining {
                self.detach_agent(now, id);
            }
        }
        let engine = self.by_id_mut(id).filter(|engine| engine.is_provable())?;
        match proof {
            Proof::Shown { incarnation, .. } if !engine.status.incarnation.is_continued_by(incarnation) => {
                engine.abandon(now, REPLACED);
            }
            // Abandon the orphan if it no longer lists its base model and reports no start time. The same process may
            // merely have renamed its model, but without a start time only the token counter identifies the process,
            // which is too little evidence.
            Proof::Shown { incarnation, models, .. }
                if incarnation.start == 0
                    && engine.base_model().is_some_and(|base| models.iter().all(|it| it != base)) =>
            {
                engine.abandon(now, "the engine now serves other models");
            }
            Proof::Shown { incarnation, models, poll } => {
                let models = BTreeSet::from_iter(models);
                engine.status.models.retain(|model| model.parent.is_none() || models.contains(&model.id));
                engine.model_index.clear();
                engine.status.incarnation = incarnation;
                let status = poll.and_then(|poll| engine.status_after(*poll));
                let is_polled = status.is_some();
                engine.set_orphan_state(OrphanState::Proven { until: now.plus_ms(PROOF_VALID_MS), is_polled });
                return status;
            }
            Proof::Missing => {
                engine.mark_late(now);
                engine.expire_proof(now);
            }
            Proof::Refuted(why) => engine.abandon(now, &why),
        }
        None
    }

    /// Abandons an orphan that has failed a request, unless the gateway polls it and so would see it recover.
    pub(crate) fn abandon_if_unpolled(&mut self, now: Mono, id: EngineId) {
        if let Some(engine) = self.by_id_mut(id).filter(|engine| !engine.is_polled_orphan()) {
            engine.abandon(now, "a request to the engine failed");
        }
    }

    /// Requires a new proof of an orphan that could not be reached, because its address may have passed to another
    /// process.
    pub(crate) fn revoke_proof(&mut self, now: Mono, id: EngineId) {
        match self.by_id_mut(id) {
            Some(engine) if engine.is_polled_orphan() => engine.expire_proof(now),
            Some(engine) if engine.is_up() => engine.abandon(now, "a request to the engine failed"),
            Some(_) | None => {}
        }
    }

    /// Expires proofs, abandons orphans that stayed unproven for too long, and drops removed engines that have no
    /// requests.
    pub(crate) fn expire_orphans(&mut self, now: Mono) {
        let mut excess = self.iter().filter_map(Engine::orphan).count().saturating_sub(MAX_ORPHANS);
        for engine in self.all.iter_mut() {
            match engine.orphan().map(|orphan| &orphan.standing) {
                None => continue,
                Some(&OrphanState::Proven { until, .. }) if until <= now => {
                    engine.set_orphan_state(OrphanState::Unproven { since: until });
                }
                Some(&OrphanState::Unproven { since }) if now.ms_since(since) >= MAX_UNPROVEN_MS => {
                    engine.abandon(now, "its process could not be verified in time");
                }
                Some(_) => {}
            }
            if let Some(&Orphan { has_left, standing: OrphanState::Abandoned { since, .. } }) = engine.orphan()
                && (has_left || excess > 0 || now.ms_since(since) >= LISTED_MS)
                && let Some(agent) = engine.agent.take()
            {
                self.by_agent_name.remove(&agent.name);
                excess = excess.saturating_sub(1);
            }
        }
        self.drop_engines(now, Engine::is_finished);
    }
}
