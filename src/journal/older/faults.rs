//! Releases up to 0.8 stored the faults of a node's own paths as path reports from that node, with the kind of fault in
//! place of the chunk number.

use seam_cores::policy::{self, PathFault};
use seam_types::model::{Blame, NodeName};

use crate::{Entry, Input, Snapshot, Turn};

fn fault_of(chunk: u16) -> Option<PathFault> {
    match chunk {
        0 => Some(PathFault::Nic),
        1 => Some(PathFault::GrayPair),
        2 => Some(PathFault::OtherRail),
        3 => Some(PathFault::Blamed(Blame::Source)),
        4 => Some(PathFault::Blamed(Blame::Destination)),
        5 => Some(PathFault::Blamed(Blame::Between)),
        _ => None,
    }
}

/// Converts such reports in an entry of the journal of `node`.
pub(crate) fn convert(entry: &mut Entry, node: &NodeName) {
    match entry {
        Entry::Snapshot(Snapshot::Policy(policy)) => policy.refile_own_chunks(fault_of),
        Entry::Turn(Turn { input: Input::Policy(input), .. }) | Entry::Panicked(Input::Policy(input), _) => {
            if let policy::Input::Paths { observer, record } = input
                && observer == node
                && let Some(fault) = fault_of(record.chunk)
            {
                *input = policy::Input::Faults { fault, paths: std::mem::take(&mut record.paths) };
            }
        }
        _ => {}
    }
}
