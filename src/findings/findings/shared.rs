//! Reports a fault that affects most paths as a single finding.

use std::collections::BTreeSet;

use seam_types::diagnosis::names;
use seam_types::diagnosis::{Diagnosis, Site, Topic};
use seam_types::model::NodeName;

use super::Findings;
use super::network::{at_site, likely_cause, on_rail};
use crate::Cell;
use crate::text::since;

type Pair<'a> = (&'a NodeName, &'a Cell);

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
        if self.report_recovery("the network between most hosts", &shared) {
            return others;
        }
        let symptom = if shared.iter().all(|(_, cell)| cell.lossy) { "lose packets" } else { "are slow" };
        let rail = on_rail(&shared);
        let since = since(shared.iter().filter_map(|(_, cell)| cell.since_ms).min(), self.mesh.now_ms);
        let line = format!("the paths of {} of {} host pairs {symptom}{rail}{since}", shared.len(), all.len());
        let mut evidence = format!("from {} to {}", names(&sources), names(&destinations));
        let figures = self.figures(&shared);
        if !figures.is_empty() {
            evidence = format!("{evidence}; the worst has {figures}");
        }
        let suspects =
            if sources.len() == 1 { format!("the NIC of {}", names(&sources)) } else { "a spine".to_owned() };
        let advice =
            format!("check what they share, such as {suspects}, a switch or other traffic; no drain would help");
        let found = Diagnosis::new(Topic::Paths, line).with_evidence(evidence).with_advice(advice);
        self.faults.push(at_site(found, Site::Most, &shared));
        others
    }

    /// Whether a pair says anything about the shared network. It does not if one of its hosts is gone, is drained or
    /// has a faulty NIC.
    fn is_witness(&self, (source, cell): &Pair<'_>) -> bool {
        let is_sound = |node: &NodeName| {
            let has_nic_fault = self.evidence.nics.get(node).and_then(|nics| likely_cause(nics)).is_some();
            self.is_reachable(node) && !self.is_drained(node) && !has_nic_fault
        };
        !cell.taken_out && is_sound(source) && is_sound(&cell.to)
    }
}
