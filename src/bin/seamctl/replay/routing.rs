//! The gateways' part of `seamctl replay` and `seamctl journal`: finds their routing logs, and formats the results.

use std::fmt::Write as _;
use std::path::PathBuf;

use seam_lab::replay::journal::utc;
use seam_lab::replay::routing::{
    Alternatives, ClassChanges, FileReport, FileState, GatewayReport, Outcomes, RoutingLogs, RuleChanges, Verification,
    alternatives,
};
use seam_router::Decision;
use seam_sim::baselines::Policy;

use super::journal::OTHER_FORMATS;
use super::{Replay, usage};
use crate::exit::Failure;
use crate::paint::printable;
use crate::table::{count, numbers, paragraph};

/// Maximum changed requests to print for one set of rules; `--json` has all that were kept.
const PRINTED_CHANGES: usize = 10;

pub(crate) fn find(paths: &[PathBuf]) -> Result<RoutingLogs, Failure> {
    RoutingLogs::find(paths).map_err(Failure::usage)
}

/// Says why the paths of some requests are unknown.
pub(crate) fn not_reproduced(requests: u64) -> String {
    format!(
        "this build does not reproduce the gateway's choices for {}; that takes the seamctl of the build \
         that wrote it",
        count(requests as usize, "request")
    )
}

/// Fails if a file is damaged, or of a later format.
pub(crate) fn check(files: &[FileReport]) -> Result<(), Failure> {
    let has = |state| files.iter().any(|file| file.state == state);
    if has(FileState::Damaged) {
        return Err(Failure::failed(anyhow::anyhow!("a routing log is damaged or part of it is missing")));
    }
    if has(FileState::OtherFormat) { Err(usage(OTHER_FORMATS)) } else { Ok(()) }
}

/// Formats a line for each gap, and for each file that could not be read to its end. Every line starts with `prefix`.
pub(crate) fn problems(prefix: &str, files: &[FileReport]) -> String {
    let lines = files.iter().flat_map(|FileReport { file, lost, detail, .. }| {
        let gap =
            (*lost > 0).then(|| format!("before this file, the gateway dropped {}", count(*lost as usize, "step")));
        gap.into_iter().chain(detail.clone()).map(move |problem| format!("{prefix}{}: {problem}\n", file.display()))
    });
    lines.collect()
}

/// Replays the gateways' requests under the changed rules or policies; `None` if no flag applies to a gateway.
pub(super) fn what_if(replay: &Replay, logs: &RoutingLogs) -> Result<Option<Alternatives>, Failure> {
    let settings = Vec::from_iter(replay.set.iter().filter(|it| !ClassChanges::accepts(it)).cloned());
    if logs.is_empty() && !settings.is_empty() {
        return Err(usage("--set changes a gateway's rules, but the inputs have no routing log (*.routing)"));
    }
    if logs.is_empty() || replay.explain.is_some() || replay.requests.trace().is_some() {
        return Ok(None);
    }
    let file = replay.config.iter().map(|file| format!("--config {}", file.display()));
    let name = file.chain(settings.iter().cloned()).collect::<Vec<_>>().join(", ");
    let changed = (name, replay.config.as_deref(), settings);
    let policies = replay.policies.iter().filter(|policy| matches!(policy, Policy::Seam | Policy::RoundRobin));
    let policies = policies.map(|policy| (policy.to_string(), None, vec![format!("gateway.policy={policy}")]));
    let mut rules = Vec::new();
    for (name, file, settings) in [changed].into_iter().chain(policies) {
        let changes = RuleChanges::new(file, &settings).map_err(|why| usage(format!("--set: {why}")))?;
        rules.extend(changes.map(|changes| (name, changes)));
    }
    Ok((!rules.is_empty()).then(|| alternatives(logs, &rules)))
}

fn headline(report: &GatewayReport) -> String {
    let GatewayReport { node, generation, requests, path_decisions, .. } = report;
    let mut text = format!("Gateway {node}, incarnation {generation}: {}", count(*requests as usize, "request"));
    // Path decisions can be counted only by replaying the log, so print their number only if every step was verified.
    if report.verified == report.steps {
        text += &format!(", {} of its own on KV paths", count(*path_decisions as usize, "decision"));
    }
    text + "\n"
}

pub(super) fn summary_text(Verification { gateways, files }: &Verification) -> String {
    gateways.iter().map(headline).collect::<String>() + &problems("Note: ", files)
}

pub(super) fn verification_text(Verification { gateways, files }: &Verification) -> String {
    let shown = |decision: &Option<Decision>| decision.as_ref().map_or("nothing".to_owned(), ToString::to_string);
    let mut text = String::new();
    for gateway in gateways {
        text += &headline(gateway);
        // Writing to a string cannot fail.
        for it in &gateway.differences {
            let time = utc(it.ts);
            let file = it.file.display();
            let recorded = shown(&it.recorded);
            let replayed = shown(&it.replayed);
            let _ = writeln!(text, "  {time}, {file}, byte {}: recorded: {recorded}; replayed: {replayed}", it.at);
        }
        let verified = gateway.verified;
        let steps = count(gateway.steps as usize, "step");
        let _ = match (gateway.differences.is_empty(), gateway.build == seam_journal::BUILD) {
            (true, _) => writeln!(text, "  Identical: {steps} replayed, every decision as recorded."),
            (false, true) => writeln!(text, "  Different: only {verified} of {steps} replayed as recorded."),
            (false, false) => {
                writeln!(
                    text,
                    "  {verified} of {steps} replayed as recorded; another build wrote it: {}",
                    gateway.build
                )
            }
        };
    }
    printable(&(text + &problems("Note: ", files)))
}

pub(super) fn alternatives_text(alternatives: &Alternatives) -> String {
    let Alternatives { requests, outcomes, files, other_build } = alternatives;
    let requests = count(*requests as usize, "request");
    let row = |it: &Outcomes| {
        let busiest = it.responses.values().max().copied().unwrap_or(0);
        let all = it.responses.values().sum::<u64>();
        let [differ, split, queued, rejected, undecided] =
            [it.differ, it.split, it.queued, it.rejected, it.undecided].map(|it| it.to_string());
        let share = format!("{:.1}", 100.0 * busiest as f64 / all.max(1) as f64);
        [it.rules.clone(), differ, split, queued, rejected, undecided, it.responses.len().to_string(), share]
    };
    let head = [
        "\ngateway's rules",
        "\ndiffer",
        "\nsplit",
        "\nqueued",
        "\nrejected",
        "\nundecided",
        "endpoints\nused",
        "busiest\nendpoint %",
    ];
    let mut text = String::new();
    // Skip the first row, which holds the recorded outcomes.
    if let Some(Outcomes { rules, differ, .. }) = outcomes.iter().skip(1).max_by_key(|it| it.differ) {
        let headline = format!(
            "The gateway would have routed {differ} of {requests} differently under {rules}. That counts all requests, \
             whether they were split or not."
        );
        text = paragraph(&headline, 0);
        text.push('\n');
    }
    text += &(numbers(head, outcomes.iter().map(row)) + "\n");
    let mut notes = format!(
        "{requests} routed again. Engines respond as recorded, so after the first choice that differs the figures are \
         estimates."
    );
    if let Some(build) = other_build {
        notes += &format!(
            "\nSeam {build} wrote the log. This build has its own rules and starts from an empty router, so its \
             choices can differ from the recorded ones under the same settings too."
        );
    }
    text += &paragraph(&notes, 0);
    for outcomes in outcomes.iter().filter(|outcomes| outcomes.differ > 0) {
        let _ = writeln!(text, "\nThe first requests that differ under {}:", outcomes.rules);
        for it in outcomes.changes.iter().take(PRINTED_CHANGES) {
            let _ = writeln!(text, "  {} {}: {} instead of {}", utc(it.ts), it.name, it.replayed, it.recorded);
        }
    }
    printable(&(text + &problems("Note: ", files)))
}
