//! Passes the outcome of each leg to health, and to the backoffs and pauses of the engine that it concerns.

use seam_cores::policy::objections::Objection;
use seam_engines::{Features, State};
use seam_types::core::Mono;
use seam_types::model::NodeName;

use super::dispatcher::Dispatcher;
use crate::engines::{EndpointId, EngineId, Target};
use crate::fleet::Fleet;
use crate::health::{BreakerKey, Run};
use crate::request::RequestProfile;
use crate::response::Cause;

/// The first backoff of an overloaded endpoint, in milliseconds.
pub(crate) const BACKOFF_MS: u64 = 250;
/// The backoff doubles at most this many times, to 4 s.
const MAX_DOUBLINGS: u32 = 4;
/// How long an engine gets no prefill legs after it returned no KV cache, in milliseconds. Usually such an engine is
/// misconfigured.
const NO_KV_MS: u64 = 30_000;
/// Like `NO_KV_MS`, but used if the engine may lack KV transfer on the request's route. It is longer, because only
/// another version of the engine would fix that.
const NO_KV_ON_ROUTE_MS: u64 = 600_000;

impl Dispatcher<'_> {
    /// Records that a leg has succeeded; `source` is the prefill endpoint of a decode leg.
    pub(crate) fn record_success(&mut self, target: &Target, source: Option<&Target>) {
        if let Some(endpoint) = self.fleet.engines.endpoint_mut(target.endpoint) {
            endpoint.silence.record_response(self.fleet.now, target.choice);
            endpoint.adapters.record_response(target.choice);
            if target.choice > endpoint.overloaded_by {
                endpoint.backoffs = 0;
            }
        }
        self.fleet.health.record_success(target, source);
    }

    /// Counts a client disconnect against the endpoint, if the request was overdue.
    pub(crate) fn record_abandoned(&mut self, target: &Target) {
        if let Some(endpoint) = self.fleet.engines.endpoint_mut(target.endpoint) {
            endpoint.silence.record_abandoned(self.fleet.now, target.choice);
        }
    }

    /// Counts a failure. `is_certain` means that the request did not cause it. Otherwise, call
    /// [`confirm`](Self::confirm) with the returned keys once another engine has served the request.
    pub(crate) fn charge(
        &mut self,
        (target, source): (&Target, Option<&Target>),
        cause: Cause,
        is_certain: bool,
    ) -> Vec<BreakerKey> {
        self.fleet.health.breakers.charge(self.fleet.now, target, source, cause, is_certain)
    }

    pub(crate) fn record_disconnect(&mut self, target: &Target) {
        if let Some(engine) = self.fleet.engines.by_id_mut(target.endpoint.engine) {
            engine.disconnected_at = Some(self.fleet.now);
        }
    }

    pub(crate) fn record_abort(&mut self, engine: EngineId) {
        self.fleet.health.aborts.insert(engine, self.fleet.now);
        self.fleet.update_checks(|checker| checker.discard_failures(engine));
    }

    /// Records a stream that has broken, and that its client may send again. `key` comes from `BrokenStreams::key`.
    pub(crate) fn record_broken_stream(&mut self, key: u64, engine: EngineId) {
        self.fleet.health.broken_streams.record(self.fleet.now, key, engine);
    }

    /// If this request looks like the retry of a broken stream, returns the engine on which that stream broke.
    pub(crate) fn take_broken_stream(&mut self, demand: &RequestProfile) -> Option<EngineId> {
        self.fleet.health.broken_streams.take(demand)
    }

    /// Records that a request was served, so that it is no longer suspected of crashing engines.
    pub(crate) fn record_completion(&mut self, demand: &RequestProfile) {
        self.fleet.health.poison.clear(demand.fingerprint);
    }

    pub(crate) fn record_missing_model(&mut self, demand: &RequestProfile) {
        self.fleet.engines.catalog.forget(demand);
    }

    /// Confirms that the `suspects` were at fault, because another engine has served the request.
    pub(crate) fn confirm(&mut self, suspects: &[BreakerKey]) {
        for key in suspects {
            self.fleet.health.breakers.confirm(self.fleet.now, *key);
            self.fleet.engines.abandon_if_unpolled(self.fleet.now, key.engine());
        }
    }

    /// Counts an error response, regardless of its cause. `is_final` means that it is not retried. Returns whether the
    /// endpoint has a higher error rate than its peers.
    pub(crate) fn record_error(&mut self, demand: &RequestProfile, target: &Target, is_final: bool) -> bool {
        let is_outlier = self.fleet.health.outliers.record_error(&mut self.fleet.engines, target.endpoint, is_final);
        if is_outlier
            && is_final
            && let Some(rank) = self.fleet.engines.endpoint(target.endpoint)
        {
            self.fleet.placement.affinity.sever(self.fleet.now, demand, (target.endpoint, rank));
        }
        is_outlier
    }

    /// Stops suspecting a request of earlier crashes if it has run long enough on `target`. Requests with media are
    /// skipped, because a download can take arbitrarily long.
    pub(crate) fn forget_outlived_crashes(&mut self, demand: &RequestProfile, target: &Target, sent_at: Mono) {
        if !demand.fetches_media
            && let Some(rank) = self.fleet.engines.endpoint(target.endpoint)
        {
            let prompt_ms = demand.tokens.saturating_mul(rank.pace.own_us) / 1_000;
            self.fleet.health.poison.forget_outlived(demand.fingerprint, rank.run_time_ms(sent_at), prompt_ms);
        }
    }

    /// Records that a run has failed on `target`, which has crashed if `is_crash`. `partner` had the request in flight
    /// at the same time.
    pub(crate) fn record_crash(&mut self, run: Run, (target, is_crash): (&Target, bool), partner: Option<&Target>) {
        if !self.fleet.health.poison.admit(run.fingerprint, target.choice) {
            return;
        }
        for (target, is_crash) in [(target, is_crash)].into_iter().chain(partner.map(|partner| (partner, false))) {
            let engine = target.endpoint.engine;
            let choices = self.fleet.placement.choices;
            let found = self.fleet.engines.by_id(engine);
            let status = found.map(|it| &it.status);
            let up_since = found.map_or(Mono(0), |it| it.up_since);
            let is_crash =
                is_crash || status.is_some_and(|it| it.is_crashed() && !it.is_paused || it.state == State::Stuck);
            self.fleet.health.record_crash(self.fleet.now, run, choices, (engine, up_since, is_crash));
        }
    }

    /// Opens the breaker of an engine that could not be reached, or has rejected the gateway's key.
    pub(crate) fn eject_engine(&mut self, target: &Target) {
        self.charge((target, None), Cause::Connect, true);
        self.fleet.engines.revoke_proof(self.fleet.now, target.endpoint.engine);
    }

    /// Backs off briefly from an engine whose request got no lease.
    pub(crate) fn back_off_for_leases(&mut self, engine: EngineId) {
        let endpoints = self.fleet.engines.by_id_mut(engine).into_iter().flat_map(|engine| &mut engine.endpoints);
        endpoints.for_each(|endpoint| endpoint.lease_backoff_until = self.fleet.now.plus_ms(BACKOFF_MS));
    }

    /// Backs off exponentially from an endpoint that returned 429 or 503, or from all ranks if the request selected
    /// none.
    pub(crate) fn mark_overloaded(&mut self, target: &Target) {
        let Some(engine) = self.fleet.engines.by_id_mut(target.endpoint.engine) else { return };
        for (rank, endpoint) in (0..).zip(&mut engine.endpoints) {
            if (rank == target.endpoint.rank || target.rank.is_none()) && endpoint.backoff_until <= self.fleet.now {
                endpoint.backoff_until = self.fleet.now.plus_ms(BACKOFF_MS << endpoint.backoffs.min(MAX_DOUBLINGS));
                if endpoint.backoffs == 0 {
                    endpoint.overloaded_by = target.choice;
                }
                endpoint.backoffs = endpoint.backoffs.saturating_add(1);
            }
        }
    }

    /// Suspends prefill legs on an engine that returned no usable KV cache. If `demand` is set, the request's route may
    /// be the cause, because engines added KV transfer to some routes later than to others. If it is one of those
    /// routes, only that route is suspended.
    pub(crate) fn mark_no_kv(&mut self, prefill: &Target, demand: Option<&RequestProfile>) {
        let Some(engine) = self.fleet.engines.by_id_mut(prefill.endpoint.engine) else { return };
        match demand.map(|demand| demand.features.intersection(Features::ROUTES)).filter(|it| it.first().is_some()) {
            Some(route) => {
                engine.unsplittable = engine.unsplittable.union(route);
                engine.learned_until = Some(self.fleet.now.plus_ms(NO_KV_ON_ROUTE_MS));
            }
            None => engine.no_kv_until = Some(self.fleet.now.plus_ms(NO_KV_MS)),
        }
    }

    pub(crate) fn mark_agent_silent(&mut self, target: &Target) {
        if let Some(host) = &target.engine.agent {
            self.fleet.engines.pause_agent(self.fleet.now, host);
        }
    }

    /// Backs off from the request's decode engines that the agent's objections report as full. Returns whether there
    /// were any.
    pub(crate) fn back_off_from_full_hosts(
        &mut self,
        demand: &RequestProfile,
        objections: &[(NodeName, Objection)],
    ) -> bool {
        let full = self.engines.paired_decodes(demand).filter(|engine| engine.lacks_capacity(objections));
        let full = Vec::from_iter(full.map(|engine| engine.id));
        full.iter().for_each(|engine| self.back_off_for_leases(*engine));
        !full.is_empty()
    }
}

impl Fleet {
    /// Records whether an endpoint has answered a request of the gateway's own in time.
    pub(crate) fn record_trial(&mut self, now: Mono, id: EndpointId, has_succeeded: bool) {
        if let Some(endpoint) = self.engines.endpoint_mut(id) {
            endpoint.silence.record_check(now, has_succeeded);
            endpoint.outside_traffic.record_check();
        }
    }

    pub(crate) fn record_rejected_key(&mut self, engine: EngineId) {
        if self.engines.by_id(engine).is_some() {
            self.health.key_rejections.insert(engine, self.now);
        }
    }

    pub(crate) fn record_token_time(&mut self, id: EndpointId, ms: f64) {
        self.engines.endpoint_mut(id).into_iter().for_each(|endpoint| endpoint.speed.record_stream(self.now, ms));
    }

    /// Whether the request with this fingerprint was involved in one crash, and has failed on a second engine that has
    /// not been polled since.
    pub(crate) fn awaits_crash_report(&self, fingerprint: u64) -> bool {
        let is_unpolled = |(id, at)| self.engines.by_id(id).is_some_and(|engine| engine.polled_at <= at);
        self.health.poison.unconfirmed(fingerprint).any(is_unpolled)
    }
}
