//! The part of `seamctl replay` that compares the KV paths that gateways chose with those that other policies would
//! choose, and formats the results.

use seam_cores::policy::explain::explain;
use seam_lab::replay::journal::utc;
use seam_lab::replay::retrial::Chooser;
use seam_lab::replay::routing::{
    BASELINES, ChosenPath, ClassChanges, ComparedRequest, Comparison, ComparisonSettings, PathRow, RoutingLogs,
};
use seam_sim::baselines::{Choosable, Policy};
use seam_types::model::RequestId;

use super::comparison::{Line, headline, table};
use super::{Replay, classes, routing};
use crate::paint::printable;
use crate::table::{count, paragraph};

/// The caveat that applies to every replay of a journal.
pub(super) const CANNOT_KNOW: &str = "A replay cannot know how long a request would have taken on another path, or \
     how that would have changed the load, the caches and the measurements. A fault counts only from its detection.";

/// Compares the gateways' recorded KV paths with the alternatives that the flags ask for. Returns `None` if no flag
/// applies to a gateway's paths.
pub(super) fn compare(
    replay: &Replay,
    logs: &RoutingLogs,
    classes: ClassChanges,
    explain: Option<RequestId>,
) -> Option<Comparison> {
    let is_wanted = replay.policies.iter().any(is_replayed) || replay.explain.is_some() || !classes.is_empty();
    if logs.is_empty() || !is_wanted || replay.requests.trace().is_some() {
        return None;
    }
    let policies = replay.policies.clone();
    Some(seam_lab::replay::routing::compare(
        logs,
        &ComparisonSettings { policies, view: view(replay), classes, explain },
    ))
}

fn is_replayed(policy: &Policy) -> bool {
    *policy == Policy::Seam || BASELINES.contains(policy)
}

fn view(replay: &Replay) -> Choosable {
    replay.rivals_see.map_or(Choosable::UpAndNotFull, Choosable::from)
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
    let Comparison { requests, not_split, choosers, .. } = comparison;
    let Some(recorded) = choosers.first() else {
        return paragraph(&format!("No KV path was replayed: {}.", why_empty(Some(comparison))), 0);
    };
    let mut notes = vec![
        format!(
            "{} replayed ({}); {not_split} more needed no KV path. The gateway rejected {} in all.",
            count(*requests as usize, "request"),
            classes::counts(recorded.tally.strict.total(), recorded.tally.tolerant.total()),
            count(comparison.rejected as usize, "request")
        ),
        classes::note().trim_end().to_owned(),
        "Percentages are of the requests on measured paths. \"over limit\" counts those beyond a limit of their class."
            .to_owned(),
    ];
    if choosers.iter().any(|row| matches!(row.chooser, Chooser::Rival(_))) {
        let paths = match view(replay) {
            Choosable::UpAndNotFull => "all paths that are up (--rivals-see up)",
            Choosable::AdmissibleOnly => "the paths that the class admits (--rivals-see admissible)",
        };
        notes.push(format!("The baselines had Seam's measurements, and chose from {paths}."));
    }
    if comparison.with_changed_limits > 0 {
        notes.push(format!(
            "{} changes the limits of {}.",
            changing_flag(replay),
            count(comparison.with_changed_limits as usize, "request")
        ));
    }
    for policy in replay.policies.iter().filter(|policy| !is_replayed(policy)) {
        notes.push(format!("Not replayed: {policy}, which needs the results of its own choices."));
    }
    notes.push(CANNOT_KNOW.to_owned());
    let lines = Vec::from_iter(choosers.iter().map(line));
    format!(
        "{}{}\n{}\n{}\n{}{}",
        warnings(replay, comparison).lines().map(|warning| paragraph(warning, 0)).collect::<String>(),
        headline(&lines, Chooser::Recorded),
        table(&lines),
        table(&Vec::from_iter(comparison.classes.iter().map(line))),
        paragraph(&notes.join("\n"), 0),
        routing::problems("Note: ", &comparison.files),
    )
}

fn changing_flag(replay: &Replay) -> &'static str {
    if replay.class_settings().next().is_some() { "--set" } else { "--config" }
}

/// A line for each reason why the result may mislead.
fn warnings(replay: &Replay, comparison: &Comparison) -> String {
    let mut text = String::new();
    if comparison.not_reproduced > 0 {
        text += &format!("The replay is incomplete: {}.\n", routing::not_reproduced(comparison.not_reproduced));
    }
    if comparison.with_changed_limits == 0 && comparison.choosers.iter().any(|row| row.chooser == Chooser::Changed) {
        text += changing_flag(replay);
        text += " changes the limits of no recorded request. The second table has the log's classes.\n";
    }
    if comparison.would_wait > 0 {
        let requests = count(comparison.would_wait as usize, "request");
        text += &format!("The result for the changed limits leaves out {requests} that would have waited.\n");
    }
    text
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
    text += "The first choice of each policy:\n";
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
