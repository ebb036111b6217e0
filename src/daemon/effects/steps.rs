//! Performs the steps that [`host`](seam_cores::host) derives from the cores' outputs.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, PoisonError};

use seam_cores::host::directory::Directory;
use seam_cores::host::{Step, Told};
use seam_cores::mesh::{self, MeshEvent, chunk_paths};
use seam_cores::policy::{self, PathFault};
use seam_findings::Kind;
use seam_types::model::{Blame, NodeName, ObservedPath, PathHealth, PathsRecord};
use tokio::sync::{Semaphore, mpsc};

use super::lease_calls;
use crate::actors::handles::Cores;
use crate::actors::ledger::Inbound;
use crate::clock::wall_ms;
use crate::console::Console;
use crate::store::{Event, Store};
use crate::traffic::state::TrafficState;

/// Maximum queued mesh events.
pub(crate) const MAX_EVENTS: usize = 65_536;
/// The maximum number of lease calls that may be pausing between attempts. Beyond this number, a call is dropped when
/// it would first have to pause.
const MAX_CALLS_IN_BACKOFF: usize = 1_024;

/// Applies mesh events to the directory until the mesh stops.
pub(crate) async fn follow(executor: Arc<Executor>, directory: Directory, mut events: mpsc::Receiver<MeshEvent>) {
    let shared = executor.cores.directory.get_or_init(|| directory.into());
    let mut steps = Vec::new();
    while let Some(event) = events.recv().await {
        if let MeshEvent::Host { node, record, .. } = &event {
            executor.console.orders.insert_published(node, &record.orders);
        }
        shared.write().unwrap_or_else(PoisonError::into_inner).mesh_said(event, &mut steps);
        executor.execute(steps.drain(..));
    }
}

/// Everything that a step can act on.
pub(crate) struct Executor {
    pub(super) cores: Arc<Cores>,
    pub(super) store: Arc<Store>,
    pub(super) console: Arc<Console>,
    pub(super) inbound: Arc<Inbound>,
    traffic: Arc<TrafficState>,
    /// One permit per lease call in backoff.
    backoff_permits: Arc<Semaphore>,
    unhealthy_paths: Mutex<UnhealthyPaths>,
}

/// This host's unhealthy paths, grouped by the source of the evidence. They are published as a single list.
#[derive(Default)]
struct UnhealthyPaths {
    measured: Vec<PathsRecord>,
    over_faulty_nics: Vec<ObservedPath>,
    of_gray_pairs: Vec<ObservedPath>,
}

impl Executor {
    pub(crate) fn new(
        cores: Arc<Cores>,
        store: Arc<Store>,
        console: Arc<Console>,
        inbound: Arc<Inbound>,
        traffic: Arc<TrafficState>,
    ) -> Self {
        let backoff_permits = Arc::new(Semaphore::new(MAX_CALLS_IN_BACKOFF));
        Self { cores, store, console, inbound, traffic, backoff_permits, unhealthy_paths: Mutex::default() }
    }

    /// Performs the steps in order. Lease calls are spawned.
    pub(crate) fn execute(&self, steps: impl Iterator<Item = Step>) {
        for step in steps {
            match step {
                Step::Tell(message) => self.deliver(message),
                Step::Offer(input) => self.cores.offer_to_policy(input),
                Step::Call(call) => {
                    _ = tokio::spawn(lease_calls::run(self.cores.clone(), self.backoff_permits.clone(), call))
                }
                Step::Stop { transfer, lease, cancelled } => {
                    if let Some(transfers) = self.traffic.transfers.get() {
                        transfers.stop(transfer, lease, cancelled);
                    }
                }
                Step::Void(lease) => self.inbound.landings.stop(&lease),
                Step::Canary(canary) => {
                    tracing::info!(
                        path = %canary.path, bytes = canary.bytes,
                        "transfers on this path failed or were slow; testing it with a bulk probe"
                    );
                    self.traffic.hint(|hints, _| hints.canary(canary));
                }
                Step::Used(path) => self.traffic.path_used(&path),
                Step::Member { node, generation, alive } => {
                    let (state, left) = if alive { ("alive", false) } else { ("down", self.cores.has_left(&node)) };
                    self.store.publish(&Event::Member { ts: wall_ms(), node: &node, generation, state, left });
                    if !alive {
                        let how = if left { "left" } else { "went down" };
                        self.console.history.record_shared(&node, Kind::Gone, format!("{node} {how}"));
                        self.traffic.closed_ports.forget(&node);
                    }
                    if let Some(rails) = self.traffic.rails.get() {
                        rails.forget(&node);
                    }
                }
            }
        }
    }

    /// Reports all paths that cross a faulty NIC of this host, `node`. Each report goes to the policy on the path's
    /// source host.
    pub(crate) fn report_nic_paths(&self, node: NodeName, paths: Vec<ObservedPath>) {
        let (outgoing, incoming) = paths.into_iter().partition(|report| report.path.source == node);
        self.cores.send_to_policy(policy::Input::Faults { fault: PathFault::Nic, paths: outgoing });
        self.publish_paths(|all| all.over_faulty_nics = incoming);
    }

    /// Reports the paths from this host on which the engines' KV transfers are gray. The report goes to the
    /// local policy, the metrics and the mesh.
    pub(crate) fn report_gray_pairs(&self, gray: Vec<(ObservedPath, Option<Blame>)>) {
        let (mut paths, blames): (Vec<_>, Vec<_>) = gray.into_iter().unzip();
        self.cores.metrics.limit_paths(paths.iter().map(|it| (it.path.clone(), it.health)).collect());
        // Clear the transfers' latency and jitter. Otherwise the policies of this and other members would compare them
        // with limits that are meant for probes.
        for ObservedPath { health, .. } in &mut paths {
            health.p99_latency_ms = 0.0;
            health.jitter_ms = 0.0;
        }
        for &blame in Blame::ALL {
            let blamed = paths.iter().zip(&blames).filter(|(_, of_path)| **of_path == Some(blame));
            let paths = blamed.map(|(path, _)| path.clone()).collect();
            self.cores.send_to_policy(policy::Input::Faults { fault: PathFault::Blamed(blame), paths });
        }
        self.cores.send_to_policy(policy::Input::Faults { fault: PathFault::GrayPair, paths: paths.clone() });
        self.publish_paths(|all| all.of_gray_pairs = paths);
    }

    fn publish_paths(&self, change: impl FnOnce(&mut UnhealthyPaths)) {
        // Publish under the lock, so that the newest list comes last.
        let mut all = self.unhealthy_paths.lock().unwrap_or_else(PoisonError::into_inner);
        change(&mut all);
        let Some(mesh) = self.cores.mesh.get() else { return };
        if all.over_faulty_nics.is_empty() && all.of_gray_pairs.is_empty() {
            return mesh.publish_paths(all.measured.clone());
        }
        let measured = all.measured.iter().flat_map(|chunk| &chunk.paths);
        let mut outgoing = BTreeMap::new();
        for ObservedPath { path, health } in measured.chain(&all.of_gray_pairs) {
            outgoing
                .entry(path)
                .and_modify(|known: &mut PathHealth| *known = known.limited_by(health))
                .or_insert(*health);
        }
        let outgoing = outgoing.into_iter().map(|(path, health)| ObservedPath { path: path.clone(), health });
        mesh.publish_paths(chunk_paths(&Vec::from_iter(outgoing.chain(all.over_faulty_nics.iter().cloned()))));
    }

    fn deliver(&self, message: Told) {
        match message {
            Told::Mesh(mesh::Input::PublishPaths(chunks)) => self.publish_paths(|all| all.measured = chunks),
            Told::Health(input) => self.cores.send_to_health(input),
            Told::Policy(input) => self.cores.send_to_policy(input),
            Told::Ledger(input) => self.cores.send_to_ledger(input),
            Told::Mesh(input) => {
                if let Some(mesh) = self.cores.mesh.get() {
                    mesh.publish(input);
                }
            }
        }
    }
}
