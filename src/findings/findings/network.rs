//! The findings about the paths between agents, and about their hosts' NICs.

use std::collections::BTreeMap;

use seam_cores::nics::Nic;
use seam_types::diagnosis::{Fault, Sensor, Site, Symptom, Topic, names};
use seam_types::model::{Action, Blame, NodeName};

use super::{Findings, Level, MAX_FINDINGS, OTHERS_FOR};
use crate::{Cell, CellReading, Condition, Host, OrderRequest};

/// A cell of the matrix, with its source.
pub(super) type Pair<'a> = (&'a NodeName, &'a Cell);

impl<'a> Findings<'a> {
    pub(super) fn cells(&self) -> impl Iterator<Item = Pair<'a>> + use<'a> {
        self.mesh.rows.iter().flat_map(|row| row.cells.iter().map(move |cell| (&row.source, cell)))
    }

    /// Reports the bad paths. If a host is blamed, one finding covers all of its paths. Every other bad path gets its
    /// own finding. A frozen agent (one that is short of CPU time) cannot measure latency, so its paths are reported
    /// only if they lose packets.
    pub(super) fn paths(&mut self) {
        let cells = self
            .cells()
            .filter(|(source, cell)| cell.lossy || self.reports.get(source).is_none_or(|report| !report.frozen));
        let bad = cells.filter(|(_, cell)| cell.is_bad() && self.is_reachable(&cell.to));
        // Skip a path that the agent considers bad only on a gateway's word. The gateway's own findings cover that
        // fault. They are also more current, because the agent remembers the fault a little longer than the gateway
        // does.
        let has_gateway = self.coverage().next().is_some() || self.has_transfer_fault();
        let bad =
            bad.filter(|(source, cell)| !(has_gateway && self.reading(source, cell).is_some_and(|it| it.is_reported)));
        let bad: Vec<_> = bad.filter(|(source, cell)| !self.has_kv_network_fault(source, cell)).collect();
        let mut bad = self.report_shared_fault(bad);
        let mut blamed = BTreeMap::<Site, Vec<Pair<'_>>>::new();
        for &(source, cell) in &bad {
            let (site, node, partner) = match cell.blame {
                Some(Blame::Destination) => (Site::To(cell.to.clone()), &cell.to, source),
                Some(Blame::Source) => (Site::From(source.clone()), source, &cell.to),
                Some(Blame::Between) | None => continue,
            };
            // Do not blame a host for its path to a drained partner, because maintenance on the partner may be the
            // cause.
            if self.is_drained(node) || !self.is_drained(partner) {
                blamed.entry(site).or_default().push((source, cell));
            }
        }
        for (site, cells) in &blamed {
            let is_lossy = cells.iter().all(|(_, cell)| cell.lossy);
            let symptom = Symptom::BadPaths { rail: only_rail(cells), is_lossy, is_located: true };
            if let Some(fault) = self.report_cells(site.clone(), symptom, cells) {
                fault.wants_drain = cells.iter().any(|(_, cell)| cell.only_rail.is_none());
            }
        }
        self.nics();
        bad.retain(|(source, cell)| {
            !blamed.contains_key(&Site::From((*source).clone())) && !blamed.contains_key(&Site::To(cell.to.clone()))
        });
        bad.sort_by_key(|(_, cell)| std::cmp::Reverse(cell.state));
        for (source, cell) in bad.into_iter().take(MAX_FINDINGS) {
            let rail = cell.only_rail.clone();
            let symptom = Symptom::BadPaths { rail, is_lossy: cell.lossy, is_located: cell.blame.is_some() };
            self.report_cells(Site::Pair { from: source.clone(), to: cell.to.clone() }, symptom, &[(source, cell)]);
        }
    }

    /// Records the fault of these cells, and returns it. If all of them are recovering, adds a notice instead.
    pub(super) fn report_cells(&mut self, site: Site, symptom: Symptom, cells: &[Pair<'_>]) -> Option<&mut Fault> {
        let figures = self.figures(cells);
        if cells.iter().all(|(source, cell)| self.reading(source, cell).is_some_and(|it| it.is_recovering)) {
            let found = Fault::new(Topic::Paths, site, Symptom::Recovering { rail: only_rail(cells) });
            self.add(Level::Notice, found.with_figures(figures), None);
            return None;
        }
        let is_lost = cells.iter().all(|(_, cell)| !cell.state.carries());
        let since_ms = cells.iter().filter_map(|(_, cell)| cell.since_ms).min();
        let alert = if is_lost { "SeamPathQuarantined" } else { "SeamPathGray" };
        let found = Fault::of_network(Sensor::Paths, site, symptom).with_alert(alert);
        Some(self.faults.push_mut(Fault { is_lost, since_ms, figures, ..found }))
    }

    pub(super) fn is_reachable(&self, node: &NodeName) -> bool {
        self.mesh.host(node).is_some_and(|host| !matches!(host.condition, Condition::Down | Condition::Unanswered))
    }

    /// Whether a gateway has found a fault in the engines' KV transfers. Gateways know about ranks and racks, so they
    /// locate a fault more precisely than agents do.
    pub(super) fn has_transfer_fault(&self) -> bool {
        self.reported().any(|it| it.topic == Topic::Paths)
    }

    /// Whether an agent has diagnosed a KV network fault of this pair or of one of its hosts. Such a fault already
    /// explains the path's state, unless the path is unusable and the fault only delays transfers.
    fn has_kv_network_fault(&self, source: &NodeName, cell: &Cell) -> bool {
        let mut faults = self.reported().filter(|it| it.topic == Topic::KvNetwork);
        faults.any(|fault| {
            (cell.state.carries() || fault.is_lost) && fault.parts.iter().all(|part| part == source || *part == cell.to)
        })
    }

    /// Reports each faulty NIC, the slowest first. Only a NIC that may carry KV caches can explain its host's paths.
    fn nics(&mut self) {
        let mut faults = Vec::new();
        for (node, nics) in &self.mesh.nics {
            for nic in nics {
                let Some(state) = &nic.fault else { continue };
                let site = Site::Host(node.clone());
                let symptom = Symptom::Nic { name: nic.name.clone(), state: state.clone() };
                let found = if likely_cause(nics) == Some(nic) {
                    Fault::of_network(Sensor::Nic, site, symptom)
                } else {
                    Fault::new(Topic::Paths, site, symptom)
                };
                let drained = self.drained_among([node]);
                let found = Fault { since_ms: nic.since_ms, drained, ..found.with_alert("SeamNicFault") };
                faults.push((nic.bandwidth_ratio.unwrap_or(1.0), found));
            }
        }
        faults.sort_by(|one, other| one.0.total_cmp(&other.0));
        self.faults.extend(faults.into_iter().map(|(_, found)| found));
    }

    fn reading(&self, source: &NodeName, cell: &Cell) -> Option<&CellReading> {
        self.mesh.readings.get(source)?.get(&cell.to)
    }

    /// The figures of the worst of these cells. If only some of them are unusable, those are named.
    fn figures(&self, cells: &[Pair<'_>]) -> String {
        let readings = cells.iter().filter_map(|(source, cell)| self.reading(source, cell));
        let worst = readings.max_by(|one, other| one.gfs.total_cmp(&other.gfs));
        let mut figures = Vec::from_iter(worst.map(|it| format!("{}, GFS {:.2}", it.cause, it.gfs)));
        let unusable = Vec::from_iter(cells.iter().filter(|(_, cell)| !cell.state.carries()));
        if !unusable.is_empty() && unusable.len() < cells.len() {
            figures.push(format!("unusable: {}", names(unusable.iter().map(|(source, cell)| path_name(source, cell)))));
        }
        figures.join("; ")
    }

    /// Whether `source` can still send if this cell's worst path is taken out.
    fn has_other_route(&self, source: &NodeName, cell: &Cell) -> bool {
        let is_usable = |other: &Cell| {
            !other.is_bad() && !other.taken_out && self.mesh.host(&other.to).is_some_and(Host::takes_work)
        };
        cell.only_rail.is_some() || self.cells().any(|(from, other)| from == source && is_usable(other))
    }

    /// The order that takes a gray path between two agents out of service, if its source has another route.
    pub(super) fn take_out(&self, fault: &Fault) -> Option<OrderRequest> {
        let Fault { site: Site::Pair { from, to }, source: Some(Sensor::Paths), is_lost: false, .. } = fault else {
            return None;
        };
        let (_, cell) = self.cells().find(|(source, cell)| *source == from && cell.to == *to)?;
        if self.mesh.is_watching || !self.has_other_route(from, cell) {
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

/// The first faulty NIC that may carry KV caches.
pub(super) fn likely_cause(nics: &[Nic]) -> Option<&Nic> {
    nics.iter().find(|nic| nic.fault.is_some() && nic.may_carry_kv(nics))
}

/// The rail, if the same single one is bad in all these pairs.
pub(super) fn only_rail(cells: &[Pair<'_>]) -> Option<String> {
    let rail = &cells.first()?.1.only_rail;
    if cells.iter().all(|(_, cell)| cell.only_rail == *rail) { rail.clone() } else { None }
}
