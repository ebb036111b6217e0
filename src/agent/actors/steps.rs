//! Performs the steps that [`host`](crate::cores::host) derives from the cores' outputs.

use std::sync::{Arc, PoisonError};

use tokio::sync::mpsc;

use crate::agent::actors::lease_calls;
use crate::agent::clock::wall_ms;
use crate::agent::links::Links;
use crate::agent::store::Event;
use crate::base::model::NodeName;
use crate::cores::console::Kind;
use crate::cores::host::directory::Directory;
use crate::cores::host::{Step, Told};
use crate::cores::mesh::MeshEvent;

/// Maximum queued mesh events.
pub(crate) const MAX_EVENTS: usize = 65_536;

/// Applies mesh events to the directory until the mesh stops.
pub(crate) async fn follow(links: Arc<Links>, directory: Directory, mut events: mpsc::Receiver<MeshEvent>) {
    let known = links.directory.get_or_init(|| directory.into());
    let mut steps = Vec::new();
    while let Some(event) = events.recv().await {
        if let MeshEvent::Host { node, record, .. } = &event {
            links.read_orders(node, &record.orders);
        }
        known.write().unwrap_or_else(PoisonError::into_inner).mesh_said(event, &mut steps);
        links.carry_out(steps.drain(..));
    }
}

impl Links {
    /// Performs the steps in order. Lease calls are spawned.
    pub(crate) fn carry_out(self: &Arc<Self>, steps: impl Iterator<Item = Step>) {
        for step in steps {
            match step {
                Step::Tell(told) => self.tell(told),
                Step::Offer(input) => self.offer_policy(input),
                Step::Call(call) => _ = tokio::spawn(lease_calls::make(self.clone(), call)),
                Step::Stop { transfer, lease, cancelled } => {
                    if let Some(transfers) = self.transfers.get() {
                        transfers.stop(transfer, lease, cancelled);
                    }
                }
                Step::Void(lease) => self.landings.stop(&lease),
                Step::Canary(canary) => {
                    tracing::info!(
                        path = %canary.path, bytes = canary.bytes,
                        "transfers failed on this path; sending a canary"
                    );
                    self.hint(|hints, _| hints.canary(canary));
                }
                Step::Used(path) => self.path_used(&path),
                Step::Member { node, generation, alive } => {
                    let (state, left) = if alive { ("alive", false) } else { ("down", self.has_left(&node)) };
                    self.store.tell(&Event::Member { ts: wall_ms(), node: &node, generation, state, left });
                    if !alive {
                        let how = if left { "left" } else { "went" };
                        self.console.memory.saw(&node, Kind::Gone, format!("{node} {how}"));
                        self.closed_ports.forget(&node);
                    }
                    if let Some(rails) = self.rails.get() {
                        rails.forget(&node);
                    }
                }
            }
        }
    }

    /// Whether a member recently left the mesh cleanly.
    pub(crate) fn has_left(&self, node: &NodeName) -> bool {
        self.mesh.get().is_some_and(|mesh| mesh.has_left(node))
    }

    fn tell(&self, told: Told) {
        match told {
            Told::Health(input) => self.tell_health(input),
            Told::Policy(input) => self.tell_policy(input),
            Told::Ledger(input) => self.tell_ledger(input),
            Told::Mesh(input) => {
                if let Some(mesh) = self.mesh.get() {
                    mesh.publish(input);
                }
            }
        }
    }
}
