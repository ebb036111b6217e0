//! The part of `seamctl replay` that compares the KV paths that gateways chose with those that other policies would
//! choose, and formats the results.

use seam_cores::policy::explain::explain;
use seam_lab::replay::journal::utc;
use seam_lab::replay::retrial::Chooser;
use seam_lab::replay::routing::{
    BASELINES, ChosenPath, ClassChanges, ComparedRequest, Comparison, ComparisonSettings, PathCounts, PathRow,
    RoutingLogs,
};
use seam_sim::baselines::{Choosable, Policy};
use seam_types::model::RequestId;

use super::{Replay, classes, routing};
use crate::paint::printable;
use crate::table::{count, numbers, or_dash, paragraph};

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
    let total = |it: PathCounts| it.healthy + it.degraded + it.not_measured + it.no_path;
    let mut notes = vec![
        format!(
            "{} replayed ({}); {not_split} more needed no KV path.",
            count(*requests as usize, "request"),
            classes::counts(total(recorded.strict), total(recorded.tolerant))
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
    format!(
        "{}\n{}\n{}\n{}{}",
        paragraph(&(warnings(replay, comparison) + &result(comparison, recorded)), 0),
        table("\nchooser", choosers),
        table("\nclass, chooser", &comparison.classes),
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

/// Summarises how the gateway's recorded choices compare with its choices under the changed limits, and with the best
/// baseline.
fn result(comparison: &Comparison, recorded: &PathRow) -> String {
    let on_gray = |row: &PathRow| row.strict.degraded + row.tolerant.degraded;
    let no_path = |row: &PathRow| row.strict.no_path + row.tolerant.no_path;
    let mut text = format!(
        "The gateway sent {} of {} over a gray path, {} of them beyond their class's limits. It found no path for {} \
         more, and rejected {} in all.",
        on_gray(recorded),
        count((comparison.requests - no_path(recorded)) as usize, "split request"),
        recorded.over_limit,
        no_path(recorded),
        count(comparison.rejected as usize, "request")
    );
    if let Some(row) = comparison.choosers.iter().find(|row| row.chooser == Chooser::Changed) {
        text += &format!(" With the changed limits, it would have sent {} over a gray path.", on_gray(row));
    }
    let baselines = comparison.choosers.iter().filter(|row| matches!(row.chooser, Chooser::Rival(_)));
    if let Some(row) = baselines.min_by_key(|row| (row.over_limit + no_path(row), on_gray(row))) {
        text += &format!(
            " The best baseline, {}, would have sent {} over a gray path, {} of them beyond the limits, and found no \
             path for {}.",
            row.chooser,
            on_gray(row),
            row.over_limit,
            no_path(row)
        );
    }
    text
}

fn table(first: &str, rows: &[PathRow]) -> String {
    let head = [
        first,
        "strict on\nhealthy %",
        "tolerant on\ndegraded %",
        "on a gray\npath",
        "over\nlimit",
        "not\nmeasured",
        "no\npath",
    ];
    let percent = |share: Option<f64>| or_dash(share.map(|share| format!("{share:.1}")));
    let cells = |row: &PathRow| {
        let PathRow { chooser, strict, tolerant, .. } = row;
        [
            row.workload.as_ref().map_or_else(|| chooser.to_string(), |class| format!("{class}, {chooser}")),
            percent(row.strict_on_healthy_pct),
            percent(row.tolerant_on_degraded_pct),
            (strict.degraded + tolerant.degraded).to_string(),
            row.over_limit.to_string(),
            (strict.not_measured + tolerant.not_measured).to_string(),
            (strict.no_path + tolerant.no_path).to_string(),
        ]
    };
    numbers(head, rows.iter().map(cells))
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
