//! What-if analysis: replays journals with other rules or other policies.

use std::ops::ControlFlow;
use std::sync::Arc;

use seam_config::WorkloadConfig;
use seam_cores::policy::explain::explain;
use seam_findings::found::Found;
use seam_findings::why::Explanation;
use seam_lab::replay::journal::{History, Overview, StrayReport, utc};
use seam_lab::replay::retrial::{
    Change, Choice, Chooser, Explained, Report, Retrial, Row, Rules, Settings, ThresholdChange,
};
use seam_lab::replay::routing::{
    Alternatives, ClassChanges, ComparedRequest, Comparison, RoutingLogs, recorded_id, request_record,
};
use seam_lab::timeline::parse_time;
use seam_router::RequestRecord;
use seam_sim::baselines::Choosable;
use seam_types::model::{Profile, RequestId, Workload, WorkloadName};
use serde::Serialize;

use super::comparison::{Line, headline, table};
use super::journal::paragraphs;
use super::journal::text::notable;
use super::progress::Progress;
use super::{Replay, classes, config, import, paths, routing};
use crate::exit::{Failure, print, print_json};
use crate::paint::{one_line, printable};
use crate::table::{count, paragraph};

/// Maximum changes to print; `--json` has all that were kept.
const PRINTED_CHANGES: usize = 20;

/// Runs the what-if analysis and prints its report. `routed` is the what-if result for the gateways' `logs`, which is
/// printed too.
pub(super) fn run(
    replay: &Replay,
    history: &History,
    logs: &RoutingLogs,
    routed: Option<&Alternatives>,
) -> Result<(), Failure> {
    let wanted = wanted(replay, logs)?;
    let rules = config::load(replay)?;
    let mut classes = rules.as_ref().map(|rules| rules.classes.clone()).unwrap_or_default();
    for setting in replay.class_settings() {
        classes.set(setting).map_err(|why| Failure::usage(anyhow::anyhow!("--set: {why}")))?;
    }
    let settings = Settings {
        rules: changed(replay, rules),
        policies: replay.policies.clone(),
        rivals_see: replay.rivals_see(),
        seed: replay.seed(),
        explain: wanted.as_ref().map(|(request, _)| request.clone()),
        import: replay.requests.import(replay.seed()),
    };
    let (report, explained, seen) = replay_journals(history, settings, classes.clone())?;
    let asked = Parameters::of(replay, &report);
    let compared = paths::compare(replay, logs, classes, wanted.as_ref().map(|(request, _)| request.clone()));
    let compared = compared.as_ref();
    if let Some((request, at)) = wanted {
        let distance = |time: u64| at.map_or(0, |at| time.abs_diff(at));
        let of_agent = explained.iter().min_by_key(|it| distance(it.at));
        let of_gateway = compared.and_then(|it| it.explained.iter().min_by_key(|it| distance(it.at)));
        let record = request_record(logs, request.as_str(), at);
        if of_agent.is_none() && of_gateway.is_none() && record.is_none() {
            let why = match compared {
                Some(it) if it.not_reproduced > 0 => routing::not_reproduced(it.not_reproduced),
                _ => "its records are incomplete".to_owned(),
            };
            let request = one_line(replay.explain.as_deref().unwrap_or_default());
            let message = format!("--explain: no request {request} was decided in these journals, or {why}");
            return Err(Failure::failed(anyhow::anyhow!(message)));
        }
        if replay.json {
            let agents = With { asked: &asked, report: &of_agent, seen: &seen };
            return print_json(&WithGateways { agents, routing: None, paths: None, gateway: of_gateway, record });
        }
        let of_agent = of_agent.map(|found| request_text(replay, &request, found, &asked, &seen));
        return print(&paragraphs([record.and_then(record_text), of_gateway.map(paths::request_text), of_agent]));
    }
    let is_empty =
        report.requests == 0 && compared.is_none_or(|it| it.requests == 0) && routed.is_none_or(|it| it.requests == 0);
    if replay.json {
        let agents = With { asked: &asked, report: &report, seen: &seen };
        print_json(&WithGateways { agents, routing: routed, paths: compared, gateway: None, record: None })?;
    } else if !is_empty {
        let agents = match (report.requests, report.not_tried + report.not_decided) {
            // A gateway's own journal has no decisions.
            (0, 0) => Some(seen.text()).filter(|text| !text.is_empty()),
            (0, _) => Some(format!("No agent's decision was replayed: {}.\n{}", why_empty(&report), seen.text())),
            _ => Some(text(&report, &asked, &seen)),
        };
        let compared =
            compared.filter(|it| it.with_changed_limits > 0 || routed.is_none() || !replay.policies.is_empty());
        let next = if replay.class_settings().next().is_some() {
            "with the same limits in a file, --config FILE --explain REQUEST shows why a request stays or moves"
        } else if report.requests > 0 || compared.is_some_and(|it| it.requests > 0) {
            "--explain REQUEST shows one request as it was and as it would be; --json has everything"
        } else {
            "seamctl journal export writes these requests as a trace, for seamctl compare"
        };
        let parts = [compared.map(|it| paths::text(replay, it)), agents, routed.map(routing::alternatives_text)];
        print(&format!("{}Next: {next}\n", paragraphs(parts)))?;
    }
    if !is_empty {
        return Ok(());
    }
    let why = match routed {
        _ if logs.is_empty() => why_empty(&report),
        Some(_) => "no request both began and ended in the gateway's log".to_owned(),
        None => paths::why_empty(compared),
    };
    let files = compared.map(|it| it.files.as_slice()).or(routed.map(|it| it.files.as_slice())).unwrap_or_default();
    let message = format!("nothing was replayed: {why}\n{}{}", seen.text(), routing::problems("Note: ", files));
    Err(Failure::failed(anyhow::anyhow!("{}", message.trim_end())))
}

/// Explains a request as `seamctl explain --verbose` did while its gateway ran.
fn record_text(record: RequestRecord) -> Option<String> {
    let found = Found { requests: vec![record], ..Found::default() };
    Some(printable(Explanation::of("", &found).ok()?.into_why().text.trim_end()) + "\n")
}

/// Why the agents' journals gave no request to compare.
fn why_empty(report: &Report) -> String {
    match (&report.imported, report.not_tried + report.not_decided) {
        (Some(imported), _) => format!("no request of the trace was decided\n{}", import::text(imported).trim_end()),
        (None, 0) => "these journals have no requests; give those of a gateway or of a prefill host".to_owned(),
        (None, incomplete) => format!("the records of {} are incomplete", count(incomplete as usize, "request")),
    }
}

/// The JSON of a what-if run.
#[derive(Serialize)]
struct WithGateways<'a, T> {
    #[serde(flatten)]
    agents: With<'a, T>,
    #[serde(skip_serializing_if = "Option::is_none")]
    routing: Option<&'a Alternatives>,
    #[serde(skip_serializing_if = "Option::is_none")]
    paths: Option<&'a Comparison>,
    #[serde(skip_serializing_if = "Option::is_none")]
    gateway: Option<&'a ComparedRequest>,
    #[serde(skip_serializing_if = "Option::is_none")]
    record: Option<RequestRecord>,
}

/// The parameters of the what-if run.
#[derive(Serialize)]
struct Parameters {
    config: Option<String>,
    /// The profile under test; `None` for the recorded one.
    profile: Option<Profile>,
    rivals_see: &'static str,
    seed: u64,
    thresholds_changed: Vec<ThresholdChange>,
}

impl Parameters {
    fn of(replay: &Replay, report: &Report) -> Self {
        Self {
            config: replay.config.as_ref().map(|file| file.display().to_string()),
            profile: replay.profile,
            rivals_see: match replay.rivals_see() {
                Choosable::AdmissibleOnly => "admissible",
                Choosable::UpAndNotFull => "up",
            },
            seed: replay.seed(),
            thresholds_changed: report.thresholds_changed.clone(),
        }
    }

    /// The changed rules, and a line for each threshold that differs from what was recorded.
    fn rules(&self) -> String {
        let file = self.config.as_ref().map(|file| format!("--config {file}"));
        let profile = self.profile.map(|profile| format!("--profile {profile}"));
        let sources: Vec<String> = file.into_iter().chain(profile).collect();
        if sources.is_empty() {
            return String::new();
        }
        let mut text = format!("Changed rules: {}; ", sources.join(", "));
        text.push_str(match self.thresholds_changed.len() {
            0 => "every threshold is as it was recorded.\n",
            _ => "thresholds that differ from the recorded ones:\n",
        });
        for ThresholdChange { name, recorded, changed } in &self.thresholds_changed {
            text.push_str(&format!("  {name} {changed} ({recorded} recorded)\n"));
        }
        text
    }

    /// A note on which paths the baselines chose from; empty without baselines.
    fn others(&self, rows: &[Row]) -> &'static str {
        match self.rivals_see {
            _ if rows.iter().all(|row| !matches!(row.chooser, Chooser::Rival(_))) => "",
            "up" => "The baselines chose from all paths that are up and not full (--rivals-see up).\n",
            _ => "The baselines chose from the paths that Seam admits (--rivals-see admissible).\n",
        }
    }
}

/// The journals' contents and gaps.
#[derive(Serialize)]
struct Seen {
    lives: Vec<Overview>,
    strays: Vec<StrayReport>,
}

/// A report with its parameters and the journals' contents.
#[derive(Serialize)]
struct With<'a, T> {
    #[serde(flatten)]
    asked: &'a Parameters,
    #[serde(flatten)]
    report: &'a T,
    #[serde(flatten)]
    seen: &'a Seen,
}

impl Seen {
    fn text(&self) -> String {
        notable(&self.lives, &self.strays)
    }
}

/// The request to explain, and when it was decided.
fn wanted(replay: &Replay, logs: &RoutingLogs) -> Result<Option<(RequestId, Option<u64>)>, Failure> {
    let at = match (&replay.at, &replay.explain) {
        (Some(_), None) => {
            return Err(Failure::usage(anyhow::anyhow!(
                "--at needs --explain REQUEST: it selects one of that request's decisions"
            )));
        }
        (Some(text), Some(_)) => {
            Some(parse_time(text).map_err(|error| Failure::usage(anyhow::anyhow!("--at: {error}")))?)
        }
        (None, _) => None,
    };
    let Some(id) = &replay.explain else { return Ok(None) };
    let request = recorded_id(logs, id).map_err(|error| Failure::usage(anyhow::anyhow!("--explain: {error}")))?;
    Ok(Some((request, at)))
}

fn changed(replay: &Replay, rules: Option<config::Rules>) -> Rules {
    let Some(config::Rules { profile, policy, said, .. }) = rules else {
        if replay.class_settings().next().is_some() {
            // Pass empty lists of overrides, so that the agents decide again although only their classes change.
            return Rules {
                profile: replay.profile,
                workloads: Some(Vec::new()),
                named: Some(Vec::new()),
                ..Rules::default()
            };
        }
        return Rules { profile: replay.profile, ..Rules::default() };
    };
    let arcs = |classes: Vec<Workload>| Some(classes.into_iter().map(Arc::new).collect());
    match said {
        // A full configuration replaces all recorded thresholds.
        None => Rules {
            profile: Some(profile),
            workloads: arcs(policy.classes()),
            max_excluded_fraction: Some(policy.max_excluded_fraction),
            thresholds: Some(policy.thresholds),
            named: None,
        },
        // A file with only the policy table overrides the keys that it sets; the rest stay as recorded.
        Some(said) => Rules {
            profile: if said.profile || replay.profile.is_some() { Some(profile) } else { None },
            workloads: arcs(policy.workloads.iter().map(WorkloadConfig::workload).collect()),
            max_excluded_fraction: if said.max_excluded_fraction { Some(policy.max_excluded_fraction) } else { None },
            thresholds: Some(policy.thresholds),
            named: Some(said.thresholds),
        },
    }
}

fn replay_journals(
    history: &History,
    settings: Settings,
    classes: ClassChanges,
) -> Result<(Report, Vec<Explained>, Seen), Failure> {
    let mut retrial = Retrial::new(settings).map_err(Failure::usage)?;
    retrial.change_classes(classes);
    let mut progress = Progress::of_journals(history.bytes());
    let mut lives: Vec<Overview> = Vec::new();
    history.each_item(
        |bytes| progress.passed(bytes),
        |incarnation, item| {
            let same =
                |seen: &&mut Overview| (&seen.node, seen.generation) == (&incarnation.node, incarnation.generation);
            match lives.last_mut().filter(same) {
                Some(seen) => seen.take(&item),
                None => {
                    retrial.next_life();
                    let mut seen = Overview::new(incarnation.node.clone(), incarnation.generation);
                    seen.take(&item);
                    lives.push(seen);
                }
            }
            retrial.take(item);
            // There is no need to read the rest.
            if retrial.is_broken() { ControlFlow::Break(()) } else { ControlFlow::Continue(()) }
        },
    );
    progress.end();
    let (report, explained) = retrial.finish().map_err(Failure::usage)?;
    Ok((report, explained, Seen { lives, strays: history.stray_reports() }))
}

/// One request's recorded decisions, and what would be decided instead.
fn request_text(replay: &Replay, request: &RequestId, found: &Explained, asked: &Parameters, seen: &Seen) -> String {
    let mut text = format!("Request {request}, {}", utc(found.at));
    text.push_str(match replay.requests.trace() {
        Some(_) => " of the trace.\n\n",
        None => ". As recorded:\n\n",
    });
    for record in &found.recorded {
        text.push_str(&explain(record));
        text.push('\n');
    }
    if found.recorded.is_empty() && replay.requests.trace().is_none() {
        text.push_str("not recorded: the journal ends before its decision\n\n");
    }
    let next = match (&found.changed, &found.refused) {
        (Some(changed), _) => {
            text.push_str("As it would be under the changed rules, before any host is asked:\n");
            text.push_str(&asked.rules());
            text.push('\n');
            text.push_str(&explain(changed));
            "Next: the same command without --explain lists every request whose choice changes\n"
        }
        (None, Some(problem)) => {
            text.push_str("Under the changed rules it would be rejected before any path is considered:\n");
            text.push_str(&asked.rules());
            text.push_str(&format!("\n  {problem}\n"));
            "Next: the same command without --explain lists every request whose choice changes\n"
        }
        (None, None) => {
            text.push_str("The first choice under the same rules, before any host is asked:\n\n");
            text.push_str(&explain(&found.seam));
            "Next: --config FILE or --profile NAME shows what other rules would have chosen\n"
        }
    };
    if !found.others.is_empty() {
        text.push_str("\nWhat the baselines choose from the same candidates:\n");
    }
    for Choice { chooser, path } in &found.others {
        text.push_str(&format!("  {chooser}: {}\n", path.as_deref().unwrap_or("nothing")));
    }
    text.push('\n');
    text.push_str(&seen.text());
    text.push_str(next);
    text
}

fn text(report: &Report, asked: &Parameters, seen: &Seen) -> String {
    let lines = Vec::from_iter(report.choosers.iter().map(|row| line_of(None, row)));
    let mut text = format!("{}\n{}\n", headline(&lines, Chooser::Seam), table(&lines));
    let requests = count(report.requests as usize, "request");
    text += &format!("{requests} replayed. Path states follow the recorded rules.\n");
    text.push_str(&asked.rules());
    text.push_str(asked.others(&report.choosers));
    // The class counts are the same for every policy, so take them from Seam's row.
    if let Some(row) = report.choosers.iter().find(|row| row.chooser == Chooser::Seam) {
        text.push_str(&format!("{}.\n{}", classes::counts(row.strict, row.tolerant), classes::note()));
    }
    if let Some(imported) = &report.imported {
        text += &import::text(imported);
    } else if report.as_first_chosen < report.requests {
        let why = format!(
            "\"as recorded\" differs from \"seam\" in {}. The other rows are first choices, made before any host is \
             asked. The agent chose again if a host refused its lease, and it knew of the leases that it held, with \
             which a host can be full.",
            count((report.requests - report.as_first_chosen) as usize, "request")
        );
        text += &paragraph(&why, 0);
    }
    text.push_str(&paragraph(paths::CANNOT_KNOW, 0));
    if report.not_tried > 0 {
        let which = count(report.not_tried as usize, "request");
        text.push_str(&format!("Not replayed: {which} with incomplete data, such as after a gap.\n"));
    }
    if report.not_decided > 0 {
        let which = count(report.not_decided as usize, "request");
        text.push_str(&format!("Not counted: {which} without a recorded decision.\n"));
    }
    if report.choosers.iter().any(|row| row.chooser == Chooser::Changed) {
        text.push_str(&changes(report));
    }
    text.push_str(&seen.text());
    text
}

fn line_of<'a>(class: Option<&'a WorkloadName>, row: &Row) -> Line<'a> {
    Line {
        chooser: row.chooser,
        class,
        tally: row.tally,
        strict_on_healthy_pct: row.strict_on_healthy_pct,
        tolerant_on_degraded_pct: row.tolerant_on_degraded_pct,
        more: vec![("differs\nfrom seam", row.differs)],
    }
}

/// Formats the effect of the changed rules, by class and by request.
fn changes(report: &Report) -> String {
    let mut text = String::from("\nBy class, under the recorded rules and the changed ones:\n\n");
    let rows = report.classes.iter().filter(|it| matches!(it.row.chooser, Chooser::Seam | Chooser::Changed));
    text += &table(&Vec::from_iter(rows.map(|it| line_of(Some(&it.workload), &it.row))));
    let changed = report.changes.len() + report.changes_left_out as usize;
    text.push_str(&format!(
        "\n{} under the changed rules.\n",
        match changed {
            0 => "No first choice differs".to_owned(),
            1 => "1 first choice differs".to_owned(),
            many => format!("{many} first choices differ"),
        }
    ));
    if let Some(first) = report.first_change {
        text.push_str(&paragraph(
            &format!(
                "The first change is at {}. After the first change in an incarnation, its history would have diverged \
                 (load, probes, transfers): the {} that follow in those incarnations are estimates.",
                utc(first),
                count(report.estimates as usize, "request")
            ),
            0,
        ));
        text.push('\n');
    }
    for change in report.changes.iter().take(PRINTED_CHANGES) {
        text.push_str(&line(change));
    }
    if changed > PRINTED_CHANGES {
        text.push_str(&format!("… and {} more\n", changed - PRINTED_CHANGES));
    }
    text
}

/// Formats one change, wrapped to the table width.
fn line(change: &Change) -> String {
    let name = |path: &Option<String>| path.clone().unwrap_or_else(|| "nothing".to_owned());
    let head = format!(
        "{} {} ({}): {} instead of {}{}",
        utc(change.at),
        change.request_id,
        change.workload,
        name(&change.to),
        name(&change.from),
        if change.estimate { ", estimated" } else { "" },
    );
    let whys = change.why.split("; ").map(|why| indented(&paragraph(why, INDENT)));
    paragraph(&head, 0) + &whys.collect::<String>()
}

/// Indentation of an explanation, in columns.
const INDENT: usize = 2;

fn indented(text: &str) -> String {
    text.lines().map(|line| format!("{:INDENT$}{line}\n", "")).collect()
}
