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

#[cfg(test)]
mod tests {
    use seam_types::core::Now;
    use seam_types::model::PathsRecord;

    use super::*;

    fn converted(observer: &str, chunk: u16) -> policy::Input {
        let record = PathsRecord { chunk, paths: Vec::new() };
        let input = policy::Input::Paths { observer: observer.parse().unwrap(), record };
        let mut entry = Entry::Panicked(Input::Policy(input), Now::default());
        convert(&mut entry, &"p0".parse().unwrap());
        let Entry::Panicked(Input::Policy(input), _) = entry else { panic!("{entry:?}") };
        input
    }

    #[test]
    fn only_the_chunks_of_the_node_itself_become_faults() {
        let fault = PathFault::Blamed(Blame::Destination);
        assert_eq!(converted("p0", 4), policy::Input::Faults { fault, paths: Vec::new() });
        assert!(matches!(converted("p1", 4), policy::Input::Paths { .. }));
    }
}
