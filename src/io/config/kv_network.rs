//! What the configuration says about the network that carries the engines' KV caches.

use super::{AgentConfig, RailConfig};
use crate::base::model::{DEFAULT_RAIL, Mover, Profile};
use crate::cores::routing::EngineRole;

/// The offset of the UDP port for probes from the mesh port. Rails take the offsets 1,000 and 2,000.
const PROBE_PORT_STEP: u16 = 3_000;

impl AgentConfig {
    /// Whether rails are no alternatives to each other. The reference profile keeps the prototype's rules.
    pub(crate) fn engines_choose_rails(&self) -> bool {
        self.transfer.mover == Mover::Engine && self.policy.profile == Profile::Mesh
    }

    /// A mesh on loopback has no network to find, and pooled engines transfer nothing.
    pub(crate) fn probes_kv_network(&self) -> bool {
        let has_transfers = self.hosted_engines().iter().any(|engine| engine.entry.role != EngineRole::Both);
        let is_wanted = !self.nics.kv.is_empty() || has_transfers && !self.mesh_host().is_loopback();
        is_wanted && self.engines_choose_rails() && self.nics.probes_per_s > 0
    }

    /// `nics.kv`, or else the ports that the engines list.
    pub(crate) fn kv_interfaces(&self) -> Vec<String> {
        if self.nics.kv.is_empty() {
            self.hosted_engines().into_iter().flat_map(|engine| engine.entry.nics).collect()
        } else {
            self.nics.kv.clone()
        }
    }

    /// The configured rails, without those on the mesh's address if any is elsewhere.
    pub(crate) fn kv_rails(&self) -> impl Iterator<Item = &RailConfig> {
        let mesh = self.mesh_host().ip();
        let is_elsewhere = move |rail: &RailConfig| !rail.bind.ip().is_unspecified() && Some(rail.bind.ip()) != mesh;
        let has_others = self.rails.iter().any(is_elsewhere);
        self.rails.iter().filter(move |rail| rail.name.as_str() != DEFAULT_RAIL && (is_elsewhere(rail) || !has_others))
    }

    /// The UDP port at which a decode host receives probes; 0 for any.
    pub(crate) fn kv_probe_port(&self) -> u16 {
        match self.mesh.bind.port() {
            0 => 0,
            port => port.checked_add(PROBE_PORT_STEP).unwrap_or(0),
        }
    }
}
