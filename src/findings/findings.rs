//! Turns host reports into findings: one for each problem, the most harmful first, with advice that fits the set-up.

pub(crate) mod listed;
mod locate;
mod merge;
mod network;
mod shared;

use std::collections::{BTreeMap, BTreeSet};

use seam_router::Coverage;
use seam_types::diagnosis::names;
use seam_types::diagnosis::{Diagnosis, Topic};
use seam_types::model::{Action, NodeName, Role, coded};
use serde::{Deserialize, Serialize};

use super::attainment::Attainment;
use super::failures::Failures;
use super::refusals::{causes, grouped, is_refused_only_for_path_health};
use super::text::counted;
use super::{Condition, Evidence, Host, OrderRequest, Overview, Report};

/// Maximum number of findings in an overview.
const MAX_FINDINGS: usize = 50;
/// Suggested durations for an `advise` order and for all other orders.
const ADVISE_FOR: &str = "30m";
const OTHERS_FOR: &str = "1h";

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

/// One problem in the mesh.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Finding {
    /// The severity.
    pub level: Level,
    /// The problem, its start time and the next step.
    pub text: String,
    /// The order that carries out the next step; the operator adds the reason.
    pub next: Option<OrderRequest>,
    /// The matching alert, whose runbook is in docs/alerts.md.
    pub alert: Option<String>,
    /// The parts of `text`, and what is at fault. An overview's JSON has them in a list of their own.
    #[serde(skip)]
    pub diagnosis: Diagnosis,
}

/// The sort key for findings of the same level. Late transfers, and the fault of a single pair, do less harm than an
/// engine that is down, so they sort later.
fn harm_rank(diagnosis: &Diagnosis) -> (Topic, Option<Topic>) {
    let is_minor = diagnosis.parts.len() == 2 || !diagnosis.loses_transfers();
    match diagnosis.topic {
        topic @ (Topic::KvNetwork | Topic::Paths) if is_minor => (Topic::Host, Some(topic)),
        topic => (topic, None),
    }
}

/// Collects the findings of one overview.
pub(super) struct Findings<'a> {
    mesh: &'a Overview,
    evidence: &'a Evidence,
    /// The faults as each source has reported them, until they are merged.
    faults: Vec<Diagnosis>,
    all: Vec<Finding>,
}

impl<'a> Findings<'a> {
    pub(super) fn of(
        mesh: &'a Overview,
        reports: &BTreeMap<&NodeName, &Report>,
        evidence: &'a Evidence,
    ) -> Vec<Finding> {
        let mut found = Self { mesh, evidence, faults: Vec::new(), all: Vec::new() };
        let failures = Failures::diagnose(&evidence.failures);
        let are_clients_failing = failures.as_ref().is_some_and(|it| it.is_critical);
        found.admission(reports, mesh.traffic.requests > 0 && !are_clients_failing);
        found.paths(reports);
        mesh.hosts.iter().for_each(|host| found.host(host));
        found.merge_faults();
        found.agents(reports);
        found.unmeasured();
        for missed in mesh.attainment.iter().filter_map(Attainment::diagnosis) {
            found.warn(missed);
        }
        if are_clients_failing {
            found.raise_likely_cause();
        }
        failures.into_iter().for_each(|it| found.warn(it));
        found.all.sort_by_key(|finding| (finding.level, harm_rank(&finding.diagnosis)));
        found.all.truncate(MAX_FINDINGS);
        found.all
    }

    fn add(&mut self, level: Level, diagnosis: Diagnosis, next: Option<OrderRequest>) {
        self.all.push(Finding { level, text: diagnosis.to_string(), next, alert: diagnosis.alert.clone(), diagnosis });
    }

    fn is_drained(&self, node: &NodeName) -> bool {
        let mut orders = self.mesh.orders.iter().map(|line| &line.order);
        self.evidence.drained.contains(node)
            || self.mesh.host(node).is_some_and(|host| matches!(host.condition, Condition::Draining | Condition::Empty))
            || orders.any(|order| order.action == Action::Drain && order.host.as_ref() == Some(node))
    }

    fn drained_among<'n>(&self, nodes: impl IntoIterator<Item = &'n NodeName>) -> BTreeSet<NodeName> {
        nodes.into_iter().filter(|node| self.is_drained(node)).cloned().collect()
    }

    /// Records which of the blamed hosts are drained. Wrong output is left as it is, because only the gateway knows
    /// whether that output still reaches clients.
    fn mark_drained(&self, diagnosis: &mut Diagnosis) {
        if diagnosis.topic != Topic::Output {
            diagnosis.drained.extend(self.drained_among(&diagnosis.parts));
        }
    }

    /// Adds a finding for the diagnosis. It is a warning, unless the diagnosis is critical, is only informational, or
    /// concerns a drained host. If a drain would help, the advice also says how to move traffic off the host in this
    /// deployment.
    fn warn(&mut self, mut diagnosis: Diagnosis) {
        if !diagnosis.drained.is_empty() {
            let separator = if diagnosis.advice.is_empty() { "" } else { "; " };
            let advice = format!("{}{separator}already drained: {}", diagnosis.advice, names(&diagnosis.drained));
            return self.add(Level::Notice, Diagnosis { advice, alert: None, is_critical: false, ..diagnosis }, None);
        }
        let level = match diagnosis.topic {
            _ if diagnosis.is_critical => Level::Critical,
            Topic::Unmeasured | Topic::Hint => Level::Notice,
            _ => Level::Warning,
        };
        let mut next = self.take_out(&diagnosis);
        if next.is_some() {
            diagnosis.advice += "; taking it out also moves the tolerant classes off it";
        } else if diagnosis.wants_drain
            && let [node] = &diagnosis.parts[..]
        {
            let advice = &diagnosis.advice;
            diagnosis.advice = match self.mesh.host(node) {
                _ if self.evidence.is_watching() => format!("take it out of your router; then {advice}"),
                None => advice.clone(),

                Some(host) if !self.has_replacement(host) => format!("{advice}; no other host can take its traffic"),
                Some(host) if !host.is(Role::Decode) && host.engine.is_none() => {
                    format!("point its clients at another host; then {advice}")
                }
                Some(_) => {
                    let ttl = Some(OTHERS_FOR.to_owned());
                    next = Some(OrderRequest { host: Some(node.clone()), ttl, ..OrderRequest::of(Action::Drain) });
                    format!("drain it; then {advice}")
                }
            };
        }
        self.add(level, diagnosis, next);
    }

    /// Whether another host with no known fault can take over the traffic of `host`.
    fn has_replacement(&self, host: &Host) -> bool {
        let is_alike = |other: &&Host| other.node != host.node && other.roles == host.roles && other.pool == host.pool;
        let is_to_be_drained = |node: &NodeName| {
            let mut orders = self.all.iter().filter_map(|finding| finding.next.as_ref());
            orders.any(|order| order.action == Action::Drain && order.host.as_ref() == Some(node))
        };
        let mut others = self.mesh.hosts.iter().filter(is_alike);
        others
            .any(|other| other.takes_work() && !is_to_be_drained(&other.node) && !self.has_only_bad_paths(&other.node))
    }

    fn has_only_bad_paths(&self, node: &NodeName) -> bool {
        let mut cells = self.cells().filter(|(source, cell)| *source == node || cell.to == *node).peekable();
        cells.peek().is_some() && cells.all(|(_, cell)| cell.is_bad() && cell.only_rail.is_none())
    }

    /// Marks as critical the finding that most likely explains the failed requests. That cause is then listed before
    /// the finding that only says how many requests failed.
    fn raise_likely_cause(&mut self) {
        let faults = self.all.iter_mut().filter(|it| it.diagnosis.topic <= Topic::Host && it.level != Level::Notice);
        // A bad network mostly delays requests, so a dead engine is the likelier cause.
        let is_network = |topic| matches!(topic, Topic::KvNetwork | Topic::Paths);
        if let Some(finding) = faults.min_by_key(|it| (it.level, is_network(it.diagnosis.topic), it.diagnosis.topic)) {
            finding.level = Level::Critical;
        }
    }

    /// Reports problems with admitting requests to decode hosts. `is_absorbed` means that the gateways still serve
    /// their clients, by queueing requests or by serving them aggregated.
    fn admission(&mut self, reports: &BTreeMap<&NodeName, &Report>, is_absorbed: bool) {
        let hosts = &self.mesh.hosts;
        let decodes = || hosts.iter().filter(|host| host.is(Role::Decode));
        let refusing = reports.iter().filter_map(|(node, it)| Some((node, it.traffic, it.refusal.as_ref()?)));
        let worst = refusing.filter(|(.., refusal)| refusal.goes_on).max_by_key(|(_, traffic, _)| traffic.refused);
        if self.evidence.diagnoses.iter().any(|it| it.topic == Topic::Membership) {
            return;
        }
        if decodes().next().is_none() {
            let found = Diagnosis::new(Topic::Admission, "the mesh has no decode host")
                .with_advice("start one, and list a member of this mesh in its mesh.seeds");
            self.add(Level::Critical, found.with_alert("SeamNoPool"), None);
        } else if !decodes().any(Host::takes_work) {
            let is_drained = |host: &&Host| matches!(host.condition, Condition::Draining | Condition::Empty);
            let is_alive = |host: &&Host| host.engine.as_ref().is_none_or(|engine| engine.state == "up");
            let drained = decodes().filter(is_drained).find(is_alive);
            let next =
                drained.map(|host| OrderRequest { host: Some(host.node.clone()), ..OrderRequest::of(Action::Undrain) });
            let found = Diagnosis::new(Topic::Admission, "no decode host accepts requests")
                .with_evidence(grouped(decodes().map(|host| (&host.node, host.words.as_str()))))
                .with_alert("SeamHeadroomNearlyGone");
            if (is_absorbed || self.evidence.is_watching()) && decodes().any(|host| host.condition == Condition::Full) {
                self.add(
                    Level::Warning,
                    Diagnosis { topic: Topic::Capacity, ..found.with_advice("add engines") },
                    next,
                );
            } else {
                self.add(Level::Critical, found, next);
            }
        } else if let Some((node, its, refusal)) = worst {
            // Report nothing if the refusals only keep requests off a faulty path, because that fault has its own
            // finding.
            if is_absorbed && is_refused_only_for_path_health(refusal, hosts) && self.transfer_faults().next().is_some()
            {
                return;
            }
            if self.evidence.diagnoses.iter().any(|it| it.is_critical && it.class.as_ref() == Some(&refusal.class)) {
                return;
            }
            let share = format!("{} of {} in the last minute", its.refused, counted(its.decisions, "request"));
            let found = Diagnosis::new(Topic::Admission, format!("{node} found no decode host for {share}"))
                .with_evidence(format!("class {}: {}", refusal.class, causes(refusal, hosts)))
                .with_alert("SeamNoPool");
            if is_absorbed {
                self.warn(Diagnosis {
                    topic: Topic::Capacity,
                    line: format!("{node} could not split {share}"),
                    ..found
                });
            } else if is_refused_only_for_path_health(refusal, hosts) {
                let advise = OrderRequest { ttl: Some(ADVISE_FOR.to_owned()), ..OrderRequest::of(Action::Advise) };
                let found = found.with_advice("switch to advise mode to use the least bad path");
                self.add(Level::Critical, Diagnosis { topic: Topic::PathScoring, ..found }, Some(advise));
            } else {
                self.add(Level::Critical, found, None);
            }
        }
    }

    /// Adds one finding for each fault that the members' diagnoses, the paths and the hosts' conditions show.
    fn merge_faults(&mut self) {
        let mut faults = std::mem::take(&mut self.faults);
        for diagnosis in &self.evidence.diagnoses {
            // Probes of a host that is gone say nothing about the network.
            if diagnosis.topic != Topic::KvNetwork || diagnosis.parts.iter().all(|part| self.is_reachable(part)) {
                faults.push(diagnosis.clone());
            }
        }
        for fault in &mut faults {
            self.mark_drained(fault);
        }
        locate::locate(&mut faults, &Vec::from_iter(self.mesh.rows.iter().map(|row| row.cells.as_slice())));
        for fault in merge::merge(faults, MAX_FINDINGS) {
            self.warn(fault);
        }
    }

    fn host(&mut self, host: &Host) {
        let Host { node, words, .. } = host;
        let about = |topic, line: String| Diagnosis::new(topic, line).blaming([node]);
        let of_engine = about(Topic::Host, format!("{node}: {words}"));
        let of_host = about(Topic::Host, format!("{node} is {words}"));

        match host.condition {
            Condition::Ready | Condition::Full => {}
            Condition::EngineSlow => {
                let found = of_engine.with_advice(Diagnosis::CHECK_GPU).with_alert("SeamEngineSlow");
                self.faults.push(Diagnosis { topic: Topic::Speed, wants_drain: true, ..found });
            }
            Condition::EngineDown => {
                let Some(engine) = &host.engine else { return };
                let advice = match engine.state.as_str() {
                    "asleep" => "wake it, or check the engine's log",
                    // An engine that has listed its models has the right URL.
                    "dead" | "unknown" if engine.models.is_empty() => {
                        "check the engine's log, and its URL (on Kubernetes, discovery.port)"
                    }
                    _ => "check the engine's log, and restart it",
                };
                self.faults
                    .push(of_engine.with_evidence(&engine.detail).with_advice(advice).with_alert("SeamEngineDown"));
            }
            Condition::EngineSilent => {
                self.faults.push(of_engine.with_advice("check that it is running").with_alert("SeamEngineSilent"))
            }
            Condition::Unanswered => {
                let found = about(Topic::Agent, format!("{node} {words}"));
                self.faults.push(found.with_advice("check whether its agent is stalled").with_alert("SeamAgentDown"));
            }
            Condition::Down if self.evidence.coverage.iter().any(|it| it.serving_without_agent.contains(node)) => {
                let found = about(Topic::Agent, format!("the agent of {node} is {words}"))
                    .with_evidence("its engine still gets requests");
                self.faults.push(found.with_advice("restart seam-agent there").with_alert("SeamMembersLost"));
            }
            Condition::Down if self.is_drained(node) => self.faults.push(of_host),
            Condition::Down => {
                let found = of_host.with_advice("check the host's power, its network and its agent");
                self.faults.push(found.with_alert("SeamMembersLost"));
            }
            Condition::Recovering => {
                let found = of_host.with_advice("wait until its engine reports or its earlier leases expire");
                self.add(Level::Notice, found.with_alert("SeamRecovering"), None);
            }
            Condition::Draining | Condition::Empty => {
                self.add(Level::Notice, of_host, None);
                if let Some(engine) = host.engine.as_ref().filter(|engine| engine.state != "up") {
                    let found = about(Topic::Host, format!("{node}: engine {}", engine.state));
                    self.faults.push(found.with_evidence(&engine.detail));
                }
            }
        }
    }

    /// Adds a single warning for a problem that all of `nodes` have. If all of them are drained, adds a notice instead.
    fn warn_of(&mut self, nodes: &[&NodeName], mut diagnosis: Diagnosis) {
        if nodes.iter().all(|node| self.is_drained(node)) {
            diagnosis.drained.extend(nodes.iter().copied().cloned());
        }
        self.warn(diagnosis);
    }

    fn agents(&mut self, reports: &BTreeMap<&NodeName, &Report>) {
        let which =
            |is: fn(&Report) -> bool| Vec::from_iter(reports.iter().filter(|(_, it)| is(it)).map(|(node, _)| *node));
        let frozen = which(|it| it.frozen);
        let dropping = which(|it| it.traffic.dropped > 0);
        if !frozen.is_empty() {
            let line = format!("{}: the agent stalls too often to measure path latency", names(&frozen));
            let found = Diagnosis::new(Topic::Agent, line).with_advice("give it more CPU");
            self.warn_of(&frozen, found.with_alert("SeamNodeFrozen"));
        }
        if !dropping.is_empty() {
            let line = format!("{}: a full queue dropped work in the last minute", names(&dropping));
            let found = Diagnosis::new(Topic::Agent, line).with_advice("see seam_queue_dropped_total");
            self.warn_of(&dropping, found.with_alert("SeamQueueDropped"));
        }
        let mut notes: BTreeMap<&str, Vec<&NodeName>> = BTreeMap::new();
        for (node, report) in reports {
            for note in &report.setup_notes {
                notes.entry(note).or_default().push(node);
            }
        }
        for (note, nodes) in notes.into_iter().take(MAX_FINDINGS) {
            self.warn_of(&nodes, Diagnosis::new(Topic::Other, format!("{}: {note}", names(&nodes))));
        }
    }

    /// Reports the engines and paths that have no recent measurements, and whose health is therefore unknown.
    fn unmeasured(&mut self) {
        let is_unexplained = |node: &NodeName| self.all.iter().all(|it| !it.diagnosis.parts.contains(node));
        let engines = self.evidence.coverage.iter().flat_map(|it| &it.unmeasured).filter(|node| is_unexplained(node));
        let engines = names(BTreeSet::from_iter(engines));
        let doubted = self
            .cells()
            .filter(|(_, cell)| cell.doubt.is_some() && !cell.taken_out && !cell.is_bad() && is_unexplained(&cell.to));
        let paths = names(doubted.map(|(source, cell)| format!("{source}>{}", cell.to)));
        let no_traffic =
            format!("no request and no passed output check in the last {} minutes", Coverage::VALID_MINUTES);
        for (which, evidence, advice) in [
            (engines, no_traffic.as_str(), "run seamctl check"),
            (paths, "too few recent probes", "run seamctl paths --all"),
        ] {
            if !which.is_empty() {
                let found = Diagnosis::new(Topic::Unmeasured, format!("not measured: {which}"));
                self.warn(found.with_evidence(evidence).with_advice(advice));
            }
        }
    }
}
