//! The signs that an engine will not answer a request that it has accepted. Timeouts scale with its `stuck_after`.
//!
//! An engine that dies closes its connections, which needs no check here. While a connection is open, polls prove
//! nothing: the engine may be paused or busy, or another process may have answered them. So these signs only make the
//! request try elsewhere (`state/stalls.rs`), unless the operator has set `stuck_after` as a limit.

use seam_engines::State;
use seam_types::core::Mono;

use crate::engines::{Endpoint, EndpointId, Engine, Engines, Target};

/// If another engine could take a request, the request counts as stalled once its own engine has been dead for
/// `stuck_after` divided by this value.
const FAILOVER_DIVISOR: u64 = 3;
/// An engine may download media for this many times its `stuck_after`. vLLM allows 30 s for each item.
const MEDIA_TIMEOUT_FACTOR: u64 = 4;
/// The minimum idle time before a request counts as lost, in milliseconds. A request shows up in an engine's polls
/// sooner than this.
const MIN_LOST_AFTER_MS: u64 = 5_000;

impl Engines {
    pub(crate) fn watched(&self, endpoint: EndpointId) -> Option<&Engine> {
        self.by_id(endpoint.engine)
            .filter(|engine| engine.is_watched() || engine.is_removed() || engine.down_since.is_some())
    }

    /// Whether the operator has limited the time that requests stay on this endpoint without progress.
    pub(crate) fn gives_up_requests(&self, endpoint: EndpointId) -> bool {
        self.by_id(endpoint.engine).is_some_and(|engine| engine.status.gives_up_requests())
    }

    /// The reason to think that a request sent to `endpoint` at `since` will get no response. `is_pinned` says whether
    /// the request selected its rank, and `fetches_media` whether the engine has to download media first.
    pub fn loss(
        &self,
        now: Mono,
        endpoint: EndpointId,
        is_pinned: bool,
        (since, fetches_media): (Mono, bool),
    ) -> Option<String> {
        let engine = self.watched(endpoint)?;
        let status = &engine.status;
        let stuck_after_ms = engine.status.patience_ms();
        if let Some(down_since) = engine.down_since {
            let grace_ms = match status.state {
                State::Dead if self.peers_of(engine).next().is_some() => stuck_after_ms / FAILOVER_DIVISOR,
                State::Dead => stuck_after_ms,
                State::Up | State::Asleep | State::Stuck | State::Unknown => 0,
            };
            let has_lasted = now.ms_since(down_since) >= grace_ms;
            return has_lasted.then(|| format!("the engine is {}: {}", status.state.as_str(), status.detail));
        }
        let pinned = if is_pinned { engine.endpoints.get(usize::from(endpoint.rank)) } else { None };
        let idle_since = match pinned {
            Some(rank) if rank.state.is_down() => return Some(format!("the rank is {}", rank.state.as_str())),
            Some(rank) => rank.idle_since?,
            None => engine.idle_since()?,
        };
        let since = since.plus_ms(if fetches_media { MEDIA_TIMEOUT_FACTOR * stuck_after_ms } else { 0 });
        let idle_ms = now.ms_since(idle_since.max(since));
        (idle_ms >= stuck_after_ms.max(MIN_LOST_AFTER_MS))
            .then(|| format!("the engine lost the request: it has reported being idle for {} s", idle_ms / 1_000))
    }

    /// Whether a leg is overdue on an endpoint that answers nothing while its peers do.
    pub(crate) fn is_ignored(&self, now: Mono, target: &Target) -> bool {
        let rank = self.watched(target.endpoint).and_then(|it| it.endpoints.get(usize::from(target.endpoint.rank)));
        rank.is_some_and(|rank| rank.silence.is_silent() && rank.silence.is_overdue(now, target.choice))
    }

    /// The reason, if any, to give up a response that has started but has been silent for `silent_ms`.
    pub fn death(&self, endpoint: EndpointId, is_pinned: bool, silent_ms: u64) -> Option<String> {
        let is_over_limit = |it: &&Engine| it.status.gives_up_requests() && silent_ms >= it.status.patience_ms();
        let engine = self.watched(endpoint).filter(is_over_limit)?;
        let rank = if is_pinned { engine.endpoints.get(usize::from(endpoint.rank)) } else { None };
        let states = engine.down_since.map(|_| engine.status.state).into_iter().chain(rank.map(|rank| rank.state));
        let state = states.into_iter().find(|state| matches!(state, State::Dead | State::Stuck))?;
        Some(format!("the engine {} is {}: {}", engine.contact.name, state.as_str(), engine.status.detail))
    }

    /// Whether an endpoint has lost a request by hanging, as opposed to aborting it or going to sleep.
    pub(crate) fn has_hung(&self, now: Mono, target: &Target) -> bool {
        let Some(engine) = self.by_id(target.endpoint.engine).filter(|it| !it.is_resting()) else { return false };
        let has_stopped = |rank: &Endpoint| {
            rank.state == State::Stuck || rank.idle_since.is_some_and(|since| now.ms_since(since) >= MIN_LOST_AFTER_MS)
        };
        engine.status.is_late || engine.endpoints.get(usize::from(target.endpoint.rank)).is_some_and(has_stopped)
    }

    /// Whether the engine has failed or is stopping, as opposed to being paused or up.
    pub(crate) fn is_going_away(&self, target: &Target) -> bool {
        self.by_id(target.endpoint.engine)
            .is_none_or(|it| it.status.is_crashed() && !it.status.is_paused || it.status.draining)
    }
}
