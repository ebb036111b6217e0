//! Reports a fault that affects most paths as a single finding.

use std::collections::BTreeSet;

use seam_types::diagnosis::{Site, Symptom, names};
use seam_types::model::NodeName;

use super::Findings;
use super::network::{Pair, likely_cause, only_rail};

impl<'a> Findings<'a> {
    /// Reports one shared cause if most pairs of hosts are bad, and no single host explains them. Draining hosts would
    /// only remove capacity then. Returns the pairs that this finding does not cover.
    pub(super) fn report_shared_fault(&mut self, bad: Vec<Pair<'a>>) -> Vec<Pair<'a>> {
        let all: Vec<Pair<'_>> = self.cells().filter(|pair| self.is_witness(pair)).collect();
        let (shared, others): (Vec<_>, Vec<_>) = bad.iter().copied().partition(|pair| self.is_witness(pair));
        let sources: BTreeSet<&NodeName> = shared.iter().map(|(source, _)| *source).collect();
        let destinations: BTreeSet<&NodeName> = shared.iter().map(|(_, cell)| &cell.to).collect();
        // A single host is at fault if it belongs to every bad pair, and some pairs without that host are good.
        let explains_all = |node: &&NodeName| {
            let is_end = |(source, cell): &Pair<'_>| source == node || cell.to == **node;
            shared.iter().all(is_end) && !all.iter().all(is_end)
        };
        if 2 * shared.len() <= all.len() || destinations.len() < 2 || sources.iter().any(explains_all) {
            return bad;
        }
        let symptom = Symptom::MostPathsBad {
            rail: only_rail(&shared),
            is_lossy: shared.iter().all(|(_, cell)| cell.lossy),
            bad: shared.len(),
            all: all.len(),
            sender: if sources.len() == 1 { sources.first().copied().cloned() } else { None },
        };
        if let Some(fault) = self.report_cells(Site::Most, symptom, &shared) {
            let worst = if fault.figures.is_empty() { "" } else { "; the worst has " };
            fault.figures = format!("from {} to {}{worst}{}", names(&sources), names(&destinations), fault.figures);
        }
        others
    }

    /// Whether a pair says anything about the shared network. It does not if one of its hosts is gone, is drained or
    /// has a faulty NIC.
    fn is_witness(&self, (source, cell): &Pair<'_>) -> bool {
        let is_sound = |node: &NodeName| {
            let has_nic_fault = self.mesh.nics.get(node).and_then(|nics| likely_cause(nics)).is_some();
            self.is_reachable(node) && !self.is_drained(node) && !has_nic_fault
        };
        !cell.taken_out && is_sound(source) && is_sound(&cell.to)
    }
}
