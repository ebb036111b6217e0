//! Test hooks for the real mesh cores: inject inputs that no correct host would send, and observe outputs.

use std::net::SocketAddr;
use std::sync::mpsc::Sender;

use super::node::Process;
use super::world::World;
use crate::base::model::Generation;
use crate::cores::host::Told;
use crate::cores::mesh::{Form, Input, Output};

/// The members that run an older release, and the observer of mesh outputs.
#[derive(Default)]
pub(super) struct Members {
    /// Hosts whose agents are of the first release.
    pub(super) first: std::collections::BTreeSet<usize>,
    watch: Option<Sender<(usize, Output)>>,
}

impl Members {
    /// Whether an exchange uses named encoding although one of its two hosts runs the first release, which can neither
    /// read nor send it.
    pub(super) fn do_not_understand(&self, one: usize, other: usize, bytes: &[u8]) -> bool {
        Form::of(bytes) == Form::Named && (self.first.contains(&one) || self.first.contains(&other))
    }
}

impl World {
    /// Injects an input into a host's mesh core at once, such as a corrupt packet or a false claim.
    pub fn mesh_hears(&mut self, node: usize, input: Input) {
        if self.process(node) == Process::Running {
            self.step(node, Told::Mesh(input));
        }
    }

    /// Starts a dead host's process with this generation, regardless of its clock and disk.
    pub fn start_in(&mut self, node: usize, generation: Generation) {
        self.start_life(node, Some(generation));
    }

    /// Sets whether a host's agent behaves like the first release, which neither sends nor understands messages in
    /// named encoding.
    pub fn set_first_release(&mut self, node: usize, is: bool) {
        if is {
            self.members.first.insert(node);
        } else {
            self.members.first.remove(&node);
        }
    }

    /// The address on which a host's mesh listens.
    #[must_use]
    pub fn mesh_address(node: usize) -> SocketAddr {
        super::mesh::address(node)
    }

    /// Sends every output of every mesh core to `watch` from now on, with the number of its host.
    pub fn watch_mesh(&mut self, watch: Sender<(usize, Output)>) {
        self.members.watch = Some(watch);
    }

    pub(super) fn show(&self, node: usize, output: &Output) {
        if let Some(watch) = &self.members.watch {
            // The receiver may have been dropped.
            let _ = watch.send((node, output.clone()));
        }
    }
}
