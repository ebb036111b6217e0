//! The capacity of an engine and its alternates, as inputs to the propagation risk score (PRS).

use seam_cores::policy::alternates::Alternates;
use seam_types::model::{Capacity, Role};

use super::endpoint::Endpoint;
use super::engine::Engine;
use super::registry::Engines;

impl Engine {
    pub fn sessions(&self) -> Capacity {
        let sum = |of: fn(&Endpoint) -> u32| self.endpoints.iter().map(of).fold(0, u32::saturating_add);
        let max_capacity = sum(|rank| rank.batch_limit().unwrap_or(rank.load.max_sessions)).max(1);
        Capacity { active_sessions: sum(Endpoint::batch_size), max_capacity, soft_fraction: 0.75 }
    }

    /// Counts the engines that could replace this one. `total` and `available` include this engine, so it is subtracted
    /// from them. An engine with several ranks is not subtracted, because its ranks can replace each other.
    pub fn alternates(&self, (total, available): (u32, u32)) -> Alternates {
        let own = u32::from(self.endpoints.len() <= 1);
        Alternates {
            total: total.saturating_sub(own),
            available: available.saturating_sub(own * u32::from(self.is_available())),
        }
    }
}

impl Engines {
    /// Counts the engines that have this role and the same model as `engine`. Returns the total and the number
    /// available.
    pub(crate) fn count_engines(&self, engine: &Engine, role: Role) -> (u32, u32) {
        let model = engine.base_model();
        let peers = self.iter().filter(|it| it.has_role(role) && it.base_model() == model);
        peers.fold((0, 0), |(total, available), it| (total + 1, available + u32::from(it.is_available())))
    }
}
