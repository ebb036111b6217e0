//! Records the outcome of each leg: in the circuit breakers and backoffs of endpoints, engines and pairs, and in the
//! trackers of silence, poison requests and stored responses.

use serde::{Deserialize, Serialize};

use super::breaker::{Key, MAX_ERRORS};
use super::poison::Failure;
use super::{EndpointId, Engine, EngineId, Fleet, Target};
use crate::base::core::Mono;
use crate::cores::routing::{Cause, Demand};
use crate::engines::{Features, State};

/// The first backoff of an overloaded endpoint, in milliseconds.
const BACKOFF_MS: u64 = 250;
/// The backoff doubles at most this many times, to 4 s.
const MAX_DOUBLINGS: u32 = 4;
/// How long an engine gets no prefill legs after it returned no KV cache, in milliseconds. Usually such an engine is
/// misconfigured.
const NO_KV_MS: u64 = 30_000;
/// The same pause, if the engine may lack KV transfer on the request's route. It is longer, because only another
/// version of the engine would fix that.
const NO_KV_ON_ROUTE_MS: u64 = 600_000;
/// After a request has caused server errors itself, further server errors are suspected to have the same cause for this
/// many milliseconds. Exceeds the retry budget's window.
const FAULTY_REQUESTS_MS: u64 = 30_000;
/// The time for which an agent that timed out is not asked for placements, in milliseconds.
const SILENT_AGENT_MS: u64 = 3_000;

/// A breaker, and the errors that one failure has added to it.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub(in crate::cores::routing) struct Charge(Key, u32);

impl Fleet {
    /// Records that a leg has succeeded; `source` is the prefill endpoint of a decode leg.
    pub(in crate::cores::routing) fn record_success(&mut self, target: &Target, source: Option<&Target>) {
        let now = self.now;
        if let Some(endpoint) = self.endpoint_mut(target.endpoint) {
            endpoint.silence.record_response(now, target.choice);
            endpoint.backoffs = 0;
        }
        self.breakers.close(Key::Engine(target.endpoint.engine));
        self.breakers.close(Key::Rank(target.endpoint));
        if let Some(prefill) = source {
            self.breakers.close(Key::pair(prefill, target));
        }
    }

    /// Records that `target` has generated, and perhaps stored, the response with this key.
    pub(in crate::cores::routing) fn record_response(&mut self, now: Mono, key: u64, target: &Target) {
        self.affinity.record_response(now, key, target.endpoint.engine);
    }

    /// Counts a client disconnect against the endpoint, if the request was overdue.
    pub(in crate::cores::routing) fn record_abandoned(&mut self, now: Mono, target: &Target) {
        if let Some(endpoint) = self.endpoint_mut(target.endpoint) {
            endpoint.silence.record_abandoned(now, target.choice);
        }
    }

    /// Records the result of a trial request that the gateway sent to a silent or slow endpoint.
    pub(in crate::cores::routing) fn record_trial(&mut self, now: Mono, id: EndpointId, has_succeeded: bool) {
        if let Some(endpoint) = self.endpoint_mut(id) {
            endpoint.silence.record_trial(now, has_succeeded);
        }
    }

    /// Counts a failure that the request may have caused. Settle it with [`confirm`](Self::confirm) or
    /// [`withdraw`](Self::withdraw). `source` is the prefill endpoint of a decode leg.
    pub(in crate::cores::routing) fn charge(
        &mut self,
        now: Mono,
        target: &Target,
        source: Option<&Target>,
        cause: Cause,
    ) -> Vec<Charge> {
        let own = Key::narrowest(target);
        let charges = match (cause, source.map(|prefill| Key::pair(prefill, target))) {
            (Cause::Disconnected, _) => vec![Charge(Key::Engine(target.endpoint.engine), MAX_ERRORS)],
            (Cause::Lost, _) => vec![Charge(own, MAX_ERRORS)],
            (_, Some(pair)) if !target.has_siblings() => vec![Charge(pair, 1)],
            // Only a rank's first error also counts against the pair, because the pair is at fault only if several
            // ranks fail.
            (_, Some(pair)) if !self.breakers.has_errors(own) => vec![Charge(pair, 1), Charge(own, 1)],
            _ => vec![Charge(own, 1)],
        };
        for &Charge(key, count) in &charges {
            self.breakers.count_errors(now, key, count, self.has_substitute(now, key));
        }
        charges
    }

    /// Confirms that `engine` was at fault, because another engine has served the request. `was_doubted` means that a
    /// faulty request could have caused the same error.
    pub(in crate::cores::routing) fn confirm(&mut self, charges: &[Charge], engine: EngineId, was_doubted: bool) {
        charges.iter().for_each(|Charge(key, _)| self.breakers.confirm(self.now, *key));
        self.abandon_if_orphan(engine);
        if was_doubted {
            self.faulty_requests_until = Mono(0);
        }
    }

    pub(in crate::cores::routing) fn withdraw(&mut self, charges: &[Charge]) {
        charges.iter().for_each(|Charge(key, count)| self.breakers.withdraw(self.now, *key, *count));
    }

    /// Whether the target or its pair has failed a request that was served elsewhere, and has served none since.
    pub(in crate::cores::routing) fn is_known_broken(&self, target: &Target, source: Option<&Target>) -> bool {
        Key::all(target, source).any(|key| self.breakers.is_confirmed(key))
    }

    /// Whether the target or its pair is ejected, and a trial request has been admitted.
    pub(in crate::cores::routing) fn is_on_trial(&self, target: &Target, source: Option<&Target>) -> bool {
        Key::all(target, source).any(|key| self.breakers.has_trial(key))
    }

    /// Records that the request with this fingerprint has failed on `target`, which has crashed if `is_crash`.
    /// `partner` had the request in flight at the same time. The record expires at `until`.
    pub(in crate::cores::routing) fn record_crash(
        &mut self,
        now: Mono,
        (fingerprint, until): (u64, Mono),
        (target, is_crash): (&Target, bool),
        partner: Option<&Target>,
    ) {
        if !self.poison.admit(fingerprint, target.choice) {
            return;
        }
        for (target, is_crash) in [(target, is_crash)].into_iter().chain(partner.map(|partner| (partner, false))) {
            let engine = target.endpoint.engine;
            let status = self.engine(engine).map(|engine| &engine.status);
            let is_crash = is_crash || status.is_some_and(|it| it.is_crashed() || it.state == State::Stuck);
            let has_recovered = !self.breakers.has_errors(Key::Engine(engine));
            let failure = Failure { engine, at: now, choices: self.choices, is_crash, until };
            self.poison.record(fingerprint, failure, has_recovered);
        }
    }

    /// Records that a request has failed with the same error on two engines.
    pub(in crate::cores::routing) fn record_faulty_request(&mut self, now: Mono) {
        self.faulty_requests_until = now.plus_ms(FAULTY_REQUESTS_MS);
    }

    /// Whether recent server errors were caused by the requests rather than by the engines.
    pub(in crate::cores::routing) fn has_faulty_requests(&self, now: Mono) -> bool {
        self.faulty_requests_until > now
    }

    /// Whether another engine, rank or pair could do the work of `key`. Unconfirmed errors never eject the last one.
    fn has_substitute(&self, now: Mono, key: Key) -> bool {
        let is_closed = |key| !self.breakers.is_open(now, key);
        let peers = |id| self.engine(id).into_iter().flat_map(|engine| self.peers_of(engine)).map(|peer| peer.id);
        let has_peer =
            |id, pair: &dyn Fn(EngineId) -> Key| peers(id).any(|it| is_closed(Key::Engine(it)) && is_closed(pair(it)));
        match key {
            Key::Engine(id) => has_peer(id, &Key::Engine),
            Key::Rank(own) => {
                let mut ranks = self.engine(own.engine).into_iter().flat_map(Engine::ranks);
                ranks.any(|(id, rank)| id != own && !rank.state.is_down() && is_closed(Key::Rank(id)))
                    || has_peer(own.engine, &Key::Engine)
            }
            Key::Pair { prefill, decode } => {
                has_peer(decode, &|decode| Key::Pair { prefill, decode })
                    || has_peer(prefill, &|prefill| Key::Pair { prefill, decode })
            }
        }
    }

    /// Opens the breaker of an engine that could not be reached.
    pub(in crate::cores::routing) fn eject_engine(&mut self, now: Mono, target: &Target) {
        self.breakers.open(now, Key::Engine(target.endpoint.engine));
        self.abandon_if_orphan(target.endpoint.engine);
    }

    /// Backs off briefly from an engine whose agent has no lease left.
    pub(in crate::cores::routing) fn mark_lease_refused(&mut self, now: Mono, target: &Target) {
        let endpoints = self.engine_mut(target.endpoint.engine).into_iter().flat_map(|engine| &mut engine.endpoints);
        for endpoint in endpoints.filter(|endpoint| !endpoint.is_backing_off(now)) {
            endpoint.backoff_until = Some(now.plus_ms(BACKOFF_MS));
        }
    }

    /// Backs off exponentially from an endpoint that returned 429 or 503, or from all ranks if the request selected
    /// none.
    pub(in crate::cores::routing) fn mark_overloaded(&mut self, now: Mono, target: &Target) {
        let Some(engine) = self.engine_mut(target.endpoint.engine) else { return };
        for (rank, endpoint) in (0..).zip(&mut engine.endpoints) {
            if (rank == target.endpoint.rank || target.rank.is_none()) && !endpoint.is_backing_off(now) {
                endpoint.backoff_until = Some(now.plus_ms(BACKOFF_MS << endpoint.backoffs.min(MAX_DOUBLINGS)));
                endpoint.backoffs = endpoint.backoffs.saturating_add(1);
            }
        }
    }

    /// Suspends prefill legs on an engine that returned no usable KV cache. `demand` is set if the request's route may
    /// be the cause: engines added KV transfer to some routes later than to others.
    pub(in crate::cores::routing) fn mark_no_kv(&mut self, now: Mono, prefill: &Target, demand: Option<&Demand>) {
        let Some(engine) = self.engine_mut(prefill.endpoint.engine) else { return };
        match demand.map(|demand| demand.features.intersection(Features::ROUTES)).filter(|it| it.first().is_some()) {
            Some(route) => {
                engine.unsplittable = engine.unsplittable.union(route);
                engine.learned_until = Some(now.plus_ms(NO_KV_ON_ROUTE_MS));
            }
            None => engine.no_kv_until = Some(now.plus_ms(NO_KV_MS)),
        }
    }

    pub(in crate::cores::routing) fn mark_agent_silent(&mut self, now: Mono, target: &Target) {
        if let Some(agent) = self.engine_mut(target.endpoint.engine).and_then(|engine| engine.agent.as_mut()) {
            agent.silent_until = Some(now.plus_ms(SILENT_AGENT_MS));
        }
    }
}
