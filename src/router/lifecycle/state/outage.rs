//! Keeps accepted work waiting while all engines of its model restart, or while they change their weights.
//!
//! A request is *accepted* once it has waited for capacity, or has been on an engine that went away. A request that
//! arrives during an outage is refused at once instead, so that its client or a load balancer can try elsewhere. It
//! waits too if the outage may be the gateway's own doing, because it has sent a suspect to the engine again.

use seam_types::core::Mono;

use super::RequestState;
use crate::engines::{Engine, Purpose};
use crate::fleet::Fleet;
use crate::health::{EndpointHealth, NOTICED_WITHIN_MS, Problem};
use crate::placement::Exclusions;

/// How long an engine that has gone away is expected back, in milliseconds. A large model takes minutes to load.
const RESTART_MS: u64 = 600_000;

impl RequestState {
    /// Whether no engine or pair can serve the request now, but one is expected back. `failed` holds the exclusions of
    /// both legs. A gateway that is stopping does not wait, because its engines may be stopping with it.
    pub(super) fn awaits_restart(&self, fleet: &Fleet, failed: [&Exclusions; 2]) -> bool {
        let poison = &fleet.health.poison;
        if !self.is_accepted && poison.is_empty() || fleet.queue.is_closed || self.has_live_route(fleet, failed) {
            return false;
        }
        if !self.is_accepted && !fleet.engines.iter().any(|it| it.serves(&self.demand) && poison.has_suspect_of(it.id))
        {
            return false;
        }
        let departed_at = self.demand.model.as_deref().and_then(|model| fleet.engines.catalog.departed_at(model));
        let mut gone = fleet.engines.iter().filter(|it| it.serves(&self.demand) && self.is_gone(fleet, failed, it));
        is_recent(fleet, departed_at) || gone.any(|engine| is_recent(fleet, engine.serving_at))
    }

    /// Whether the request has no pair only because some engines have new weights, and their partners not yet.
    pub(super) fn awaits_weight_update(&self, fleet: &Fleet) -> bool {
        self.demand.unsplittable.is_none()
            && fleet.engines.has_only_unpaired_prefill(&self.demand)
            && fleet.engines.iter().any(|it| it.serves(&self.demand) && is_recent(fleet, it.weights_changed_at))
    }

    fn has_live_route(&self, fleet: &Fleet, failed: [&Exclusions; 2]) -> bool {
        let demand = &self.demand;
        let live = fleet.engines.iter().filter(|engine| {
            engine.serves(demand)
                && !self.is_gone(fleet, failed, engine)
                && !self.shares_outage(fleet, engine)
                && !gives_wrong_output(fleet, engine)
        });
        let may_aggregate = self.rules.allows_aggregated(fleet, demand);
        for engine in live.clone() {
            if may_aggregate && engine.can_aggregate(demand, 0) {
                return true;
            }
            if demand.unsplittable.is_none()
                && engine.can_prefill(demand, 0)
                && live.clone().any(|decode| decode.can_decode(demand) && engine.pairs_with(decode, demand, 0))
            {
                return true;
            }
        }
        false
    }

    /// Whether an engine that cannot continue this broken stream may have failed together with the stream's own. One that
    /// has stayed up ends the stream's wait, because it can serve the client's retry.
    fn shares_outage(&self, fleet: &Fleet, engine: &Engine) -> bool {
        let Some((author, lost_at)) = self.history.author.zip(self.retries.connection_lost_at) else { return false };
        self.history.broken_by.is_some()
            && !author.is_like(engine, &self.demand)
            && (fleet.now.ms_since(lost_at) < NOTICED_WITHIN_MS || engine.up_since > lost_at)
    }

    /// Whether an engine is down, drained or still loading. An engine that the request has just lost counts as down
    /// until its polls have had time to show that.
    fn is_gone(&self, fleet: &Fleet, failed: [&Exclusions; 2], engine: &Engine) -> bool {
        // An engine with other weights is excluded from a stream without having failed.
        let has_failed = failed.iter().any(|leg| leg.covers_engine(engine.id))
            && self.history.author.is_none_or(|author| author.is_like(engine, &self.demand));
        let is_unconfirmed =
            self.retries.connection_lost_at.is_some_and(|at| fleet.now.ms_since(at) < NOTICED_WITHIN_MS);
        !engine.is_available()
            || engine.status.is_loading
            || has_failed && (is_unconfirmed || engine.status.is_crashed())
    }
}

fn gives_wrong_output(fleet: &Fleet, engine: &Engine) -> bool {
    let wrong = EndpointHealth::Out(Problem::Wrong);
    engine.ranks().all(|rank| fleet.health.of_leg(fleet.now, rank, Purpose::Aggregated) == wrong)
}

fn is_recent(fleet: &Fleet, time: Option<Mono>) -> bool {
    time.is_some_and(|time| fleet.now.ms_since(time) < RESTART_MS)
}
