//! Test hooks for the real mesh cores: inject inputs that no correct host would send, and observe outputs.

use std::net::SocketAddr;
use std::sync::mpsc::Sender;

use seam_cores::host::Told;
use seam_cores::mesh::{Input, Output};
use seam_types::model::Generation;

use super::World;
use crate::network::mesh_address;
use crate::node::Process;

impl World {
    /// Injects an input into a host's mesh core at once, such as a corrupt packet or a false claim.
    pub fn mesh_hears(&mut self, node: usize, input: Input) {
        if self.process(node) == Process::Running {
            self.step(node, Told::Mesh(input));
        }
    }

    /// Starts a dead host's process with this generation, regardless of its clock and disk.
    pub fn start_in(&mut self, node: usize, generation: Generation) {
        self.start_incarnation(node, Some(generation));
    }

    /// The address on which a host's mesh listens.
    #[must_use]
    pub fn mesh_address(node: usize) -> SocketAddr {
        mesh_address(node)
    }

    /// Sends every output of every mesh core to `watch` from now on, with the number of its host.
    pub fn watch_mesh(&mut self, watch: Sender<(usize, Output)>) {
        self.mesh_watch = Some(watch);
    }

    /// Sends a mesh output to the observer, if there is one.
    pub(super) fn notify_mesh_watch(&self, node: usize, output: &Output) {
        if let Some(watch) = &self.mesh_watch {
            // The receiver may have been dropped.
            let _ = watch.send((node, output.clone()));
        }
    }
}
