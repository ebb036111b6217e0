//! Passes the outcome of each leg to health, and to the backoffs and pauses of the engine that it concerns.

use super::{Charge, EndpointId, EngineId, Fleet, Target};
use crate::base::core::Mono;
use crate::base::model::NodeName;
use crate::cores::health::Handover;
use crate::cores::routing::Demand;
use crate::engines::{Features, State};

/// The first backoff of an overloaded endpoint, in milliseconds.
pub(crate) const BACKOFF_MS: u64 = 250;
/// The backoff doubles at most this many times, to 4 s.
const MAX_DOUBLINGS: u32 = 4;
/// How long an engine gets no prefill legs after it returned no KV cache, in milliseconds. Usually such an engine is
/// misconfigured.
const NO_KV_MS: u64 = 30_000;
/// The same pause, if the engine may lack KV transfer on the request's route. It is longer, because only another
/// version of the engine would fix that.
const NO_KV_ON_ROUTE_MS: u64 = 600_000;
/// The time for which an agent that timed out is not asked for placements, in milliseconds.
const SILENT_AGENT_MS: u64 = 3_000;

impl Fleet {
    /// Records that a leg has succeeded; `source` is the prefill endpoint of a decode leg.
    pub(crate) fn record_success(&mut self, target: &Target, source: Option<&Target>) {
        if let Some(endpoint) = self.engines.endpoint_mut(target.endpoint) {
            endpoint.silence.record_response(self.now, target.choice);
            endpoint.backoffs = 0;
        }
        self.health.record_success(target, source);
    }

    /// Counts a client disconnect against the endpoint, if the request was overdue.
    pub(crate) fn record_abandoned(&mut self, now: Mono, target: &Target) {
        if let Some(endpoint) = self.engines.endpoint_mut(target.endpoint) {
            endpoint.silence.record_abandoned(now, target.choice);
        }
    }

    /// Replays a trial request that Seam 0.3 sent to a silent or slow endpoint.
    pub(crate) fn record_trial(&mut self, now: Mono, id: EndpointId, has_succeeded: bool) {
        if let Some(endpoint) = self.engines.endpoint_mut(id) {
            endpoint.silence.record_check(now, has_succeeded);
        }
    }

    pub(crate) fn record_token_time(&mut self, id: EndpointId, ms: f64) {
        self.engines.endpoint_mut(id).into_iter().for_each(|endpoint| endpoint.speed.record_stream(self.now, ms));
    }

    /// Confirms that `engine` was at fault, because another engine has served the request.
    pub(crate) fn confirm(&mut self, charges: &[Charge], engine: EngineId) {
        self.health.confirm(self.now, charges);
        self.abandon_if_orphan(engine);
    }

    /// Records that the request with this fingerprint has failed on `target`, which has crashed if `is_crash`.
    /// `partner` had the request in flight at the same time. The record expires at `until`.
    pub(crate) fn record_crash(
        &mut self,
        (fingerprint, until): (u64, Mono),
        (target, is_crash): (&Target, bool),
        partner: Option<&Target>,
    ) {
        if !self.health.poison.admit(fingerprint, target.choice) {
            return;
        }
        for (target, is_crash) in [(target, is_crash)].into_iter().chain(partner.map(|partner| (partner, false))) {
            let (engine, choices) = (target.endpoint.engine, self.placement.choices);
            let status = self.engines.by_id(engine).map(|engine| &engine.status);
            let is_crash = is_crash || status.is_some_and(|it| it.is_crashed() || it.state == State::Stuck);
            self.health.record_crash(self.now, (fingerprint, until, choices), (engine, is_crash));
        }
    }

    /// Records a KV transfer: updates the pair's cost, and checks its path for slowness.
    /// `peer` is the gateway that timed it, if that is another.
    pub(crate) fn record_transfer(
        &mut self,
        names: (&NodeName, &NodeName),
        sample: &Handover,
        peer: Option<&NodeName>,
    ) {
        let Some((prefill, decode)) = self.named(names.0).zip(self.named(names.1)) else { return };
        let tokens = sample.bytes.checked_div(decode.status.load.bytes_per_token).unwrap_or(0);
        let (pair, has_agents) = ((prefill.id, decode.id), prefill.live_agent().and(decode.live_agent()).is_some());
        if self.health.paths.admit(self.now, pair, peer) {
            self.health.paths.record_cost(self.now, pair, sample, tokens);
            self.health.paths.assess(self.now, (pair, has_agents), sample, &self.health.thresholds);
        }
    }

    /// Opens the breaker of an engine that could not be reached.
    pub(crate) fn eject_engine(&mut self, now: Mono, target: &Target) {
        self.health.eject(now, target.endpoint.engine);
        self.abandon_if_orphan(target.endpoint.engine);
    }

    /// Backs off briefly from an engine whose request got no lease.
    pub(crate) fn back_off_for_leases(&mut self, now: Mono, engine: EngineId) {
        let endpoints = self.engines.by_id_mut(engine).into_iter().flat_map(|engine| &mut engine.endpoints);
        endpoints.for_each(|endpoint| endpoint.backoff_until = endpoint.backoff_until.max(now.plus_ms(BACKOFF_MS)));
    }

    /// Backs off exponentially from an endpoint that returned 429 or 503, or from all ranks if the request selected
    /// none.
    pub(crate) fn mark_overloaded(&mut self, now: Mono, target: &Target) {
        let Some(engine) = self.engines.by_id_mut(target.endpoint.engine) else { return };
        for (rank, endpoint) in (0..).zip(&mut engine.endpoints) {
            if (rank == target.endpoint.rank || target.rank.is_none()) && endpoint.backoff_until <= now {
                endpoint.backoff_until = now.plus_ms(BACKOFF_MS << endpoint.backoffs.min(MAX_DOUBLINGS));
                endpoint.backoffs = endpoint.backoffs.saturating_add(1);
            }
        }
    }

    /// Suspends prefill legs on an engine that returned no usable KV cache. `demand` is set if the request's route may
    /// be the cause: engines added KV transfer to some routes later than to others.
    pub(crate) fn mark_no_kv(&mut self, now: Mono, prefill: &Target, demand: Option<&Demand>) {
        let Some(engine) = self.engines.by_id_mut(prefill.endpoint.engine) else { return };
        match demand.map(|demand| demand.features.intersection(Features::ROUTES)).filter(|it| it.first().is_some()) {
            Some(route) => {
                engine.unsplittable = engine.unsplittable.union(route);
                engine.learned_until = Some(now.plus_ms(NO_KV_ON_ROUTE_MS));
            }
            None => engine.no_kv_until = Some(now.plus_ms(NO_KV_MS)),
        }
    }

    pub(crate) fn mark_agent_silent(&mut self, now: Mono, target: &Target) {
        if let Some(agent) = self.engines.by_id_mut(target.endpoint.engine).and_then(|engine| engine.agent.as_mut()) {
            agent.silent_until = Some(now.plus_ms(SILENT_AGENT_MS));
        }
    }
}
