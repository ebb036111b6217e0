//! Publishes a decode host's load and state, as its ledger reports them, to its own policy and to the mesh.

use seam_types::model::{Generation, HostRecord, NodeName};

use super::{Step, Told};
use crate::ledger::{Ledger, Output, Stage};
use crate::{mesh, policy};

/// The publisher of one incarnation's load and host records.
#[derive(Clone, Debug)]
pub struct Headroom {
    node: NodeName,
    generation: Generation,
    host_record: HostRecord,
    /// The host record has been published at least once.
    has_published: bool,
}

impl Headroom {
    /// Creates the publisher, which starts from `host_record`.
    #[must_use]
    pub fn new(node: NodeName, generation: Generation, host_record: HostRecord) -> Self {
        Self { node, generation, host_record, has_published: false }
    }

    /// Appends the steps for one ledger output. Pass `ledger` as it is after producing that output. A response to a
    /// call adds no step: the caller sends it to whoever made that call.
    pub fn ledger_said(&mut self, ledger: &Ledger, output: Output, out: &mut Vec<Step>) {
        match output {
            Output::Load(record) => {
                let host_record = HostRecord {
                    recovering: ledger.is_recovering(),
                    engine_silent: ledger.engine_is_silent(),
                    ..self.host_record.clone()
                };
                self.publish(host_record, out);
                let node = self.node.clone();
                let generation = self.generation;
                let own = policy::Input::Load { node, generation, record: record.clone() };
                out.push(Step::Tell(Told::Policy(own)));
                out.push(Step::Tell(Told::Mesh(mesh::Input::PublishLoad(record))));
            }
            Output::Staged { lease, to: Some(Stage::Fenced) | None, .. } => out.push(Step::Void(lease)),
            Output::Staged { .. }
            | Output::Reply { .. }
            | Output::Opened { .. }
            | Output::Accepted { .. }
            | Output::Longest(_) => {}
        }
    }

    /// Publishes the host record, the first time and whenever it changes.
    fn publish(&mut self, host_record: HostRecord, out: &mut Vec<Step>) {
        let changed = host_record != self.host_record;
        self.host_record = host_record;
        let has_published = std::mem::replace(&mut self.has_published, true);
        if changed || !has_published {
            out.push(Step::Tell(Told::Mesh(mesh::Input::PublishHost(self.host_record.clone()))));
        }
        if changed {
            let node = self.node.clone();
            let generation = self.generation;
            let record = self.host_record.clone();
            out.push(Step::Tell(Told::Policy(policy::Input::Host { node, generation, record })));
        }
    }
}
