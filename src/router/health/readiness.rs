//! Decides whether engines can serve now or soon. This drives the gateway's readiness check, and decides whether a
//! request that finds no engine should wait.

use seam_engines::State;
use seam_types::core::Mono;
use seam_types::model::Role;

use super::Health;
use super::breaker::MAX_OPEN_MS;
use crate::engines::{Engine, EngineId, Engines};
use crate::placement::Exclusions;
use crate::request::RequestProfile;

/// An engine that has slept for this many milliseconds is assumed to be a spare, which will not wake soon.
const SPARE_AFTER_MS: u64 = 300_000;

impl Engines {
    /// Whether an engine that could serve the request is expected back: it is paused or asleep, or its identity is
    /// being checked.
    ///
    /// `error_from` names an engine that answered the request with an error, and the time of that error. While that
    /// engine is still serving, the wait for a sleeping engine is limited in two ways. It ends `MAX_OPEN_MS` after the
    /// error, and an engine that has slept for `SPARE_AFTER_MS` is not waited for at all.
    pub(crate) fn expects_engine(
        &self,
        now: Mono,
        demand: &RequestProfile,
        excluded: &Exclusions,
        error_from: Option<(EngineId, Mono)>,
    ) -> bool {
        let is_worth_waiting = |resting: &Engine| match error_from {
            Some((id, since)) if !resting.status.is_paused && self.by_id(id).is_some_and(Engine::is_serving) => {
                now.ms_since(since) < MAX_OPEN_MS
                    && resting.down_since.is_none_or(|asleep| now.ms_since(asleep) < SPARE_AFTER_MS)
            }
            _ => true,
        };
        let mut engines = self.iter().filter(|engine| !excluded.covers_engine(engine.id));
        engines.any(|it| (it.is_resting() && is_worth_waiting(it) || it.is_awaited(now)) && it.serves(demand))
    }

    /// Before a request is refused, each engine that is down must have been polled both since it went down and since
    /// the request `arrived`. Returns the time after which the missing polls must begin, or `None` if no poll is
    /// missing.
    pub(crate) fn wanted_polls(&self, arrived: Mono) -> Option<Mono> {
        let is_down = |it: &&Engine| matches!(it.status.state, State::Dead | State::Unknown) && it.is_watched();
        let due = |it: &Engine| {
            Some(arrived.max(it.down_since.unwrap_or(arrived))).filter(|due| it.poll_began.is_some_and(|at| at < *due))
        };
        self.iter().filter(is_down).filter_map(due).max()
    }
}

impl Health {
    /// Whether some request would be routed to these engines, now or after waiting. `is_local_allowed` is the setting
    /// `gateway.local`.
    ///
    /// Engines that are full, ejected, paused or asleep count as able to serve. Otherwise all gateways would fail their
    /// readiness checks at once, and requests that only need to wait would fail. Any other engine that is only a last
    /// resort counts until it has been down for its `stuck_after` time. After that, the readiness check can fail, so
    /// that a load balancer can fail over.
    pub(crate) fn can_serve<'a>(
        &self,
        now: Mono,
        engines: impl Iterator<Item = &'a Engine> + Clone,
        is_local_allowed: bool,
    ) -> bool {
        let is_recent = |it: &Engine| it.down_since.is_none_or(|since| now.ms_since(since) < it.status.patience_ms());
        let counts =
            |it: &&Engine| it.is_resting() || it.is_available() && is_recent(it) && self.connect_error(it).is_none();
        let serving = || engines.clone().filter(counts).filter(|engine| engine.has_any_model());
        let can_aggregate = |engine: &Engine| {
            let model = engine.base_model();
            let is_pool = || engines.clone().all(|other| other.status.is_pooled || !other.has_model(model));
            engine.status.serves_aggregated() && (is_local_allowed || is_pool())
        };
        let has_partner = |prefill: &Engine| {
            serving().any(|decode| {
                decode.id != prefill.id
                    && decode.has_role(Role::Decode)
                    && prefill.is_compatible(decode)
                    && prefill.shares_default_model(decode)
            })
        };
        serving().any(|engine| can_aggregate(engine) || engine.has_role(Role::Prefill) && has_partner(engine))
    }
}
