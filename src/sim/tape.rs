//! Input logs ("tapes") of one simulated node's cores, for replay.

use seam_cores::host::Heard;
use seam_cores::{health, ledger, mesh, policy};
use seam_types::core::Now;

/// The maximum number of inputs kept for each core.
const MAX_INPUTS: usize = 1_000_000;

/// Every input of one node's cores since the run began, and every output, in order.
#[derive(Debug, Default)]
pub struct Tapes {
    /// The health core's log.
    pub health: Tape<health::Input, health::Output>,
    /// The policy's log.
    pub policy: Tape<policy::Input, policy::Output>,
    /// The ledger's log.
    pub ledger: Tape<ledger::Input, ledger::Output>,
    /// The mesh core's log.
    pub mesh: Tape<mesh::Input, mesh::Output>,
    /// External events that the host received, apart from its cores' inputs.
    pub host: Vec<(Now, Heard)>,
}

/// One core's inputs and outputs.
#[derive(Debug)]
pub struct Tape<I, O> {
    /// The inputs, with their times.
    pub inputs: Vec<(Now, I)>,
    /// The outputs.
    pub outputs: Vec<O>,
    /// The number of inputs that were dropped because the log was full.
    pub left_out: u64,
}

impl Tapes {
    /// Logs an external event, unless the log is full.
    pub(super) fn record_event(&mut self, now: Now, event: Heard) {
        if self.host.len() < MAX_INPUTS {
            self.host.push((now, event));
        }
    }
}

impl<I, O> Default for Tape<I, O> {
    fn default() -> Self {
        Self { inputs: Vec::new(), outputs: Vec::new(), left_out: 0 }
    }
}

impl<I: Clone, O: Clone> Tape<I, O> {
    /// Logs an input. Returns `false` if the log is full.
    pub(super) fn record_input(&mut self, now: Now, input: &I) -> bool {
        let fits = self.inputs.len() < MAX_INPUTS;
        if fits {
            self.inputs.push((now, input.clone()));
        } else {
            self.left_out += 1;
        }
        fits
    }
}
