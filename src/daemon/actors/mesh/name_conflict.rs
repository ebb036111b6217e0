//! Node name conflicts: of two processes with the same name, the younger exits.
//!
//! A starting node asks its seeds whether its name is taken. If none responds in time it starts anyway, and may learn
//! of the other process only after it has joined.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use ractor::ActorRef;
use seam_io::net::Endpoint;
use seam_types::model::NodeName;
use tokio::sync::mpsc;
use tokio::time::timeout;

use super::actor::Shared;
use super::frames::MESSAGE_TIMEOUT;
use super::message::Message;
use super::seeds::{OwnAddrs, hello};

/// The period after startup in which a node checks for an older process with the same name. After this period, the node
/// assumes that any other process with its name is younger.
const JOIN_PHASE: Duration = Duration::from_secs(120);
/// Minimum interval between checks.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// Processes that started within this time of each other break the tie by address.
const TIE_MS: u64 = 1_000;

/// Checks reports of another process with this node's name.
pub(super) struct ConflictWatch {
    pub(super) me: NodeName,
    pub(super) own: OwnAddrs,
    pub(super) started: Instant,
    pub(super) endpoint: Endpoint,
    pub(super) actor: ActorRef<Message>,
    pub(super) shared: Arc<Shared>,
}

impl ConflictWatch {
    /// Contacts each reported address, and stops the mesh if an older process responds there.
    pub(super) async fn run(self, mut claims: mpsc::Receiver<SocketAddr>) {
        while let Some(addr) = claims.recv().await {
            if self.started.elapsed() > JOIN_PHASE {
                return;
            }
            if !self.own.contains(addr) && self.is_older(addr).await {
                let fault = format!("node.name: {} is already a mesh member, at {addr}, and started first", self.me);
                tracing::error!("{fault}");
                // This cannot fail, because no other task sets the fault.
                let _ = self.shared.fault.set(fault);
                return self.actor.stop(None);
            }
            tokio::time::sleep(CHECK_INTERVAL).await;
        }
    }

    /// Whether an older process with this node's name responds at `addr`.
    async fn is_older(&self, addr: SocketAddr) -> bool {
        let Ok(Ok(connection)) = timeout(MESSAGE_TIMEOUT, self.endpoint.connect(addr, Some(&self.me))).await else {
            return false;
        };
        let Ok(reply) = hello(&connection, &self.me).await else { return false };
        let age_ms = u64::try_from(self.started.elapsed().as_millis()).unwrap_or(u64::MAX);
        yields((age_ms, self.own.advertised), (reply.age_ms, addr))
    }
}

/// Whether this process must exit in favour of the other, given each one's uptime and address. Exactly one of the two
/// exits.
fn yields(mine: (u64, SocketAddr), theirs: (u64, SocketAddr)) -> bool {
    if mine.0.abs_diff(theirs.0) < TIE_MS { mine.1 > theirs.1 } else { mine.0 < theirs.0 }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn younger_process_yields_and_the_address_breaks_ties() {
        let at = |port| SocketAddr::from(([127, 0, 0, 1], port));
        for (mine, theirs) in [((100, at(1)), (5_000, at(2))), ((100, at(2)), (700, at(1)))] {
            assert!(yields(mine, theirs) && !yields(theirs, mine));
        }
    }
}
