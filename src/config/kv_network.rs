//! The settings for the network that carries the engines' KV caches.

use seam_router::EngineRole;
use seam_types::model::{DEFAULT_RAIL, Mover, Profile};

use super::{Config, RailConfig};

/// The offset from the mesh port to the UDP port for probes. Rails already use the offsets 1,000 and 2,000.
const PROBE_PORT_STEP: u16 = 3_000;

impl Config {
    /// Whether the engines choose the rail for each transfer, so that Seam cannot use one rail as an alternative to
    /// another. Always false for the reference profile, which keeps the prototype's rules.
    pub fn engines_choose_rails(&self) -> bool {
        self.transfer.mover == Mover::Engine && self.policy.profile == Profile::Mesh
    }

    /// Whether this agent probes the KV network. There are two cases in which it probes only if `nics.kv` is set: when
    /// the mesh is on loopback, where there is no network to discover, and when all its engines are aggregated and so
    /// transfer nothing.
    pub fn probes_kv_network(&self) -> bool {
        let has_transfers = self.hosted_engines().iter().any(|engine| engine.entry.role != EngineRole::Both);
        let is_wanted = !self.nics.kv.is_empty() || has_transfers && !self.mesh_host().is_loopback();
        is_wanted && self.engines_choose_rails() && self.nics.probes_per_s > 0
    }

    /// The names of the NICs that carry KV caches: `nics.kv` if it is set, or else the `nics` of the hosted engines.
    pub fn kv_interfaces(&self) -> Vec<String> {
        if self.nics.kv.is_empty() {
            self.hosted_engines().into_iter().flat_map(|engine| engine.entry.nics).collect()
        } else {
            self.nics.kv.clone()
        }
    }

    /// The configured rails that belong to the KV network. If any rail has an address other than the mesh's, the rails
    /// on the mesh's address are left out.
    pub fn kv_rails(&self) -> impl Iterator<Item = &RailConfig> {
        let mesh = self.mesh_host().ip();
        let is_elsewhere = move |rail: &RailConfig| !rail.bind.ip().is_unspecified() && Some(rail.bind.ip()) != mesh;
        let has_others = self.rails.iter().any(is_elsewhere);
        self.rails.iter().filter(move |rail| rail.name.as_str() != DEFAULT_RAIL && (is_elsewhere(rail) || !has_others))
    }

    /// The UDP port at which a decode host receives probes; 0 picks a free port.
    pub fn kv_probe_port(&self) -> u16 {
        match self.mesh.bind.port() {
            0 => 0,
            port => port.checked_add(PROBE_PORT_STEP).unwrap_or(0),
        }
    }
}
