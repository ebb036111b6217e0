//! What the outcome of a request says about its endpoint, its engine or its pair.

use super::breaker::Key;
use super::{Fleet, Target};
use crate::core::Mono;
use crate::engines::State;

/// The first backoff of an overloaded endpoint, in milliseconds.
const BACKOFF_MS: u64 = 250;
/// It doubles this often at most, to 4 s.
const MAX_DOUBLINGS: u32 = 4;
/// How long an engine that returned no KV cache gets no prefill legs, in milliseconds. The cause is usually its flags.
const NO_KV_MS: u64 = 30_000;
/// How long an agent that timed out is not asked for placements, in milliseconds.
const SILENT_AGENT_MS: u64 = 3_000;

impl Fleet {
    /// A leg has succeeded; `source` is the prefill endpoint of a decode leg.
    pub(in crate::routing) fn record_success(&mut self, target: &Target, source: Option<&Target>) {
        if let Some(endpoint) = self.endpoint_mut(target.endpoint) {
            endpoint.backoffs = 0;
        }
        self.breakers.close(Key::Engine(target.endpoint.engine));
        self.breakers.close(Key::Rank(target.endpoint));
        if let Some(prefill) = source {
            self.breakers.close(Key::pair(prefill, target));
        }
    }

    /// A leg got a server error; `source` is the prefill endpoint of a decode leg. Several in a row open a breaker.
    pub(in crate::routing) fn record_error(&mut self, now: Mono, target: &Target, source: Option<&Target>) {
        let own = Key::narrowest(target);
        match source {
            Some(prefill) if target.has_siblings() => {
                // The pair is at fault only if several ranks fail, so each rank counts against it once.
                if !self.breakers.has_errors(own) {
                    self.breakers.count_error(now, Key::pair(prefill, target));
                }
                self.breakers.count_error(now, own);
            }
            Some(prefill) => self.breakers.count_error(now, Key::pair(prefill, target)),
            None => self.breakers.count_error(now, own),
        }
        self.give_up_if_orphaned(target);
    }

    /// Opens the breaker of the target's engine.
    pub(in crate::routing) fn eject_engine(&mut self, now: Mono, target: &Target) {
        self.breakers.open(now, Key::Engine(target.endpoint.engine));
        self.give_up_if_orphaned(target);
    }

    /// Opens the breaker of the target's rank, or of its engine if the request selected none.
    pub(in crate::routing) fn eject_rank(&mut self, now: Mono, target: &Target) {
        self.breakers.open(now, Key::narrowest(target));
        self.give_up_if_orphaned(target);
    }

    /// Nobody polls an engine whose agent is gone, so its first failure is final.
    fn give_up_if_orphaned(&mut self, target: &Target) {
        if let Some(engine) = self.engine_mut(target.endpoint.engine).filter(|engine| !engine.is_watched()) {
            engine.status.state = State::Dead;
        }
    }

    /// An agent has no lease left for its engine, so other engines are tried first for a moment.
    pub(in crate::routing) fn mark_lease_refused(&mut self, now: Mono, target: &Target) {
        let endpoints = self.engine_mut(target.endpoint.engine).into_iter().flat_map(|engine| &mut engine.endpoints);
        for endpoint in endpoints.filter(|endpoint| !endpoint.is_backing_off(now)) {
            endpoint.backoff_until = Some(now.plus_ms(BACKOFF_MS));
        }
    }

    /// Backs off exponentially from an endpoint that returned 429 or 503, or from all ranks if the request selected none.
    pub(in crate::routing) fn mark_overloaded(&mut self, now: Mono, target: &Target) {
        let Some(engine) = self.engine_mut(target.endpoint.engine) else { return };
        for (rank, endpoint) in (0..).zip(&mut engine.endpoints) {
            if (rank == target.endpoint.rank || target.rank.is_none()) && !endpoint.is_backing_off(now) {
                endpoint.backoff_until = Some(now.plus_ms(BACKOFF_MS << endpoint.backoffs.min(MAX_DOUBLINGS)));
                endpoint.backoffs = endpoint.backoffs.saturating_add(1);
            }
        }
    }

    pub(in crate::routing) fn mark_no_kv(&mut self, now: Mono, prefill: &Target) {
        if let Some(engine) = self.engine_mut(prefill.endpoint.engine) {
            engine.no_kv_until = Some(now.plus_ms(NO_KV_MS));
        }
    }

    pub(in crate::routing) fn mark_agent_silent(&mut self, now: Mono, target: &Target) {
        if let Some(agent) = self.engine_mut(target.endpoint.engine).and_then(|engine| engine.agent.as_mut()) {
            agent.silent_until = Some(now.plus_ms(SILENT_AGENT_MS));
        }
    }
}
