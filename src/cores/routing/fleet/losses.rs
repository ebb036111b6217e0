//! Decides when to give up on a request that an engine has accepted. Timeouts scale with the engine's `stuck_after`.
//!
//! An engine that dies closes its connections, which needs no check here. While a connection is open, a failed or late
//! health check does not prove a crash: the engine may be stopping gracefully, or its server may be busy.

use super::{Endpoint, EndpointId, Engine, Exclusions, Fleet, Target};
use crate::base::core::Mono;
use crate::cores::routing::Demand;
use crate::engines::State;

/// A request on a dead engine is given up after `stuck_after` divided by this, if another engine could take it.
const FAILOVER_DIVISOR: u64 = 3;
/// An engine may download media for this many times its `stuck_after`. vLLM allows 30 s for each item.
const MEDIA_TIMEOUT_FACTOR: u64 = 4;
/// The minimum idle time before a request counts as lost, in milliseconds. A request shows up in an engine's polls
/// sooner than this.
const MIN_LOST_AFTER_MS: u64 = 5_000;

impl Fleet {
    pub(super) fn watched(&self, endpoint: EndpointId) -> Option<&Engine> {
        self.engine(endpoint.engine).filter(|engine| engine.is_watched() || engine.is_removed())
    }

    /// The reason why a request sent to `endpoint` at `since` will get no response, if known. `is_pinned` says whether
    /// the request selected its rank, and `fetches_media` whether the engine has to download media first.
    pub(crate) fn loss(
        &self,
        now: Mono,
        endpoint: EndpointId,
        is_pinned: bool,
        (since, fetches_media): (Mono, bool),
    ) -> Option<String> {
        let engine = self.watched(endpoint)?;
        let (status, stuck_after_ms) = (&engine.status, engine.status.patience_ms());
        if let Some(down_since) = engine.down_since {
            let grace_ms = match status.state {
                State::Dead if self.peers_of(engine).next().is_some() => stuck_after_ms / FAILOVER_DIVISOR,
                State::Dead => stuck_after_ms,
                State::Up | State::Asleep | State::Stuck | State::Unknown => 0,
            };
            let is_certain = now.ms_since(down_since) >= grace_ms;
            return is_certain.then(|| format!("the engine is {}: {}", status.state.as_str(), status.detail));
        }
        let idle_since = match engine.endpoints.get(usize::from(endpoint.rank)).filter(|_| is_pinned) {
            Some(rank) if rank.state.is_down() => return Some(format!("the rank is {}", rank.state.as_str())),
            Some(rank) => rank.idle_since?,
            None => engine.idle_since()?,
        };
        let since = since.plus_ms(if fetches_media { MEDIA_TIMEOUT_FACTOR * stuck_after_ms } else { 0 });
        let idle_ms = now.ms_since(idle_since.max(since));
        (idle_ms >= stuck_after_ms.max(MIN_LOST_AFTER_MS))
            .then(|| format!("the engine lost the request: it has reported being idle for {} s", idle_ms / 1_000))
    }

    /// The reason why a response that has begun, and has had no byte for `silent_ms`, will not continue, if known. A
    /// sleeping engine continues when it wakes.
    pub(crate) fn death(&self, endpoint: EndpointId, is_pinned: bool, silent_ms: u64) -> Option<String> {
        let engine = self.watched(endpoint).filter(|engine| silent_ms >= engine.status.patience_ms())?;
        let rank = engine.endpoints.get(usize::from(endpoint.rank)).filter(|_| is_pinned);
        let states = engine.down_since.map(|_| engine.status.state).into_iter().chain(rank.map(|rank| rank.state));
        let state = states.into_iter().find(|state| matches!(state, State::Dead | State::Stuck))?;
        Some(format!("the engine {} is {}: {}", engine.contact.name, state.as_str(), engine.status.detail))
    }

    /// Whether an endpoint has lost a request by hanging, as opposed to aborting it or going to sleep.
    pub(in crate::cores::routing) fn has_hung(&self, now: Mono, target: &Target) -> bool {
        let Some(engine) = self.engine(target.endpoint.engine) else { return false };
        let has_stopped = |rank: &Endpoint| {
            rank.state == State::Stuck || rank.idle_since.is_some_and(|since| now.ms_since(since) >= MIN_LOST_AFTER_MS)
        };
        engine.status.is_late || engine.endpoints.get(usize::from(target.endpoint.rank)).is_some_and(has_stopped)
    }

    /// Whether an engine for the request may serve again at any moment: it is down only because its status poll or its
    /// identity check has not completed.
    pub(in crate::cores::routing) fn has_late_engine(&self, now: Mono, demand: &Demand, excluded: &Exclusions) -> bool {
        let mut engines = self.engines.iter().filter(|engine| !excluded.covers_engine(engine.id));
        engines.any(|it| (it.is_only_late(now) || it.is_awaited(now)) && it.serves(demand))
    }
}
