//! Applies a status to an engine, and says what has happened to the engine since its last one.

use std::sync::Arc;

use seam_engines::{Connector, Credentials, EngineKind, EngineStatus, MAX_RANKS, RankStatus, State};
use seam_types::core::Mono;
use seam_types::model::{NodeName, Role};

use super::adapters::AdapterReport;
use super::checkpoint::Checkpoint;
use super::endpoint::Endpoint;
use super::engine::Engine;
use super::target::Contact;

/// The changes to an engine's process that a new status reveals. Other components use them to discard stale state.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Changes {
    /// One of the engine's ranks was asleep, and is now up.
    pub(crate) has_woken: bool,
    /// The engine has restarted, or has lost its state in another way.
    pub(crate) has_restarted: bool,
    /// The engine was not up before, and is up now.
    pub(crate) has_recovered: bool,
    pub(crate) has_crashed: bool,
    /// The engine is up, but may have changed since its output was last checked.
    pub(crate) is_renewed: bool,
}

impl Engine {
    /// Applies a status from the watcher that is in charge of the engine. The metrics in the status are `age_ms` old.
    pub(crate) fn accept_status(
        &mut self,
        now: Mono,
        status: EngineStatus,
        age_ms: u64,
        credentials: Credentials,
    ) -> Changes {
        self.polled_at = self.poll_began.unwrap_or(now);
        self.metrics_at = self.polled_at.minus_ms(age_ms);
        // Ignore the state `Unknown` from a watcher that has just started, and keep the last known status.
        if status.state == State::Unknown && self.status.state != State::Unknown {
            self.refresh_contact(self.contact.credentials.clone());
            return Changes::default();
        }
        let changes = self.changes(&status);
        if changes.is_renewed {
            self.up_since = now;
        }
        if changes.has_restarted {
            self.endpoints.iter_mut().for_each(Endpoint::reset);
            self.learned_until = None;
            self.cache_epoch = 0;
        }
        self.set_status(now, status);
        self.refresh_contact(credentials);
        changes
    }

    fn changes(&self, new: &EngineStatus) -> Changes {
        let old = &self.status;
        let has_recovered = old.state != State::Up && new.state == State::Up;
        // Assume that an engine that comes back after being down has lost its state, unless its polls were only late,
        // or the same process was merely unready for a while.
        let is_same_process = old.incarnation.start != 0 && old.incarnation.is_continued_by(new.incarnation);
        let was_only_unready = old.is_late || old.state == State::Dead && !old.is_paused && is_same_process;
        let has_lost_state = has_recovered && old.state.is_down() && !was_only_unready;
        let is_replaced = !new.is_balancer && old.incarnation.is_replaced_by(new.incarnation);
        let has_other_model = new.models.first().map(|it| &it.id) != old.models.first().map(|it| &it.id);
        let wakes = |(old, new): (&Endpoint, &RankStatus)| old.state == State::Asleep && new.state == State::Up;
        let has_woken = self.endpoints.iter().zip(&new.ranks).any(wakes);
        let is_back = has_recovered && !old.is_late || has_woken;
        Changes {
            has_woken,
            has_restarted: has_lost_state || is_replaced,
            has_recovered,
            has_crashed: new.is_crashed() && !old.is_crashed(),
            is_renewed: new.state == State::Up && (is_back || is_replaced || has_other_model),
        }
    }

    pub(super) fn set_status(&mut self, now: Mono, mut status: EngineStatus) {
        let keeps_models = status.state != State::Up && status.models.is_empty();
        if keeps_models {
            // Keep the previous models. A restarting engine lists none yet, but will serve the same ones again.
            status.models = std::mem::take(&mut self.status.models);
        }
        let has_same_models = keeps_models || status.models == self.status.models;
        self.configured.complete(&mut status);
        let ranks = std::mem::take(&mut status.ranks);
        let count = ranks.len().clamp(1, MAX_RANKS);
        if self.endpoints.len() != count {
            self.endpoints.resize_with(count, Endpoint::default);
            self.endpoints.iter_mut().for_each(Endpoint::reset);
        }
        let counts_prefills = status.pairing.connector.protocol().counts_running_prefills;
        let adapters = AdapterReport::of(&status);
        let mut ranks = ranks.into_iter();
        let has_agent = self.live_agent().is_some();
        for (rank, endpoint) in (0..).zip(&mut self.endpoints) {
            let reported = ranks.next();
            endpoint.global_rank = reported.as_ref().map(|rank| rank.id);
            let whole = || RankStatus {
                state: status.state,
                load: status.load.clone(),
                is_generating: true,
                ..RankStatus::default()
            };
            endpoint.preemption.threshold = status.preemption_threshold;
            endpoint.adapters.report(now, &adapters);
            let mut of_rank = reported.unwrap_or_else(whole);
            if !status.aggregated_only && status.roles.contains(&Role::Decode) {
                // A decode engine counts the tokens that it has fetched as computed, in a fraction of their time.
                of_rank.prefills = None;
            }
            endpoint.report(now, of_rank, !status.aggregated_only);
            let has_no_prefill = counts_prefills || endpoint.load.kv_tokens_free == endpoint.load.kv_tokens;
            let is_idle = endpoint.load.is_read && endpoint.load.requests() == 0 && has_no_prefill;
            endpoint.idle_since = is_idle.then(|| endpoint.idle_since.unwrap_or(now));
            endpoint.nic_is_down = status.nic_fault(rank).map(|fault| fault.is_down);
            endpoint.has_agent = has_agent;
            endpoint.has_default_limit = status.has_default_limit;
        }
        self.down_since = (status.state.is_down() && !status.is_finishing).then(|| self.down_since.unwrap_or(now));
        self.max_model_len = status.models.iter().find_map(|model| model.max_model_len).unwrap_or(u64::MAX);
        let is_same_version = (&self.status.kind, &self.status.version) == (&status.kind, &status.version);
        if !is_same_version {
            self.learned_until = None;
        }
        let checkpoint = Checkpoint::of(&status);
        if !self.base_checkpoint.matches(checkpoint) {
            self.weights_changed_at = Some(now);
        }
        self.base_checkpoint = checkpoint;
        self.status = status;
        if !has_same_models {
            self.model_index.clear();
        }
        if self.is_serving() {
            self.serving_at = Some(now);
        }
        self.refresh_limits(now);
    }

    pub(super) fn refresh_limits(&mut self, now: Mono) {
        if self.learned_until.is_none_or(|until| until <= now) {
            self.unsplittable = self.status.unsplittable();
            self.learned_until = None;
        }
    }

    pub(super) fn refresh_contact(&mut self, credentials: Credentials) {
        let name = self.agent.as_ref().map(|agent| &agent.name).or(self.direct_name.as_ref());
        let name = name.unwrap_or(&self.contact.name).clone();
        let contact = contact(name, self.live_agent().cloned(), &self.status, credentials);
        self.contact = Arc::new(Contact { cache_epoch: self.cache_epoch, ..contact });
    }

    /// Makes later requests miss everything that the engine has cached so far.
    pub(crate) fn abandon_cache(&mut self) {
        self.enter_cache_epoch(self.cache_epoch.saturating_add(1));
    }

    pub(super) fn enter_cache_epoch(&mut self, epoch: u32) {
        self.endpoints.iter_mut().for_each(|rank| rank.forget_prefixes());
        // Both engines of a pair must find a shared cache's blocks under the same salt.
        if self.status.pairing.connector != Connector::SharedCache {
            self.cache_epoch = epoch;
            self.refresh_contact(self.contact.credentials.clone());
        }
    }
}

pub(super) fn contact(
    name: NodeName,
    agent: Option<NodeName>,
    status: &EngineStatus,
    credentials: Credentials,
) -> Contact {
    let url = status.url.clone();
    let kind = EngineKind::from_name(&status.kind);
    Contact {
        name,
        agent,
        process: twox_hash::XxHash64::oneshot(status.site ^ status.incarnation.start, url.as_bytes()),
        url,
        kind,
        pairing: status.pairing.clone(),
        priority: status.priority,
        streams_usage: status.streams_usage,
        takes_global_ranks: status.takes_global_ranks,
        cache_epoch: 0,
        credentials,
    }
}
