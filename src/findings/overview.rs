//! Merges all host reports into one overview: hosts, the path matrix, the last hour's events, and findings.

use std::collections::{BTreeMap, BTreeSet};
use std::mem::take;

use seam_cores::nics::NicsByHost;
use seam_router::Coverage;
use seam_types::api::MemberLine;
use seam_types::diagnosis::{Topic, names};
use seam_types::model::{Action, NodeName, Order, Role};
use serde::{Deserialize, Serialize};

use super::attainment::Attainment;
use super::capacity::Capacity;
use super::findings::{Findings, listed};
use super::text::{clock, counted};
use super::unknown::AssumedGbps;
use super::{Cell, Condition, Finding, HISTORY_MS, Happening, Host, Kind, Level, OrderLine, Readings, Report, Traffic};

/// The history shows at most this many path events, and at most this many other events.
const MAX_SHOWN: usize = 1_000;
/// Number of events listed under "What changed?".
const NEWEST: usize = 4;
/// Milliseconds for which a member that went down stays listed.
const GONE_FOR_MS: u64 = 600_000;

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

impl Overview {
    /// Builds the overview from the members' reports, the orders in effect and the local history. `by` has queried the
    /// members at `now_ms`, and those that did not respond in time have no report. `drained` has the hosts that are known
    /// to be drained.
    #[must_use]
    pub fn of(
        (by, now_ms): (NodeName, u64),
        mut members: Vec<(MemberLine, Option<Report>)>,
        drained: BTreeSet<NodeName>,
        orders: Vec<OrderLine>,
        history: Vec<Happening>,
    ) -> Self {
        let mut mesh = Self {
            by,
            now_ms,
            next_in_ms: 0,
            headline: String::new(),
            findings: Vec::new(),
            answers: Vec::new(),
            all_clear: Vec::new(),
            is_watching: false,
            traffic: Traffic::default(),
            attainment: Vec::new(),
            capacity: Vec::new(),
            hosts: Vec::new(),
            rows: Vec::new(),
            readings: Readings::new(),
            assumed_gbps: AssumedGbps::new(),
            nics: NicsByHost::new(),
            kv_network: BTreeMap::new(),
            orders,
            older: Vec::new(),
            history,
        };
        members.sort_by(|one, other| one.0.node.cmp(&other.0.node));
        for (member, report) in &mut members {
            if let Some(report) = report {
                mesh.take_from(member, report);
            }
            let is_outdated = |order: &Order| order.life.is_some_and(|life| life < member.generation);
            mesh.orders.retain(|line| line.order.host.as_ref() != Some(&member.node) || !is_outdated(&line.order));
        }
        keep_last_hour(&mut mesh.history, now_ms);
        let mut reports = BTreeMap::new();
        for (member, report) in members {
            let gone_ms =
                mesh.history.iter().find(|it| it.kind == Kind::Gone && it.node == member.node).map(|it| it.ts);
            if member.state != "down" || gone_ms.is_some_and(|ms| now_ms.saturating_sub(ms) < GONE_FOR_MS) {
                mesh.hosts.push(Host::of(&member, report.as_ref(), gone_ms, now_ms));
            }
            reports.extend(report.map(|report| (member.node, report)));
        }
        let coverage = Vec::from_iter(reports.values().filter_map(|report| report.coverage.as_ref()));
        mesh.is_watching = !coverage.is_empty() && coverage.iter().all(|it| it.is_watching);
        let attainment = Vec::from_iter(reports.values().map(|report| &report.attainment));
        mesh.attainment =
            Attainment::merge(attainment.iter().flat_map(|by_model| by_model.values()).flatten().cloned());
        let model_uses = reports.values().flat_map(|report| report.model_uses.clone());
        mesh.capacity = Capacity::merge(model_uses, |model| {
            let classes = attainment.iter().filter_map(|by_model| by_model.get(model)).flatten().cloned();
            Attainment::cause_of_findings(&Attainment::merge(classes))
        });
        mesh.findings = Findings::of(&mesh, &reports, &drained);
        // Mark the engines that are excluded for wrong output only after the findings are built. Otherwise the findings
        // would also report these engines as down.
        let excluded = BTreeSet::from_iter(reports.values().flat_map(|report| &report.excluded_engines));
        for host in mesh.hosts.iter_mut().filter(|host| host.takes_work() && excluded.contains(&host.node)) {
            host.condition = Condition::EngineDown;
            host.words = "wrong output".to_owned();
        }
        mesh.headline = mesh.headline(&coverage);
        mesh.answer_questions();
        mesh
    }

    /// Moves the parts of a report that the overview lists.
    fn take_from(&mut self, MemberLine { node, roles, .. }: &MemberLine, report: &mut Report) {
        report.shift_to_clock(self.now_ms);
        self.history.append(&mut report.history);
        self.traffic = self.traffic.with(report.traffic, u64::saturating_add);
        self.kv_network.extend(report.kv_network.take().map(|line| (node.clone(), line)));
        if !report.assumed_gbps.is_empty() {
            self.assumed_gbps.insert(node.clone(), take(&mut report.assumed_gbps));
        }
        if !report.nics.is_empty() {
            self.nics.insert(node.clone(), take(&mut report.nics));
        }
        if !report.readings.is_empty() {
            self.readings.insert(node.clone(), take(&mut report.readings));
        }
        // Leave out the paths from a host that only decodes. It may measure them, but sends no KV caches on them.
        if *roles != [Role::Decode] && !report.cells.is_empty() {
            self.rows.push(Row { source: node.clone(), cells: take(&mut report.cells) });
        }
    }

    /// A member by its name.
    #[must_use]
    pub fn host(&self, node: &NodeName) -> Option<&Host> {
        self.hosts.get(self.hosts.binary_search_by(|host| host.node.cmp(node)).ok()?)
    }

    fn headline(&self, coverage: &[&Coverage]) -> String {
        if let Some(finding) = self.findings.iter().find(|finding| finding.level != Level::Notice) {
            return finding.text.clone();
        }
        // A fully drained host outranks other notices, because an operator is probably waiting to stop it.
        if let Some(host) = self.hosts.iter().find(|host| host.condition == Condition::Empty) {
            return format!("{} is {}", host.node, host.words);
        }
        let is_not_well = |it: &&Finding| matches!(it.topic(), Topic::Admission | Topic::Paths | Topic::Unmeasured);
        if let Some(finding) = self.findings.iter().find(is_not_well) {
            return finding.text.clone();
        }
        if let Some(misses) = self.attainment.iter().find_map(Attainment::minor_misses) {
            return format!("no fault is known, but {}{}", misses.line, self.missing_reports_note());
        }
        let Traffic { requests, retried, decisions, refused, .. } = self.traffic;
        let checked = coverage.iter().filter_map(|it| Some((it.engines, it.passed_within_ms?))).max();
        let basis = match checked {
            _ if requests == 0 && decisions > 0 => {
                format!("{} a minute, {refused} refused", counted(decisions, "decision"))
            }
            Some((engines, ms)) if requests == 0 => {
                let engines = counted(engines, if self.is_watching { "watched engine" } else { "engine" });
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
        if hosts.is_empty() { hosts } else { format!("; no report from: {hosts}") }
    }

    /// The text of the first finding that passes `test`, and the number of the others that do.
    fn first_finding(&self, test: impl Fn(&Finding) -> bool) -> Option<String> {
        let mut found = self.findings.iter().filter(|finding| test(finding));
        let text = &found.next()?.text;
        Some(match found.count() {
            0 => text.clone(),
            more => format!("{text} (and {more} more)"),
        })
    }

    /// Adds an answer: the finding if there is one, and otherwise `summary`. That is no all-clear while reports are
    /// missing.
    fn answer(&mut self, question: &str, finding: Option<String>, summary: String) {
        let caveat = self.missing_reports_note();
        if finding.is_none() && caveat.is_empty() {
            self.all_clear.push(question.to_owned());
        }
        self.answers.push(Answer { question: question.to_owned(), answer: finding.unwrap_or(summary + &caveat) });
    }

    fn answer_questions(&mut self) {
        let Traffic { decisions, refused, routes, route_us, .. } = self.traffic;
        let path = self.first_finding(|it| matches!(it.topic(), Topic::KvNetwork | Topic::Paths));
        self.answer("Which path is bad, and whose fault is it?", path, self.no_bad_path_summary());
        if self.rows.iter().flat_map(|row| &row.cells).any(Cell::is_bad) {
            self.all_clear.clear();
        }

        let scoring = self.first_finding(|it| it.topic() == Topic::PathScoring).map(|text| format!("yes: {text}"));
        let agent = self.first_finding(|it| it.topic() == Topic::Agent).map(|text| format!("possibly: {text}"));
        let mut not_seam = "no: path scoring is not keeping requests from hosts with capacity".to_owned();
        if let Some(us) = route_us.checked_div(routes) {
            not_seam += &format!(", and routing a request takes {:.1} ms", us as f64 / 1e3);
        }
        self.answer("Is Seam the problem?", scoring.or(agent), not_seam);

        let has_cause = self.findings.iter().any(|it| it.topic() == Topic::Output);
        let refusal = self.first_finding(|it| {
            matches!(it.topic(), Topic::PathScoring | Topic::Admission) || it.topic() == Topic::Failures && !has_cause
        });
        let decodes = Vec::from_iter(self.hosts.iter().filter(|host| host.is(Role::Decode)));
        let taking = decodes.iter().filter(|host| host.takes_work()).count();
        let hosts = format!("{taking} of {} decode hosts accept requests", decodes.len());
        let decided = format!("{refused} of {} in the last minute found no host", counted(decisions, "decision"));
        self.answer("Why is nothing admitted?", refusal, format!("requests are admitted: {hosts}, and {decided}"));

        let drain = self.first_finding(|it| it.next.as_ref().is_some_and(|next| next.action == Action::Drain));
        self.answer("Which host do I drain?", drain, "none: no drain would help".to_owned());

        let question = "What changed?".to_owned();
        if self.history.is_empty() {
            self.all_clear.push(question.clone());
        }
        self.answers.push(Answer { question, answer: self.changes() });
    }

    fn no_bad_path_summary(&self) -> String {
        let cells = || self.rows.iter().flat_map(|row| &row.cells);
        let some = |is: fn(&Cell) -> bool, how: &str| match cells().filter(|cell| is(cell)).count() {
            0 => String::new(),
            number => format!(", {number} {how}"),
        };
        let out = some(|cell| cell.taken_out, "taken out");
        let doubted = some(|cell| !cell.taken_out && cell.doubt.is_some(), "unproven or stale");
        let away = some(Cell::is_bad, "with a host that does not answer or is frozen");
        format!("none of {}{out}{doubted}{away}", counted(cells().count() as u64, "host pair"))
    }

    fn changes(&self) -> String {
        let (paths, others): (Vec<_>, Vec<_>) = self.history.iter().partition(|one| one.kind == Kind::Path);
        let newest = others.iter().take(NEWEST).map(|one| format!("{} {}", clock(one.ts), one.text));
        let more = others.len().checked_sub(NEWEST).filter(|more| *more > 0).map(|more| format!("{more} more"));
        let paths = paths.first().map(|last| {
            format!("{}, the last at {}", counted(paths.len() as u64, "path state change"), clock(last.ts))
        });
        let parts: Vec<String> = newest.chain(more).chain(paths).collect();
        if parts.is_empty() { "nothing in the last hour".to_owned() } else { parts.join("; ") }
    }
}

/// Sorts events newest first, removes duplicates, and applies the age and count limits.
fn keep_last_hour(history: &mut Vec<Happening>, now_ms: u64) {
    history.sort_by(|one, other| other.cmp(one));
    history.dedup();
    let mut paths = 0;
    let mut others = 0;
    history.retain(|one| {
        let shown = if one.kind == Kind::Path { &mut paths } else { &mut others };
        *shown += 1;
        *shown <= MAX_SHOWN && now_ms.saturating_sub(one.ts) <= HISTORY_MS
    });
}
