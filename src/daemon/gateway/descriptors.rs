//! Divides the process's file descriptors between clients and engines.

use std::sync::{Arc, Weak};
use std::time::Duration;

use seam_router::Input;

use super::state::Gateway;
use crate::server::ServerState;

pub(super) const MAX_CONNECTIONS: usize = 16_384;
/// The descriptors that are set aside for each engine. A poll reads up to five routes at once, and an output check
/// needs one more connection.
const PER_ENGINE: u64 = 6;
/// How often the engines are counted.
const RECOUNT_INTERVAL: Duration = Duration::from_secs(1);

/// The limit on client connections, given the process's limit on file descriptors.
///
/// The engines' descriptors and a sixteenth of the total are set aside, so that clients cannot make polls and other
/// outgoing calls fail. Clients keep at least an eighth, however many engines there are. Their part is halved, because
/// each client connection may need a second descriptor for the connection to its engine.
pub(super) fn max_connections(descriptors: Option<u64>, engines: usize) -> usize {
    let Some(descriptors) = descriptors else { return MAX_CONNECTIONS };
    let reserved = descriptors / 16 + PER_ENGINE * engines as u64;
    let for_clients = descriptors.saturating_sub(reserved).max(descriptors / 8);
    (for_clients / 2).min(MAX_CONNECTIONS as u64) as usize
}

/// Applies a limit on client connections to everything that derives from it.
pub(super) fn set_limits(gateway: &Gateway, server: &ServerState, connections: usize) {
    server.set_max_connections(connections);
    gateway.in_flight.set_capacity(connections);
    gateway.uploads.set_connections(connections);
    // One client may use 14/16 of the connections. Set the queue's limit below that, so that a full queue leaves
    // connections free for urgent requests. The gateway has to accept a request before it can tell from its class
    // whether it is urgent.
    gateway.cores.router.step(Input::RequestLimit(connections * 13 / 16));
}

/// Adjusts the limits as engines come and go, until the gateway is dropped.
pub(super) async fn follow_engines(gateway: Weak<Gateway>, server: Arc<ServerState>, descriptors: Option<u64>) {
    loop {
        tokio::time::sleep(RECOUNT_INTERVAL).await;
        let Some(gateway) = gateway.upgrade() else { return };
        let engines = gateway.cores.router.read(|fleet, _| fleet.engines.len());
        let connections = max_connections(descriptors, engines);
        if connections != server.max_connections() {
            tracing::info!(engines, max_connections = connections, "adjusted the limit on client connections");
            set_limits(&gateway, &server, connections);
        }
    }
}

#[cfg(test)]
mod tests {
    use seam_engines::EngineKind;

    use super::*;

    #[test]
    fn connections_are_limited_to_the_descriptors_that_the_engines_leave() {
        for (descriptors, engines, expected) in [
            (Some(20_000), 0, 9_375),
            (Some(20_000), 1_000, 6_375),
            (Some(1_024), 100, 180),
            (Some(1_024), 1_000, 64),
            (Some(65_536), 4_096, 16_384),
            (None, 4_096, 16_384),
        ] {
            assert_eq!(max_connections(descriptors, engines), expected, "{descriptors:?}, {engines}");
        }
    }

    #[test]
    fn an_engines_descriptors_cover_its_load_routes_its_list_of_models_and_a_check() {
        let load_routes = EngineKind::ALL.iter().map(|kind| kind.adapter().load_routes.len()).max().unwrap();
        assert_eq!(PER_ENGINE, load_routes as u64 + 2);
    }
}
