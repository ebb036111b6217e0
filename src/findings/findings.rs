//! Turns host reports into findings: one for each problem, the most harmful first, with advice that fits the set-up.

pub(crate) mod listed;
mod locate;
mod merge;
mod network;
mod shared;

use std::collections::{BTreeMap, BTreeSet};

use seam_router::Coverage;
use seam_types::api::Unready;
use seam_types::diagnosis::{CHECK_GPU, Diagnosis, Fault, Site, Symptom, Topic, names};
use seam_types::model::{Action, NodeName, Role, coded};
use serde::{Deserialize, Serialize};

use super::failures::Failures;
use super::refusals::{causes, grouped, is_refused_only_for_path_health};
use super::text::counted;
use super::{Condition, Host, OrderRequest, Overview, Report, Traffic};

/// Maximum number of findings in an overview.
const MAX_FINDINGS: usize = 50;
/// Suggested durations for an `advise` order and for all other orders.
const ADVISE_FOR: &str = "30m";
const OTHERS_FOR: &str = "1h";
const FREE_DISK: &str = "its disk is full or too slow; free some space, or lower journal.retain";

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
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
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

impl Finding {
    pub(super) fn topic(&self) -> Topic {
        self.diagnosis.fault.topic
    }

    /// The sort key for findings of the same level. Late transfers, and the fault of a single pair, do less harm than
    /// an engine that is down, so they sort later.
    fn harm_rank(&self) -> (Topic, Option<Topic>) {
        let fault = &self.diagnosis.fault;
        let is_minor = fault.parts.len() == 2 || !fault.is_lost;
        match fault.topic {
            topic @ (Topic::KvNetwork | Topic::Paths) if is_minor => (Topic::Host, Some(topic)),
            topic => (topic, None),
        }
    }
}

/// Collects the findings of one overview.
pub(super) struct Findings<'a> {
    mesh: &'a Overview,
    reports: &'a BTreeMap<NodeName, Report>,
    /// The hosts that are known to be drained, even if they send no report.
    drained: &'a BTreeSet<NodeName>,
    /// The faults as each source has seen them, until they are merged.
    faults: Vec<Fault>,
    all: Vec<Finding>,
}

impl<'a> Findings<'a> {
    pub(super) fn of(
        mesh: &'a Overview,
        reports: &'a BTreeMap<NodeName, Report>,
        drained: &'a BTreeSet<NodeName>,
    ) -> Vec<Finding> {
        let mut found = Self { mesh, reports, drained, faults: Vec::new(), all: Vec::new() };
        let failures = Failures::fault(reports.iter().filter_map(|(node, it)| Some((node, it.failures.as_ref()?))));
        let are_clients_failing = failures.as_ref().is_some_and(|it| it.is_critical);
        found.gateways();
        found.admission(mesh.traffic.requests > 0 && !are_clients_failing);
        found.paths();
        mesh.hosts.iter().for_each(|host| found.host(host));
        found.merge_faults();
        found.agents();
        found.unmeasured();
        for class in &mesh.attainment {
            class.diagnosis().into_iter().chain(class.doubt()).for_each(|it| found.warn(it));
        }
        if are_clients_failing {
            found.raise_likely_cause();
        }
        failures.into_iter().for_each(|it| found.warn(it));
        found.all.sort_by_key(|finding| (finding.level, finding.harm_rank()));
        found.all.truncate(MAX_FINDINGS);
        found.all
    }

    /// The faults that members have found themselves.
    fn reported(&self) -> impl Iterator<Item = &'a Fault> + use<'a> {
        self.reports.values().flat_map(|report| &report.diagnoses).map(|it| &it.fault)
    }

    /// Each gateway's summary of which engines it has measured.
    fn coverage(&self) -> impl Iterator<Item = &'a Coverage> + use<'a> {
        self.reports.values().filter_map(|report| report.coverage.as_ref())
    }

    fn add(&mut self, level: Level, found: impl Into<Diagnosis>, next: Option<OrderRequest>) {
        let diagnosis = found.into();
        let alert = diagnosis.fault.alert.clone();
        self.all.push(Finding { level, text: diagnosis.to_string(), next, alert, diagnosis });
    }

    fn is_drained(&self, node: &NodeName) -> bool {
        let mut orders = self.mesh.orders.iter().map(|line| &line.order);
        self.drained.contains(node)
            || self.mesh.host(node).is_some_and(Host::is_drained)
            || orders.any(|order| order.action == Action::Drain && order.host.as_ref() == Some(node))
    }

    fn drained_among<'n>(&self, nodes: impl IntoIterator<Item = &'n NodeName>) -> BTreeSet<NodeName> {
        nodes.into_iter().filter(|node| self.is_drained(node)).cloned().collect()
    }

    /// Adds a finding. It is a warning, unless the fault is critical, is only informational, or concerns a drained host.
    /// If a drain would help, the advice also says how to move traffic off the host in this deployment.
    fn warn(&mut self, found: impl Into<Diagnosis>) {
        let mut diagnosis = found.into();
        let Diagnosis { advice, fault, .. } = &mut diagnosis;
        if matches!(fault.symptom, Symptom::WrongOutput { .. }) && !self.mesh.is_watching {
            *advice += "; seamctl check --requests lists the requests that it has served";
        }
        if !fault.drained.is_empty() {
            let separator = if advice.is_empty() { "" } else { "; " };
            *advice += &format!("{separator}already drained: {}", names(&fault.drained));
            fault.alert = None;
            fault.is_critical = false;
            return self.add(Level::Notice, diagnosis, None);
        }
        let level = match fault.topic {
            _ if fault.is_critical => Level::Critical,
            Topic::Unmeasured | Topic::Hint => Level::Notice,
            _ => Level::Warning,
        };
        let mut next = self.take_out(fault);
        if next.is_some() {
            *advice += "; taking it out also moves the tolerant classes off it";
        } else if fault.wants_drain
            && let [node] = &fault.parts[..]
        {
            match self.mesh.host(node) {
                _ if self.mesh.is_watching => advice.insert_str(0, "take it out of your router; then "),
                None => {}
                Some(host) if !self.has_replacement(host) => *advice += "; no other host can take its traffic",
                Some(host) if !host.is(Role::Decode) && host.engine.is_none() => {
                    advice.insert_str(0, "point its clients at another host; then ");
                }
                Some(_) => {
                    let ttl = Some(OTHERS_FOR.to_owned());
                    next = Some(OrderRequest { host: Some(node.clone()), ttl, ..OrderRequest::of(Action::Drain) });
                    advice.insert_str(0, "drain it; then ");
                }
            }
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
        let faults = self.all.iter_mut().filter(|it| it.topic() <= Topic::Host && it.level != Level::Notice);
        // A bad network mostly delays requests, so a dead engine is the likelier cause.
        let is_network = |topic| matches!(topic, Topic::KvNetwork | Topic::Paths);
        if let Some(finding) = faults.min_by_key(|it| (it.level, is_network(it.topic()), it.topic())) {
            finding.level = Level::Critical;
        }
    }

    /// Reports that every gateway is stopping, drained or starting. One that lacks engines has their findings instead.
    fn gateways(&mut self) {
        // A gateway can serve although its report is late.
        if self.mesh.hosts.iter().any(|host| host.condition == Condition::Unanswered && host.is(Role::Router)) {
            return;
        }
        let mut states = Vec::new();
        let mut level = Level::Notice;
        for (node, report) in self.reports.iter().filter(|(_, report)| report.coverage.is_some()) {
            let state = match report.gateway_unready {
                None | Some(Unready::NoEngine) => return,
                Some(Unready::Stopping) => "stopping",
                Some(Unready::Drained) => "drained",
                Some(Unready::Starting) => "starting",
            };
            if report.gateway_unready == Some(Unready::Stopping) && !self.mesh.is_watching {
                level = Level::Critical;
            }
            states.push((node, state));
        }
        if !states.is_empty() {
            let advice = if level == Level::Critical { "start another gateway" } else { "" };
            let found = Fault::note(Topic::Admission, "no gateway is ready for new requests", advice);
            self.add(level, found.with_figures(grouped(states.into_iter())), None);
        }
    }

    /// Reports problems with admitting requests to decode hosts. `is_absorbed` means that the gateways still serve
    /// their clients, by queueing requests or by serving them aggregated.
    fn admission(&mut self, is_absorbed: bool) {
        if self.reported().any(|it| it.topic == Topic::Membership) {
            return;
        }
        let decodes = Vec::from_iter(self.mesh.hosts.iter().filter(|host| host.is(Role::Decode)));
        if decodes.is_empty() {
            let advice = "start one, and list a member of this mesh in its mesh.seeds";
            let found = Fault::note(Topic::Admission, "the mesh has no decode host", advice);
            return self.add(Level::Critical, found.with_alert("SeamNoPool"), None);
        }
        if decodes.iter().any(|host| host.takes_work()) {
            return self.refusals(is_absorbed);
        }
        let drained = decodes.iter().find(|host| host.is_drained() && host.stopped_engine().is_none());
        let next =
            drained.map(|host| OrderRequest { host: Some(host.node.clone()), ..OrderRequest::of(Action::Undrain) });
        let is_full = decodes.iter().any(|host| host.condition == Condition::Full);
        let (level, topic, advice) = if is_full && (is_absorbed || self.mesh.is_watching) {
            (Level::Warning, Topic::Capacity, "add engines")
        } else {
            (Level::Critical, Topic::Admission, "")
        };
        let found = Fault::note(topic, "no decode host accepts requests", advice).with_alert("SeamHeadroomNearlyGone");
        self.add(level, found.with_figures(grouped(decodes.iter().map(|host| (&host.node, &*host.words)))), next);
    }

    /// Reports the host that most often finds no decode host, although some accept requests.
    fn refusals(&mut self, is_absorbed: bool) {
        let hosts = &self.mesh.hosts;
        let refusing = self.reports.iter().filter_map(|(node, it)| Some((node, it.traffic, it.refusal.as_ref()?)));
        let worst = refusing.filter(|(.., refusal)| refusal.goes_on).max_by_key(|(_, traffic, _)| traffic.refused);
        let Some((node, traffic, refusal)) = worst else { return };
        let is_for_paths = is_refused_only_for_path_health(refusal, hosts);
        let class = Site::Class(refusal.class.to_string());
        // A faulty path, and a limit that no path meets, have their own findings.
        if is_absorbed && is_for_paths && self.has_transfer_fault()
            || self.reported().any(|it| it.is_critical && it.site == class)
        {
            return;
        }
        let (level, topic, what, advice) = if is_absorbed {
            (Level::Warning, Topic::Capacity, "could not split", "")
        } else if is_for_paths {
            let advice = "switch to advise mode to use the least bad path";
            (Level::Critical, Topic::PathScoring, "found no decode host for", advice)
        } else {
            (Level::Critical, Topic::Admission, "found no decode host for", "")
        };
        let requests = counted(traffic.decisions, "request");
        let line = format!("{node} {what} {} of {requests} in the last minute", traffic.refused);
        let found = Fault::note(topic, line, advice).with_figures(format!("class {class}: {}", causes(refusal, hosts)));
        let advise = OrderRequest { ttl: Some(ADVISE_FOR.to_owned()), ..OrderRequest::of(Action::Advise) };
        self.add(level, found.with_alert("SeamNoPool"), (topic == Topic::PathScoring).then_some(advise));
    }

    /// Adds one finding for each fault that the members, the paths and the hosts' conditions show.
    fn merge_faults(&mut self) {
        let mut faults = std::mem::take(&mut self.faults);
        faults.extend(self.reports.values().flat_map(|report| &report.diagnoses).cloned().map(Fault::from));
        // Probes of a host that is gone say nothing about the network.
        faults.retain(|it| it.topic != Topic::KvNetwork || it.parts.iter().all(|part| self.is_reachable(part)));
        // Only a gateway knows whether the wrong output of a drained host still reaches clients.
        for fault in faults.iter_mut().filter(|it| it.topic != Topic::Output) {
            fault.drained.extend(self.drained_among(&fault.parts));
        }
        locate::locate(&mut faults, &self.mesh.rows);
        for diagnosis in merge::merge(faults, MAX_FINDINGS, self.mesh.now_ms) {
            self.warn(diagnosis);
        }
    }

    /// Reports a host's condition. Its fault is merged with what the gateways report of the same host.
    fn host(&mut self, host: &Host) {
        let Host { node, words, .. } = host;
        let of_engine = |advice: &str| Fault::note(Topic::Host, format!("{node}: {words}"), advice);
        let of_host = |advice: &str| Fault::note(Topic::Host, format!("{node} is {words}"), advice);
        let fault = match host.condition {
            Condition::Ready | Condition::Full => return,
            Condition::EngineSlow => {
                Fault { topic: Topic::Speed, wants_drain: true, ..of_engine(CHECK_GPU).with_alert("SeamEngineSlow") }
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
                of_engine(advice).with_figures(&engine.detail).with_alert("SeamEngineDown")
            }
            Condition::EngineSilent => of_engine("check that it is running").with_alert("SeamEngineSilent"),
            Condition::Unanswered => {
                Fault::note(Topic::Agent, format!("{node} {words}"), "check whether its agent is stalled")
                    .with_alert("SeamAgentDown")
            }
            Condition::Down if self.coverage().any(|it| it.serving_without_agent.contains(node)) => {
                let line = format!("the agent of {node} is {words}");
                let found = Fault::note(Topic::Agent, line, "restart seam-agent there");
                found.with_figures("its engine still gets requests").with_alert("SeamMembersLost")
            }
            Condition::Down if self.is_drained(node) => of_host(""),
            Condition::Down => {
                of_host("check the host's power, its network and its agent").with_alert("SeamMembersLost")
            }
            Condition::Recovering => {
                let found = of_host("wait until its engine reports or its earlier leases expire");
                return self.add(Level::Notice, found.blaming([node]).with_alert("SeamRecovering"), None);
            }
            Condition::Draining | Condition::Empty => {
                self.add(Level::Notice, of_host("").blaming([node]), None);
                let Some(engine) = host.stopped_engine() else { return };
                Fault::note(Topic::Host, format!("{node}: engine {}", engine.state), "").with_figures(&engine.detail)
            }
        };
        self.faults.push(fault.blaming([node]));
    }

    /// Reports the problems of the members themselves, each with all members that have it.
    fn agents(&mut self) {
        let mut problems = BTreeMap::<(Topic, &str, &str, Option<&str>), Vec<&NodeName>>::new();
        for (node, report) in self.reports {
            let Traffic { dropped, journal_lost, .. } = report.traffic;
            for (is_present, problem, advice, alert) in [
                (
                    report.frozen,
                    "the agent stalls too often to measure path latency",
                    "give it more CPU",
                    "SeamNodeFrozen",
                ),
                (
                    dropped > 0,
                    "a full queue dropped work in the last minute",
                    "see seam_queue_dropped_total",
                    "SeamQueueDropped",
                ),
                (journal_lost > 0, "the journal lost entries in the last minute", FREE_DISK, "SeamJournalGaps"),
            ] {
                if is_present {
                    problems.entry((Topic::Agent, problem, advice, Some(alert))).or_default().push(node);
                }
            }
            for note in &report.setup_notes {
                problems.entry((Topic::Other, note, "", None)).or_default().push(node);
            }
        }
        for ((topic, problem, advice, alert), nodes) in problems.into_iter().take(MAX_FINDINGS) {
            let mut found = Fault::note(topic, format!("{}: {problem}", names(&nodes)), advice);
            found.alert = alert.map(str::to_owned);
            if nodes.iter().all(|node| self.is_drained(node)) {
                found.drained.extend(nodes.into_iter().cloned());
            }
            self.warn(found);
        }
    }

    /// Reports the engines and paths that have no recent measurements, and whose health is therefore unknown.
    fn unmeasured(&mut self) {
        let is_unexplained = |node: &NodeName| self.all.iter().all(|it| !it.diagnosis.fault.parts.contains(node));
        let engines = self.coverage().flat_map(|it| &it.unmeasured).filter(|node| is_unexplained(node));
        let engines = names(BTreeSet::from_iter(engines));
        let doubted = self
            .cells()
            .filter(|(_, cell)| cell.doubt.is_some() && !cell.taken_out && !cell.is_bad() && is_unexplained(&cell.to));
        let paths = names(doubted.map(|(source, cell)| format!("{source}>{}", cell.to)));
        let no_traffic =
            format!("no request and no passed output check in the last {} minutes", Coverage::VALID_MINUTES);
        for (which, figures, advice) in [
            (engines, no_traffic.as_str(), "run seamctl check"),
            (paths, "too few recent probes", "run seamctl paths --all"),
        ] {
            if !which.is_empty() {
                self.warn(
                    Fault::note(Topic::Unmeasured, format!("not measured: {which}"), advice).with_figures(figures),
                );
            }
        }
    }
}
