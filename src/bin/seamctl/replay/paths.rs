//! The part of `seamctl replay` that compares the KV paths that gateways chose with those that other policies would
//! choose, and formats the results.

use seam_cores::policy::explain::explain;
use seam_lab::replay::Chooser;
use seam_lab::replay::journal::utc;
use seam_lab::replay::retrial::Settings;
use seam_lab::replay::routing::{BASELINES, ChosenPath, ComparedRequest, Comparison, PathRow, RoutingLogs};
use seam_sim::baselines::{Choosable, Policy};

use super::comparison::{CANNOT_KNOW, Line, headline, notes, table};
use super::{Replay, routing};
use crate::paint::printable;
use crate::table::{count, paragraph};

const DEFAULT_VIEW: Choosable = Choosable::UpAndNotFull;

/// Compares the gateways' recorded KV paths with the alternatives that the flags ask for. Returns `None` if no flag
/// applies to a gateway's paths.
pub(super) fn compare(replay: &Replay, logs: &RoutingLogs, settings: Settings) -> Option<Comparison> {
    let is_wanted =
        replay.policies.iter().any(is_replayed) || replay.explain.is_some() || !settings.rules.classes.is_empty();
    if logs.is_empty() || !is_wanted || settings.import.is_some() {
        return None;
    }
    Some(seam_lab::replay::routing::compare(
        logs,
        &Settings { rivals_see: replay.rivals_see(DEFAULT_VIEW), ..settings },
    ))
}

fn is_replayed(policy: &Policy) -> bool {
    *policy == Policy::Seam || BASELINES.contains(policy)
}

/// Why a routing log gave no request to compare.
pub(super) fn why_empty(comparison: Option<&Comparison>) -> String {
    match comparison {
        None => format!(
            "a gateway's log takes --set, a --config with classes or a [gateway] section, or --policy with one of \
             seam, {}; it takes no --trace",
            BASELINES.map(|policy| policy.as_str()).join(", ")
        ),
        Some(it) if it.not_reproduced > 0 => routing::not_reproduced(it.not_reproduced),
        Some(it) => format!("the gateway recorded {}, and chose no KV path", count(it.not_split as usize, "request")),
    }
}

pub(super) fn text(replay: &Replay, comparison: &Comparison) -> String {
    let Comparison { not_split, rejected, with_changed_limits, not_reproduced, would_wait, .. } = *comparison;
    if comparison.requests == 0 {
        return paragraph(&format!("No KV path was replayed: {}.", why_empty(Some(comparison))), 0);
    }
    let lines = Vec::from_iter(comparison.choosers.iter().map(line));
    let flag = if replay.class_settings().next().is_some() { "--set" } else { "--config" };
    // What may make the result misleading comes first.
    let mut warnings = String::new();
    if not_reproduced > 0 {
        warnings += &paragraph(&format!("The replay is incomplete: {}.", routing::not_reproduced(not_reproduced)), 0);
    }
    if with_changed_limits == 0 && lines.iter().any(|line| line.chooser == Chooser::Changed) {
        warnings +=
            &format!("{flag} changes the limits of no recorded request. The second table has the log's classes.\n");
    }
    if would_wait > 0 {
        let requests = count(would_wait as usize, "request");
        warnings += &format!("The result for the changed limits leaves out {requests} that would have waited.\n");
    }
    let mut notes = notes(&lines, replay.rivals_see(DEFAULT_VIEW));
    let rejected = count(rejected as usize, "request");
    notes += &format!("{not_split} more needed no KV path. The gateway rejected {rejected} in all.\n");
    notes += "Percentages are of the requests on measured paths. \"over limit\" counts those beyond a limit of their class.\n";
    if with_changed_limits > 0 {
        notes += &format!("{flag} changes the limits of {}.\n", count(with_changed_limits as usize, "request"));
    }
    for policy in replay.policies.iter().filter(|policy| !is_replayed(policy)) {
        notes += &format!("Not replayed: {policy}, which needs the results of its own choices.\n");
    }
    let classes = Vec::from_iter(comparison.classes.iter().map(line));
    let tables = headline(&lines, Chooser::Recorded) + &table(&lines) + &table(&classes);
    warnings + &tables + &paragraph(&(notes + CANNOT_KNOW), 0) + &routing::problems("Note: ", &comparison.files)
}

fn line(row: &PathRow) -> Line<'_> {
    let not_measured = row.tally.strict.not_measured + row.tally.tolerant.not_measured;
    Line {
        chooser: row.chooser,
        class: row.workload.as_ref(),
        tally: row.tally,
        strict_on_healthy_pct: row.strict_on_healthy_pct,
        tolerant_on_degraded_pct: row.tolerant_on_degraded_pct,
        more: vec![("over\nlimit", row.over_limit), ("not\nmeasured", not_measured)],
    }
}

pub(super) fn request_text(request: &ComparedRequest) -> String {
    let ComparedRequest { name, at, workload, recorded, changed, choices } = request;
    let mut text = format!("Request {name} ({workload}), {}, in the gateway's log.\n\n", utc(*at));
    for (title, records) in [("As recorded", recorded), ("Under the changed limits", changed)] {
        text.extend(records.iter().map(|record| format!("{title}:\n{}\n", explain(record))));
    }
    match choices.first() {
        None => return printable(&(text + "It was not split, so no KV path was chosen.\n")),
        Some(first) if first.path.is_some() && recorded.is_empty() => {
            text += "The decision record is in the journal of the prefill host's agent.\n";
        }
        Some(_) => {}
    }
    text += "The first choice of each policy, and what was known of that KV path then:\n";
    text.extend(choices.iter().map(|choice| format!("  {}: {}\n", choice.chooser, choice_text(choice))));
    printable(&text)
}

fn choice_text(ChosenPath { name, health, verdict, .. }: &ChosenPath) -> String {
    let Some(path) = name else { return "no path".to_owned() };
    let Some((health, verdict)) = health.zip(*verdict) else { return format!("{path}, not measured") };
    let mut text = format!("{path}, {}", health.state);
    if health.state.is_degraded() {
        text += &format!(
            "\n    p99 delay {:.0} ms, jitter {:.0} ms: {}",
            health.p99_latency_ms, health.jitter_ms, verdict.code
        );
    }
    text
}
