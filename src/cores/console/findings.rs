//! Turns host reports into findings: one sentence per problem with its next step, most severe first.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use super::failures::{FailureSummary, Failures, WrongOutput};
use super::refusals::{causes, grouped, is_refused_only_for_path_health};
use super::text::{counted, names, since};
use super::{Cell, Condition, Host, OrderRequest, Overview, Report};
use crate::base::model::{Action, Blame, NodeName, Role, coded};
use crate::cores::nics::{Nic, NicsByHost};

/// Maximum number of findings in an overview.
const MAX_FINDINGS: usize = 50;
/// Suggested durations for an `advise` order and for all other orders.
const ADVISE_FOR: &str = "30m";
const OTHERS_FOR: &str = "1h";
const CHECK_NIC: &str = "check its cable, switch port and slot";

coded!(
    /// The severity of a finding.
    Level {
        /// Requests fail, or an engine gives wrong output.
        Critical = "critical",
        /// A problem that Seam works around.
        Warning = "warning",
        /// Intended by an operator, or temporary.
        Notice = "notice",
    }
);

/// The subject of a finding. Findings of one level are sorted in this order.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Subject {
    /// Path scoring keeps requests away from hosts that have capacity.
    PathScoring,
    Admission,
    /// Wrong output comes before failed requests, because the gateway ends the streams of a wrong engine.
    Output,
    Failures,
    Paths,
    Host,
    /// An agent itself.
    Agent,
    Other,
}

/// One problem in the mesh.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Finding {
    /// The severity.
    pub level: Level,
    /// The problem, its start time and the next step.
    pub text: String,
    /// The order that carries out the next step; the operator adds the reason.
    pub next: Option<OrderRequest>,
    /// The matching alert, whose runbook is in docs/operations.md.
    pub alert: Option<String>,
}

/// Collects the findings of one overview.
pub(super) struct Findings<'a> {
    mesh: &'a Overview,
    all: Vec<(Subject, Finding)>,
}

impl<'a> Findings<'a> {
    pub(super) fn of(
        mesh: &'a Overview,
        reports: &BTreeMap<&NodeName, &Report>,
        failures: &BTreeMap<NodeName, Failures>,
        wrong: &[WrongOutput],
        nics: &NicsByHost,
    ) -> Vec<(Subject, Finding)> {
        let mut found = Self { mesh, all: Vec::new() };
        found.admission(reports);
        found.wrong_output(wrong);
        found.failures(reports, failures);
        found.paths(reports, nics);
        mesh.hosts.iter().for_each(|host| found.host(host));
        found.agents(reports, wrong);
        found.all.sort_by_key(|(subject, finding)| (finding.level, *subject));
        found.all.truncate(MAX_FINDINGS);
        found.all
    }

    fn add(&mut self, level: Level, subject: Subject, alert: &str, (text, next): (String, Option<OrderRequest>)) {
        self.all.push((subject, Finding { level, text, next, alert: (!alert.is_empty()).then(|| alert.to_owned()) }));
    }

    fn admission(&mut self, reports: &BTreeMap<&NodeName, &Report>) {
        let hosts = &self.mesh.hosts;
        let decodes = || hosts.iter().filter(|host| host.is(Role::Decode));
        let refusing = reports.iter().filter_map(|(node, it)| Some((node, it.traffic, it.refusal.as_ref()?)));
        let worst = refusing.filter(|(.., refusal)| refusal.goes_on).max_by_key(|(_, traffic, _)| traffic.refused);
        if decodes().next().is_none() {
            let text =
                "the mesh has no decode host: start one, and list a member of this mesh in its mesh.seeds".to_owned();
            self.add(Level::Critical, Subject::Admission, "SeamNoPool", (text, None));
        } else if !decodes().any(Host::takes_work) {
            let causes = grouped(decodes().map(|host| (&host.node, host.words.as_str())));
            let drained = decodes().find(|host| matches!(host.condition, Condition::Draining | Condition::Empty));
            let next =
                drained.map(|host| OrderRequest { host: Some(host.node.clone()), ..OrderRequest::of(Action::Undrain) });
            let text = format!("no decode host accepts requests: {causes}");
            self.add(Level::Critical, Subject::Admission, "SeamHeadroomNearlyGone", (text, next));
        } else if let Some((node, its, refusal)) = worst {
            let (all, class, causes) = (counted(its.decisions, "request"), &refusal.class, causes(refusal, hosts));
            let text = format!(
                "{node} found no decode host for {} of {all} in the last minute (class {class}): {causes}",
                its.refused
            );
            if is_refused_only_for_path_health(refusal, hosts) {
                let advise = OrderRequest { ttl: Some(ADVISE_FOR.to_owned()), ..OrderRequest::of(Action::Advise) };
                let text = format!("{text}: switch to advise mode to use the least bad path");
                self.add(Level::Critical, Subject::PathScoring, "SeamNoPool", (text, Some(advise)));
            } else {
                self.add(Level::Critical, Subject::Admission, "SeamNoPool", (text, None));
            }
        }
    }

    fn wrong_output(&mut self, wrong: &[WrongOutput]) {
        let mut seen = BTreeSet::new();
        for WrongOutput { text, is_drained, .. } in wrong.iter().filter(|it| seen.insert(&it.headline)) {
            let level = if *is_drained { Level::Warning } else { Level::Critical };
            self.add(level, Subject::Output, "SeamWrongOutput", (text.clone(), None));
        }
    }

    fn failures(&mut self, reports: &BTreeMap<&NodeName, &Report>, failures: &BTreeMap<NodeName, Failures>) {
        // A Seam 0.2 gateway reports only how many responses had a 5xx status.
        let counts = |it: &Report| Failures { requests: it.traffic.requests, failed: it.traffic.failed, last: None };
        let older = reports.iter().filter(|(node, _)| !failures.contains_key(**node));
        let older: Vec<_> = older.map(|(node, report)| (*node, counts(report))).collect();
        let all = failures.iter().chain(older.iter().map(|(node, counts)| (*node, counts)));
        let Some(FailureSummary { text, is_critical }) = FailureSummary::of(all) else { return };
        // A small number of failures is listed after the other warnings, because one of those may name the cause.
        let (level, subject) =
            if is_critical { (Level::Critical, Subject::Failures) } else { (Level::Warning, Subject::Other) };
        self.add(level, subject, "SeamGatewayFailures", (text, None));
    }

    /// Reports a blamed host once for all its paths, and every other bad path separately. A frozen agent (one that is
    /// short of CPU time) cannot measure latency, so only its lossy paths count.
    fn paths(&mut self, reports: &BTreeMap<&NodeName, &Report>, nics: &NicsByHost) {
        let mesh = self.mesh;
        let is_reachable = |node: &NodeName| {
            mesh.host(node).is_some_and(|host| !matches!(host.condition, Condition::Down | Condition::Unanswered))
        };
        let cells = mesh.rows.iter().flat_map(|row| row.cells.iter().map(move |cell| (&row.source, cell)));
        let cells =
            cells.filter(|(source, cell)| cell.lossy || reports.get(source).is_none_or(|report| !report.frozen));
        let bad: Vec<_> = cells.filter(|(_, cell)| cell.is_bad() && is_reachable(&cell.to)).collect();
        let mut blamed: BTreeMap<(&NodeName, Blame), Vec<&Cell>> = BTreeMap::new();
        for &(source, cell) in &bad {
            match cell.blame {
                Some(Blame::Destination) => blamed.entry((&cell.to, Blame::Destination)).or_default().push(cell),
                Some(Blame::Source) => blamed.entry((source, Blame::Source)).or_default().push(cell),
                Some(Blame::Between) | None => {}
            }
        }
        for (&(node, blame), cells) in &blamed {
            let how = match (blame, cells.iter().all(|cell| cell.lossy)) {
                (Blame::Source, true) => "loses traffic to all peers",
                (Blame::Source, false) => "is slow sending to all peers",
                (_, true) => "loses traffic from all peers",
                (_, false) => "is slow for everybody",
            };
            if let Some(fault) = nics.get(node).and_then(|nics| self.nic_fault(node, likely_cause(nics)?)) {
                let (level, advice) = match cells.iter().all(|cell| cell.only_rail.is_some()) {
                    true => {
                        (Level::Warning, (format!("{fault}, and its other rails are preferred: {CHECK_NIC}"), None))
                    }
                    false => self.drain(node, format!("{fault}, and the host {how}")),
                };
                self.add(level, Subject::Paths, "SeamNicFault", advice);
                continue;
            }
            let rails: BTreeSet<_> = cells.iter().map(|cell| cell.only_rail.as_ref()).collect();
            let rail = rails.first().copied().flatten().filter(|_| rails.len() == 1);
            let since = since(cells.iter().filter_map(|cell| cell.since_ms).min(), mesh.now_ms);
            let (level, advice) = match rail {
                Some(rail) => (Level::Warning, (format!("{node} {how} on {rail}{since}: check that NIC"), None)),
                None => self.drain(node, format!("{node} {how}{since}")),
            };
            self.add(level, Subject::Paths, "SeamNodeGfsHigh", advice);
        }
        self.nics(nics, |node| blamed.keys().any(|(blamed, _)| *blamed == node));
        let is_reported =
            |source, to| [(source, Blame::Source), (to, Blame::Destination)].iter().any(|it| blamed.contains_key(it));
        let mut unattributed: Vec<_> = bad.iter().filter(|(source, cell)| !is_reported(*source, &cell.to)).collect();
        unattributed.sort_by_key(|(_, cell)| std::cmp::Reverse(cell.state));
        unattributed.into_iter().take(MAX_FINDINGS).for_each(|(source, cell)| self.path(source, cell));
    }

    /// Reports each faulty NIC, the slowest first, except those that a finding about their host's paths has named.
    fn nics(&mut self, nics: &NicsByHost, is_blamed: impl Fn(&NodeName) -> bool) {
        let mut faults = Vec::new();
        for (node, nics) in nics {
            let named = likely_cause(nics).filter(|_| is_blamed(node));
            let others = nics.iter().filter(|nic| Some(*nic) != named);
            faults.extend(
                others.filter_map(|nic| Some((nic.bandwidth_ratio.unwrap_or(1.0), self.nic_fault(node, nic)?))),
            );
        }
        faults.sort_by(|one, other| one.0.total_cmp(&other.0));
        for (_, fault) in faults {
            let text = format!("{fault}: {CHECK_NIC}; seamctl engines shows the ranks that are avoided for it");
            self.add(Level::Warning, Subject::Paths, "SeamNicFault", (text, None));
        }
    }

    fn nic_fault(&self, node: &NodeName, nic: &Nic) -> Option<String> {
        Some(format!("{} on {node} {}{}", nic.name, nic.fault.as_ref()?, since(nic.since_ms, self.mesh.now_ms)))
    }

    fn path(&mut self, source: &NodeName, cell: &Cell) {
        let rail = cell.only_rail.as_ref().map(|rail| format!("/{rail}")).unwrap_or_default();
        let (path, since) = (format!("{source}>{}{rail}", cell.to), since(cell.since_ms, self.mesh.now_ms));
        let fault = match cell.blame {
            Some(_) => "caused by the network between them",
            None => "and there are too few other hosts to locate the fault",
        };
        if cell.state.carries() {
            let ttl = Some(OTHERS_FOR.to_owned());
            let next = OrderRequest { path: Some(path.clone()), ttl, ..OrderRequest::of(Action::TakeOut) };
            let text =
                format!("{path} is gray{since}, {fault}: strict classes avoid it; take it out to stop all traffic");
            self.add(Level::Warning, Subject::Paths, "SeamPathGray", (text, Some(next)));
        } else {
            let text = format!("{path} is unusable{since}, {fault}: check its links; it is restored automatically");
            self.add(Level::Warning, Subject::Paths, "SeamPathQuarantined", (text, None));
        }
    }

    /// Appends advice to the problem text `why`: drain the host, unless it is already drained or no other host could
    /// replace it.
    fn drain(&self, node: &NodeName, why: String) -> (Level, (String, Option<OrderRequest>)) {
        let Some(host) = self.mesh.host(node) else { return (Level::Warning, (why, None)) };
        if matches!(host.condition, Condition::Draining | Condition::Empty) {
            return (Level::Notice, (format!("{why}; it is already drained"), None));
        }
        let can_replace = |other: &&Host| other.node != *node && other.roles == host.roles && other.pool == host.pool;
        if !self.mesh.hosts.iter().filter(can_replace).any(Host::takes_work) {
            return (
                Level::Warning,
                (format!("{why}, and no other host can take its traffic: repair it or add a host"), None),
            );
        }
        if !host.is(Role::Decode) && host.engine.is_none() {
            return (Level::Warning, (format!("{why}: point its clients at another host"), None));
        }
        let ttl = Some(OTHERS_FOR.to_owned());
        let next = OrderRequest { host: Some(node.clone()), ttl, ..OrderRequest::of(Action::Drain) };
        (Level::Warning, (format!("{why}: drain it"), Some(next)))
    }

    fn host(&mut self, host: &Host) {
        let Host { node, words, .. } = host;
        let detail = host.engine.as_ref().map(|engine| engine.detail.as_str()).filter(|detail| !detail.is_empty());
        let (level, alert, text) = match host.condition {
            Condition::Ready | Condition::Full => return,
            Condition::EngineSlow => {
                let (level, advice) = self.drain(node, format!("{node}: {words}"));
                return self.add(level, Subject::Host, "SeamEngineSlow", advice);
            }
            Condition::EngineDown => {
                let detail = detail.map(|detail| format!(" ({detail})")).unwrap_or_default();
                // An engine that is asleep or stuck responds, so its URL is right.
                let responds = host.engine.as_ref().is_some_and(|it| matches!(it.state.as_str(), "asleep" | "stuck"));
                let advice = if responds {
                    "check the engine's log"
                } else {
                    "check the engine's log; if it has never answered, check its URL (on Kubernetes, discovery.port)"
                };
                (Level::Warning, "SeamEngineDown", format!("{node}: {words}{detail}: {advice}"))
            }
            Condition::EngineSilent => {
                (Level::Warning, "SeamEngineSilent", format!("{node}: {words}: check that it is running"))
            }
            Condition::Unanswered => {
                let text = format!("{node} {words}: check whether its agent is stalled");
                return self.add(Level::Warning, Subject::Agent, "SeamAgentDown", (text, None));
            }
            Condition::Down => {
                (Level::Notice, "SeamMembersLost", format!("{node} is {words}: no traffic is sent to it"))
            }
            Condition::Recovering => {
                let text = format!(
                    "{node} is {words}: it grants no leases until its engine reports or its earlier leases expire"
                );
                (Level::Notice, "SeamRecovering", text)
            }
            Condition::Draining | Condition::Empty => (Level::Notice, "", format!("{node} is {words}")),
        };
        self.add(level, Subject::Host, alert, (text, None));
    }

    fn agents(&mut self, reports: &BTreeMap<&NodeName, &Report>, wrong: &[WrongOutput]) {
        let which = |is: fn(&Report) -> bool| names(reports.iter().filter(|(_, it)| is(it)).map(|(node, _)| node));
        let (frozen, dropping) = (which(|it| it.frozen), which(|it| it.traffic.dropped > 0));
        if !frozen.is_empty() {
            let text = format!("{frozen}: the agent stalls too often to measure path latency: give it more CPU");
            self.add(Level::Warning, Subject::Agent, "SeamNodeFrozen", (text, None));
        }
        if !dropping.is_empty() {
            let text =
                format!("{dropping}: a full queue dropped work in the last minute: see seam_queue_dropped_total");
            self.add(Level::Warning, Subject::Agent, "SeamQueueDropped", (text, None));
        }
        let mut notes: BTreeMap<&str, Vec<&NodeName>> = BTreeMap::new();
        for (node, report) in reports {
            let others = report.notes.iter().filter(|note| wrong.iter().all(|it| it.text != **note));
            others.for_each(|note| notes.entry(note).or_default().push(node));
        }
        for (note, nodes) in notes.into_iter().take(MAX_FINDINGS) {
            self.add(Level::Warning, Subject::Other, "", (format!("{}: {note}", names(nodes)), None));
        }
        if !self.mesh.older.is_empty() {
            let text = format!(
                "{}: runs an older Seam version, which does not report paths or accept orders",
                names(&self.mesh.older)
            );
            self.add(Level::Notice, Subject::Other, "", (text, None));
        }
    }
}

/// The first faulty NIC that may carry KV caches.
fn likely_cause(nics: &[Nic]) -> Option<&Nic> {
    nics.iter().find(|nic| nic.fault.is_some() && nic.may_carry_kv(nics))
}
