//! The gateway's readiness check: whether it can route any request at all.

use super::{Engine, Fleet};
use crate::base::model::Role;

impl Fleet {
    /// Whether some request would be routed, now or after waiting for capacity. `is_local_allowed` is `gateway.local`.
    ///
    /// Engines that are full, ejected or late with their status count as able to serve. Otherwise all gateways would
    /// fail their readiness checks at once under load, and the requests that end these conditions would stop coming.
    pub(crate) fn can_serve(&self, is_local_allowed: bool) -> bool {
        let is_serving = |engine: &&Engine| engine.is_available() || engine.is_only_late(self.now);
        let serving = || self.engines.iter().filter(is_serving).filter(|engine| engine.has_any_model());
        let can_aggregate = |engine: &Engine| {
            let model = engine.base_model();
            let is_pool = || self.engines.iter().all(|other| other.status.is_pooled || !other.has_model(model));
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
