//! Merges all host reports into one overview: hosts, the path matrix, the last hour's events, and findings.

use std::collections::{BTreeMap, BTreeSet};

use seam_cores::nics::NicsByHost;
use seam_types::api::MemberLine;
use seam_types::diagnosis::{Topic, names};
use seam_types::model::{Action, NodeName, Role};
use serde::{Deserialize, Serialize};

use super::attainment::Attainment;
use super::capacity::Capacity;
use super::findings::{Findings, listed};
use super::text::{clock, counted};
use super::unknown::AssumedGbps;
use super::{
    Cell, Condition, Evidence, Finding, HISTORY_MS, Happening, Host, Kind, Level, OrderLine, Readings, Report, Traffic,
};

/// The history shows at most this many path events, and at most this many other events.
const MAX_SHOWN: usize = 1_000;
/// Number of events listed under "What changed?".
const NEWEST: usize = 4;
/// Milliseconds for which a member that went down stays listed.
const GONE_FOR_MS: u64 = 600_000;
// The prefixes of the answers that report no problem.
const NO_BAD_PATH: &str = "none of";
const NOT_SEAM: &str = "no: path scoring is not keeping requests from hosts with capacity";
const ADMITTED: &str = "requests are admitted:";
const NO_DRAIN: &str = "none: no drain would help";
const NO_CHANGE: &str = "nothing in the last hour";
// An answer that contains one of these caveats is not an all-clear, even if it has one of the prefixes above.
const NO_REPORT: &str = "no report from";
const NO_RESPONSE: &str = "with a host that does not answer or is frozen";

/// The result of asking a member for its report.
#[derive(Clone, Debug, PartialEq)]
pub enum Heard {
    /// The member's report.
    Report(Box<Report>),
    /// No response before the timeout.
    Nothing,
}

impl Heard {
    pub(super) fn report(&self) -> Option<&Report> {
        match self {
            Self::Report(report) => Some(report),
            Self::Nothing => None,
        }
    }
}

/// `GET /v1/mesh`. Timestamps are milliseconds since the Unix epoch on the serving agent's clock; times in text are
/// UTC.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Overview {
    /// The agent that built the overview.
    pub by: NodeName,
    /// The time at which it queried the members.
    pub now_ms: u64,
    /// Milliseconds until a stream sends the next overview.
    pub next_in_ms: u64,
    /// A one-sentence summary: the first finding, or "all well".
    pub headline: String,
    /// The problems, most severe first.
    #[serde(flatten, with = "listed")]
    pub findings: Vec<Finding>,
    /// Common incident questions, each with a one-line answer.
    pub answers: Vec<Answer>,
    /// The questions whose answers report no problem.
    pub all_clear: Vec<String>,
    /// Whether Seam's gateways only watch the engines, while the clients use a different router.
    pub is_watching: bool,
    /// The last minute's traffic, summed over all hosts.
    pub traffic: Traffic,
    /// How many of each class's requests have met their targets, at all gateways together.
    #[serde(default)]
    pub attainment: Vec<Attainment>,
    /// The capacity of each model that has traffic.
    #[serde(default)]
    pub capacity: Vec<Capacity>,
    /// The members, sorted by name.
    pub hosts: Vec<Host>,
    /// The matrix: a row for each host that sends.
    pub rows: Vec<Row>,
    /// The figures behind the cells of the matrix.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub readings: Readings,
    /// The bandwidth that hosts assume for rails that have no known one.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub assumed_gbps: AssumedGbps,
    /// Each host's NICs.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub nics: NicsByHost,
    /// For each host, one line on what carries its KV caches and what is probed.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub kv_network: BTreeMap<NodeName, String>,
    /// The orders in effect.
    pub orders: Vec<OrderLine>,
    /// The last hour's events, newest first.
    pub history: Vec<Happening>,
    /// Always empty. The API requires the field.
    pub older: Vec<NodeName>,
}

/// The paths from one host.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Row {
    /// The sending host.
    pub source: NodeName,
    /// One cell per destination, sorted by name.
    pub cells: Vec<Cell>,
}

/// A question and its answer.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Answer {
    /// The question.
    pub question: String,
    /// The answer, in one line.
    pub answer: String,
}

impl Answer {
    /// Whether the answer only says that nothing is wrong, or that nothing has changed.
    #[must_use]
    pub fn is_all_clear(&self) -> bool {
        [NO_BAD_PATH, NOT_SEAM, ADMITTED, NO_DRAIN, NO_CHANGE].iter().any(|start| self.answer.starts_with(start))
            && ![NO_REPORT, NO_RESPONSE].iter().any(|caveat| self.answer.contains(caveat))
    }
}

impl Overview {
    /// Builds the overview from the members' reports, the orders in effect and the local history. `asked` is the name
    /// of the agent that queried the members, and its current time. `drained` has the hosts that are known to be drained,
    /// even if they send no report.
    #[must_use]
    pub fn of(
        asked: (NodeName, u64),
        mut members: Vec<(MemberLine, Heard)>,
        drained: BTreeSet<NodeName>,
        orders: Vec<OrderLine>,
        history: Vec<Happening>,
    ) -> Self {
        let mut evidence = Evidence { drained, ..Evidence::default() };
        for (member, heard) in &mut members {
            if let Heard::Report(report) = heard {
                evidence.take_from(&member.node, report);
            }
        }
        let mesh = Self::with_evidence(asked, members, &evidence, orders, history);
        Self { nics: evidence.nics, readings: evidence.readings, ..mesh }
    }

    /// As [`of`](Self::of), once the evidence has been taken from the reports.
    pub(crate) fn with_evidence(
        (by, now_ms): (NodeName, u64),
        mut members: Vec<(MemberLine, Heard)>,
        evidence: &Evidence,
        mut orders: Vec<OrderLine>,
        mut history: Vec<Happening>,
    ) -> Self {
        members.sort_by(|one, other| one.0.node.cmp(&other.0.node));
        let mut rows = Vec::new();
        let mut traffic = Traffic::default();
        let mut assumed_gbps = AssumedGbps::new();
        let mut kv_network = BTreeMap::new();
        let mut attainment = Vec::new();
        let mut model_uses = Vec::new();
        for (member, heard) in &mut members {
            let Heard::Report(report) = heard else { continue };
            **report = std::mem::take(&mut **report).shifted_to_clock(now_ms);
            history.append(&mut report.history);
            attainment.append(&mut report.attainment);
            model_uses.append(&mut report.model_uses);
            traffic = traffic.with(report.traffic, u64::saturating_add);
            if !report.assumed_gbps.is_empty() {
                assumed_gbps.insert(member.node.clone(), std::mem::take(&mut report.assumed_gbps));
            }
            if let Some(line) = report.kv_network.take() {
                kv_network.insert(member.node.clone(), line);
            }
            // Leave out the paths from a host that only decodes. It may measure them, but sends no KV caches on them.
            if member.roles != [Role::Decode] && !report.cells.is_empty() {
                rows.push(Row { source: member.node.clone(), cells: std::mem::take(&mut report.cells) });
            }
        }
        let history = last_hour(history, now_ms);
        let host = |(member, heard): &(MemberLine, Heard)| {
            let gone =
                || history.iter().find(|one| one.kind == Kind::Gone && one.node == member.node).map(|one| one.ts);
            let gone_ms = (member.state == "down").then(gone).flatten();
            let host = Host::of(member, heard, gone_ms, now_ms);
            let is_recent = gone_ms.is_some_and(|ms| now_ms.saturating_sub(ms) < GONE_FOR_MS);
            (host.condition != Condition::Down || is_recent).then_some(host)
        };
        let generation_of =
            |node: &NodeName| members.iter().find(|(it, _)| it.node == *node).map(|(it, _)| it.generation);
        orders.retain(|line| {
            line.order.life.is_none() || line.order.life >= line.order.host.as_ref().and_then(generation_of)
        });
        let mut mesh = Self {
            by,
            now_ms,
            next_in_ms: 0,
            headline: String::new(),
            findings: Vec::new(),
            answers: Vec::new(),
            all_clear: Vec::new(),
            is_watching: evidence.is_watching(),
            traffic,
            attainment: Attainment::merge(attainment),
            capacity: Capacity::merge(model_uses),
            hosts: members.iter().filter_map(host).collect(),
            rows,
            readings: Readings::new(),
            assumed_gbps,
            nics: NicsByHost::new(),
            kv_network,
            orders,
            older: Vec::new(),
            history,
        };
        let reports = members.iter().filter_map(|(member, heard)| Some((&member.node, heard.report()?)));
        let findings = Findings::of(&mesh, &reports.collect::<BTreeMap<_, _>>(), evidence);
        // Mark the engines that are excluded for wrong output only after the findings are built. Otherwise the findings
        // would also report these engines as down.
        for host in mesh.hosts.iter_mut().filter(|host| host.takes_work()) {
            if evidence.excluded_engines.contains(&host.node) {
                host.condition = Condition::EngineDown;
                host.words = "wrong output".to_owned();
            }
        }
        mesh.answers = mesh.answers(&findings);
        mesh.headline = mesh.headline(&findings, evidence);
        mesh.all_clear = mesh.answers.iter().filter(|it| it.is_all_clear()).map(|it| it.question.clone()).collect();
        mesh.findings = findings;
        mesh
    }

    /// A member by its name.
    #[must_use]
    pub fn host(&self, node: &NodeName) -> Option<&Host> {
        self.hosts.get(self.hosts.binary_search_by(|host| host.node.cmp(node)).ok()?)
    }

    fn headline(&self, findings: &[Finding], evidence: &Evidence) -> String {
        if let Some(finding) = findings.iter().find(|finding| finding.level != Level::Notice) {
            return finding.text.clone();
        }
        // A fully drained host outranks other notices, because an operator is probably waiting to stop it.
        if let Some(host) = self.hosts.iter().find(|host| host.condition == Condition::Empty) {
            return format!("{} is {}", host.node, host.words);
        }
        if let Some(finding) = findings.iter().find(|it| matches!(it.diagnosis.topic, Topic::Paths | Topic::Unmeasured))
        {
            return finding.text.clone();
        }
        if let Some(shortfall) = self.attainment.iter().find_map(Attainment::shortfall) {
            return format!("no fault is known, but {shortfall}{}", self.missing_reports_note());
        }
        let Traffic { requests, retried, decisions, refused, .. } = self.traffic;
        let checked = evidence.coverage.iter().filter_map(|it| Some((it.engines, it.passed_within_ms?))).max();
        let basis = match checked {
            _ if requests == 0 && decisions > 0 => {
                format!("{} a minute, {refused} refused", counted(decisions, "decision"))
            }
            Some((engines, ms)) if requests == 0 => {
                let engines = counted(engines, if evidence.is_watching() { "watched engine" } else { "engine" });
                format!("{engines} passed the output check in the last {} s", (ms / 10_000 + 1) * 10)
            }
            _ => format!("{} a minute, {retried} retried", counted(requests, "request")),
        };
        format!("all well: {basis}{}", self.missing_reports_note())
    }

    /// Lists the hosts that sent no report. This is appended to every statement that nothing is wrong.
    fn missing_reports_note(&self) -> String {
        let silent = self.hosts.iter().filter(|host| host.condition == Condition::Unanswered).map(|host| &host.node);
        let hosts = names(silent);
        if hosts.is_empty() { hosts } else { format!("; {NO_REPORT}: {hosts}") }
    }

    fn answers(&self, findings: &[Finding]) -> Vec<Answer> {
        let first = |is: &dyn Fn(Topic, &Finding) -> bool| {
            let mut found = findings.iter().filter(|finding| is(finding.diagnosis.topic, finding));
            let text = &found.next()?.text;
            Some(match found.count() {
                0 => text.clone(),
                more => format!("{text} (and {more} more)"),
            })
        };
        let Traffic { decisions, refused, routes, route_us, .. } = self.traffic;
        let caveat = self.missing_reports_note();
        let decided = format!("{refused} of {} in the last minute found no host", counted(decisions, "decision"));
        let seam = first(&|topic, _| topic == Topic::PathScoring).map(|text| format!("yes: {text}"));
        let seam = seam.or_else(|| first(&|topic, _| topic == Topic::Agent).map(|text| format!("possibly: {text}")));
        let seam = seam.unwrap_or_else(|| {
            let took = route_us
                .checked_div(routes)
                .map(|us| format!(", and routing a request takes {:.1} ms", us as f64 / 1e3));
            format!("{NOT_SEAM}{}{caveat}", took.unwrap_or_default())
        });
        let decodes = || self.hosts.iter().filter(|host| host.is(Role::Decode));
        let taking = decodes().filter(|host| host.takes_work()).count();
        let all = decodes().count();
        let has_cause = findings.iter().any(|it| it.diagnosis.topic == Topic::Output);
        let is_refusal =
            |topic| matches!(topic, Topic::PathScoring | Topic::Admission) || topic == Topic::Failures && !has_cause;
        let admitted = first(&|topic, _| is_refusal(topic)).unwrap_or_else(|| {
            format!("{ADMITTED} {taking} of {all} decode hosts accept requests, and {decided}{caveat}")
        });
        let drain = first(&|_, finding| finding.next.as_ref().is_some_and(|next| next.action == Action::Drain));
        [
            (
                "Which path is bad, and whose fault is it?",
                first(&|topic, _| matches!(topic, Topic::KvNetwork | Topic::Paths))
                    .unwrap_or_else(|| self.no_bad_path_summary() + &caveat),
            ),
            ("Is Seam the problem?", seam),
            ("Why is nothing admitted?", admitted),
            ("Which host do I drain?", drain.unwrap_or_else(|| format!("{NO_DRAIN}{caveat}"))),
            ("What changed?", self.changes()),
        ]
        .map(|(question, answer)| Answer { question: question.to_owned(), answer })
        .into()
    }

    fn no_bad_path_summary(&self) -> String {
        let cells = || self.rows.iter().flat_map(|row| &row.cells);
        let some = |is: fn(&Cell) -> bool, how: &str| match cells().filter(|cell| is(cell)).count() {
            0 => String::new(),
            number => format!(", {number} {how}"),
        };
        let out = some(|cell| cell.taken_out, "taken out");
        let doubted = some(|cell| !cell.taken_out && cell.doubt.is_some(), "unproven or stale");
        let away = some(Cell::is_bad, NO_RESPONSE);
        format!("{NO_BAD_PATH} {}{out}{doubted}{away}", counted(cells().count() as u64, "host pair"))
    }

    fn changes(&self) -> String {
        let (paths, others): (Vec<_>, Vec<_>) = self.history.iter().partition(|one| one.kind == Kind::Path);
        let newest = others.iter().take(NEWEST).map(|one| format!("{} {}", clock(one.ts), one.text));
        let more = others.len().checked_sub(NEWEST).filter(|more| *more > 0).map(|more| format!("{more} more"));
        let paths = paths.first().map(|last| {
            format!("{}, the last at {}", counted(paths.len() as u64, "path state change"), clock(last.ts))
        });
        let parts: Vec<String> = newest.chain(more).chain(paths).collect();
        if parts.is_empty() { NO_CHANGE.to_owned() } else { parts.join("; ") }
    }
}

/// Sorts events newest first, removes duplicates, and applies the age and count limits.
fn last_hour(mut history: Vec<Happening>, now_ms: u64) -> Vec<Happening> {
    history.sort_by(|one, other| other.cmp(one));
    history.dedup();
    let mut paths = 0;
    let mut others = 0;
    history.retain(|one| {
        let shown = if one.kind == Kind::Path { &mut paths } else { &mut others };
        *shown += 1;
        *shown <= MAX_SHOWN && now_ms.saturating_sub(one.ts) <= HISTORY_MS
    });
    history
}
