//! The findings about the paths between agents, and about their hosts' NICs.

use std::collections::{BTreeMap, BTreeSet};

use seam_cores::nics::Nic;
use seam_types::diagnosis::{Diagnosis, NetworkFault, Sensor, Site, Topic, names};
use seam_types::model::{Action, Blame, NodeName};

use super::{Findings, Level, MAX_FINDINGS, OTHERS_FOR};
use crate::text::since;
use crate::{Cell, CellReading, Condition, Host, OrderRequest, Report};

const CHECK_NIC: &str = "check its cable, switch port and slot; seamctl engines shows the ranks that use it";

impl<'a> Findings<'a> {
    /// Every cell of the matrix, with its source.
    pub(super) fn cells(&self) -> impl Iterator<Item = (&'a NodeName, &'a Cell)> + use<'a> {
        self.mesh.rows.iter().flat_map(|row| row.cells.iter().map(move |cell| (&row.source, cell)))
    }

    /// Reports the bad paths. If a host is blamed, one finding covers all of its paths. Every other bad path gets its
    /// own finding. A frozen agent (one that is short of CPU time) cannot measure latency, so its paths are reported
    /// only if they lose packets.
    pub(super) fn paths(&mut self, reports: &BTreeMap<&NodeName, &Report>) {
        let cells =
            self.cells().filter(|(source, cell)| cell.lossy || reports.get(source).is_none_or(|report| !report.frozen));
        let bad = cells.filter(|(_, cell)| cell.is_bad() && self.is_reachable(&cell.to));
        // Skip a path that the agent considers bad only on a gateway's word. The gateway's own findings cover that
        // fault. They are also more current, because the agent remembers the fault a little longer than the gateway
        // does.
        let has_gateway = !self.evidence.coverage.is_empty() || self.transfer_faults().next().is_some();
        let bad =
            bad.filter(|(source, cell)| !(has_gateway && self.reading(source, cell).is_some_and(|it| it.is_reported)));
        let bad: Vec<_> = bad.filter(|(source, cell)| !self.has_kv_network_fault(source, cell)).collect();
        let bad = self.report_shared_fault(bad);
        let mut blamed: BTreeMap<(&NodeName, Blame), Vec<(&NodeName, &Cell)>> = BTreeMap::new();
        for &(source, cell) in &bad {
            let (blame, node, partner) = match cell.blame {
                Some(Blame::Destination) => (Blame::Destination, &cell.to, source),
                Some(Blame::Source) => (Blame::Source, source, &cell.to),
                Some(Blame::Between) | None => continue,
            };
            // Do not blame a host for its path to a drained partner, because maintenance on the partner may be the
            // cause.
            if self.is_drained(node) || !self.is_drained(partner) {
                blamed.entry((node, blame)).or_default().push((source, cell));
            }
        }
        for (&(node, blame), cells) in &blamed {
            self.blamed_host(node, blame, cells);
        }
        self.nics();
        let is_reported =
            |source, to| [(source, Blame::Source), (to, Blame::Destination)].iter().any(|it| blamed.contains_key(it));
        let mut unattributed: Vec<_> = bad.iter().filter(|(source, cell)| !is_reported(*source, &cell.to)).collect();
        unattributed.sort_by_key(|(_, cell)| std::cmp::Reverse(cell.state));
        unattributed.into_iter().take(MAX_FINDINGS).for_each(|(source, cell)| self.path(source, cell));
    }

    pub(super) fn is_reachable(&self, node: &NodeName) -> bool {
        self.mesh.host(node).is_some_and(|host| !matches!(host.condition, Condition::Down | Condition::Unanswered))
    }

    /// The faults that gateways have found in the engines' KV transfers. Gateways know about ranks and racks, so they
    /// locate a fault more precisely than agents do.
    pub(super) fn transfer_faults(&self) -> impl Iterator<Item = &Diagnosis> {
        self.evidence.diagnoses.iter().filter(|it| it.topic == Topic::Paths)
    }

    /// Whether an agent has diagnosed a KV network fault of this pair or of one of its hosts. Such a fault already
    /// explains the path's state, unless the path is unusable and the fault only delays transfers.
    fn has_kv_network_fault(&self, source: &NodeName, cell: &Cell) -> bool {
        let mut faults = self.evidence.diagnoses.iter().filter(|it| it.topic == Topic::KvNetwork);
        faults.any(|fault| {
            (cell.state.carries() || fault.loses_transfers())
                && fault.parts.iter().all(|part| part == source || *part == cell.to)
        })
    }

    /// Reports each faulty NIC, the slowest first. Only a NIC that may carry KV caches can explain its host's paths.
    fn nics(&mut self) {
        let mut faults = Vec::new();
        for (node, nics) in &self.evidence.nics {
            for nic in nics {
                let Some(fault) = &nic.fault else { continue };
                let line = format!("{} on {node} {fault}{}", nic.name, since(nic.since_ms, self.mesh.now_ms));
                let mut found = Diagnosis::new(Topic::Paths, line).with_advice(CHECK_NIC).with_alert("SeamNicFault");
                found.drained = self.drained_among([node]);
                if likely_cause(nics) == Some(nic) {
                    let site = Site::Host(node.clone());
                    found = found.in_network(NetworkFault::new(site, Sensor::Nic, false));
                }
                faults.push((nic.bandwidth_ratio.unwrap_or(1.0), found));
            }
        }
        faults.sort_by(|one, other| one.0.total_cmp(&other.0));
        self.faults.extend(faults.into_iter().map(|(_, found)| found));
    }

    fn reading(&self, source: &NodeName, cell: &Cell) -> Option<&CellReading> {
        self.evidence.readings.get(source)?.get(&cell.to)
    }

    /// The figures of the worst of these cells. If only some of them are unusable, those are named.
    pub(super) fn figures(&self, cells: &[(&NodeName, &Cell)]) -> String {
        let readings = cells.iter().filter_map(|(source, cell)| self.reading(source, cell));
        let worst = readings.max_by(|one, other| one.gfs.total_cmp(&other.gfs));
        let mut figures = Vec::from_iter(worst.map(|it| format!("{}, GFS {:.2}", it.cause, it.gfs)));
        let unusable = Vec::from_iter(cells.iter().filter(|(_, cell)| !cell.state.carries()));
        if !unusable.is_empty() && unusable.len() < cells.len() {
            figures.push(format!("unusable: {}", names(unusable.iter().map(|(source, cell)| path_name(source, cell)))));
        }
        figures.join("; ")
    }

    /// If all of `cells` are recovering, adds a notice that `what` is recovering and returns true.
    pub(super) fn report_recovery(&mut self, what: &str, cells: &[(&NodeName, &Cell)]) -> bool {
        let is_recovering =
            cells.iter().all(|(source, cell)| self.reading(source, cell).is_some_and(|it| it.is_recovering));
        if is_recovering {
            let found =
                Diagnosis::new(Topic::Paths, format!("{what} is recovering")).with_evidence(self.figures(cells));
            self.add(Level::Notice, found.with_advice("wait; it is restored automatically"), None);
        }
        is_recovering
    }

    fn blamed_host(&mut self, node: &NodeName, blame: Blame, cells: &[(&NodeName, &Cell)]) {
        let site = if blame == Blame::Source { Site::From(node.clone()) } else { Site::To(node.clone()) };
        let network = format!("the network {site}");
        if self.report_recovery(&network, cells) {
            return;
        }
        let symptom = if cells.iter().all(|(_, cell)| cell.lossy) { "loses packets" } else { "is slow" };
        let since = since(cells.iter().filter_map(|(_, cell)| cell.since_ms).min(), self.mesh.now_ms);
        let found = Diagnosis::new(Topic::Paths, format!("{network} {symptom}{}{since}", on_rail(cells)))
            .with_evidence(self.figures(cells))
            .with_advice("check its NIC and its link");
        let found = at_site(found, site, cells);
        let wants_drain = cells.iter().any(|(_, cell)| cell.only_rail.is_none());
        self.faults.push(Diagnosis { wants_drain, ..found });
    }

    /// Whether `source` can still send if this cell's worst path is taken out.
    fn has_other_route(&self, source: &NodeName, cell: &Cell) -> bool {
        let is_usable = |other: &Cell| {
            !other.is_bad() && !other.taken_out && self.mesh.host(&other.to).is_some_and(Host::takes_work)
        };
        cell.only_rail.is_some() || self.cells().any(|(from, other)| from == source && is_usable(other))
    }

    fn path(&mut self, source: &NodeName, cell: &Cell) {
        let path = path_name(source, cell);
        let since = since(cell.since_ms, self.mesh.now_ms);
        if self.report_recovery(&path, &[(source, cell)]) {
            return;
        }
        let check = match cell.blame {
            Some(_) => "check the network between them",
            None => "check both hosts' links, as there are too few other hosts to locate the fault",
        };
        let state = if cell.state.carries() { "gray" } else { "unusable" };
        let site = Site::Pair { from: source.clone(), to: cell.to.clone() };
        let found = Diagnosis::new(Topic::Paths, format!("{path} is {state}{since}"))
            .with_evidence(self.figures(&[(source, cell)]))
            .with_advice(check);
        self.faults.push(at_site(found, site, &[(source, cell)]));
    }

    /// The order that takes a gray path between two agents out of service, if its source has another route.
    pub(super) fn take_out(&self, diagnosis: &Diagnosis) -> Option<OrderRequest> {
        let Some(NetworkFault { site: Site::Pair { from, to }, sensor: Sensor::Paths, is_lost: false, .. }) =
            &diagnosis.network
        else {
            return None;
        };
        let (_, cell) = self.cells().find(|(source, cell)| *source == from && cell.to == *to)?;
        if self.evidence.is_watching() || !self.has_other_route(from, cell) {
            return None;
        }
        let ttl = Some(OTHERS_FOR.to_owned());
        Some(OrderRequest { path: Some(path_name(from, cell)), ttl, ..OrderRequest::of(Action::TakeOut) })
    }
}

fn path_name(source: &NodeName, cell: &Cell) -> String {
    let rail = cell.only_rail.as_ref().map(|rail| format!("/{rail}")).unwrap_or_default();
    format!("{source}>{}{rail}", cell.to)
}

/// Completes the diagnosis of these cells with their site and their alert.
pub(super) fn at_site(found: Diagnosis, site: Site, cells: &[(&NodeName, &Cell)]) -> Diagnosis {
    let is_lost = cells.iter().all(|(_, cell)| !cell.state.carries());
    let alert = if is_lost { "SeamPathQuarantined" } else { "SeamPathGray" };
    found.with_alert(alert).in_network(NetworkFault::new(site, Sensor::Paths, is_lost))
}

/// The first faulty NIC that may carry KV caches.
pub(super) fn likely_cause(nics: &[Nic]) -> Option<&Nic> {
    nics.iter().find(|nic| nic.fault.is_some() && nic.may_carry_kv(nics))
}

/// Returns " on RAIL" if the same single rail is bad in all these pairs, and otherwise an empty text.
pub(super) fn on_rail(cells: &[(&NodeName, &Cell)]) -> String {
    let rails: BTreeSet<_> = cells.iter().map(|(_, cell)| cell.only_rail.as_ref()).collect();
    match rails.first() {
        Some(Some(rail)) if rails.len() == 1 => format!(" on {rail}"),
        _ => String::new(),
    }
}
