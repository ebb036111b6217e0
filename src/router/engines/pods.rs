//! Applies Kubernetes pod state, which neither an engine nor its agent knows, to the fleet.

use std::collections::BTreeSet;
use std::net::SocketAddr;

use seam_engines::EngineStatus;
use seam_types::model::NodeName;

use super::address::Address;
use super::registry::Engines;

impl Engines {
    /// Drains the engines at these addresses. An engine that leaves the set gets requests again after its next status.
    pub(crate) fn set_unready_pods(&mut self, sockets: BTreeSet<SocketAddr>) {
        for engine in self.all.iter_mut() {
            engine.reports_draining |= engine.address.sockets().any(|socket| sockets.contains(&socket));
            engine.status.draining |= engine.reports_draining;
        }
        self.unready_engines.retain(|socket, _| sockets.contains(socket));
        self.unready_pods = sockets;
    }

    pub(crate) fn is_unready_pod(&self, address: &Address) -> bool {
        address.sockets().any(|socket| self.unready_pods.contains(&socket))
    }

    /// The last status of the engine that the gateway lists under this name, whoever has reported it.
    pub fn status_of_direct(&self, name: &NodeName) -> Option<&EngineStatus> {
        Some(&self.by_id(*self.by_direct_name.get(name)?)?.status)
    }

    /// Lets the engine at `socket` finish its requests, and keeps the next pod at that address from inheriting its
    /// state. If an agent still reports the address, it counts as a new engine.
    pub(crate) fn retire_pod(&mut self, socket: SocketAddr) {
        let unlisted = self.all.iter_mut().filter(|engine| engine.direct_name.is_none());
        for engine in unlisted.filter(|engine| engine.address.sockets().any(|own| own == socket)) {
            engine.agent = None;
            engine.address = Address::default();
            engine.may_return = false;
            self.by_agent_name.retain(|_, id| *id != engine.id);
        }
    }
}
