//! Formats what the agents would have chosen under other rules or policies.

use seam_cores::policy::explain::explain;
use seam_lab::replay::Chooser;
use seam_lab::replay::journal::utc;
use seam_lab::replay::retrial::{Change, Explained, OtherChoice, Report, Row, ThresholdChange};
use seam_sim::baselines::Choosable;
use seam_types::model::RequestId;

use super::comparison::{CANNOT_KNOW, Line, headline, notes, table};
use super::{Replay, import};
use crate::table::{count, paragraph};

pub(super) const DEFAULT_VIEW: Choosable = Choosable::AdmissibleOnly;
/// Maximum changes to print; `--json` has all that were kept.
const PRINTED_CHANGES: usize = 20;
/// Indentation of an explanation, in columns.
const INDENT: usize = 2;

/// Why the agents' journals gave no request to compare.
pub(super) fn why_empty(report: &Report) -> String {
    match (&report.imported, report.not_tried + report.not_decided) {
        (Some(imported), _) => format!("no request of the trace was decided\n{}", import::text(imported).trim_end()),
        (None, 0) => "these journals have no requests; give those of a gateway or of a prefill host".to_owned(),
        (None, incomplete) => format!("the records of {} are incomplete", count(incomplete as usize, "request")),
    }
}

pub(super) fn text(replay: &Replay, report: &Report) -> String {
    if report.requests == 0 {
        // A gateway's own journal has no decisions.
        let is_expected = report.not_tried + report.not_decided == 0;
        return if is_expected {
            String::new()
        } else {
            format!("No agent's decision was replayed: {}.\n", why_empty(report))
        };
    }
    let lines = Vec::from_iter(report.choosers.iter().map(line));
    let mut text = headline(&lines, Chooser::Seam) + &table(&lines) + &notes(&lines, replay.rivals_see(DEFAULT_VIEW));
    text += "Path states follow the recorded rules.\n";
    text += &rules(replay, report);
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
    text.push_str(&paragraph(CANNOT_KNOW, 0));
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
    text
}

/// The changed rules, and a line for each threshold that differs from what was recorded.
fn rules(replay: &Replay, report: &Report) -> String {
    let file = replay.config.iter().map(|file| format!("--config {}", file.display()));
    let sources = Vec::from_iter(file.chain(replay.profile.map(|profile| format!("--profile {profile}"))));
    if sources.is_empty() {
        return String::new();
    }
    let effect = match report.thresholds_changed.len() {
        0 => "every threshold is as it was recorded.",
        _ => "thresholds that differ from the recorded ones:",
    };
    let mut text = format!("Changed rules: {}; {effect}\n", sources.join(", "));
    for ThresholdChange { name, recorded, changed } in &report.thresholds_changed {
        text += &format!("  {name} {changed} ({recorded} recorded)\n");
    }
    text
}

fn line(row: &Row) -> Line<'_> {
    Line {
        chooser: row.chooser,
        class: row.workload.as_ref(),
        tally: row.tally,
        strict_on_healthy_pct: row.strict_on_healthy_pct,
        tolerant_on_degraded_pct: row.tolerant_on_degraded_pct,
        more: vec![("differs\nfrom seam", row.differs)],
    }
}

/// Formats the effect of the changed rules, by class and by request.
fn changes(report: &Report) -> String {
    let rows = report.classes.iter().filter(|row| matches!(row.chooser, Chooser::Seam | Chooser::Changed));
    let mut text = String::from("\nBy class, under the recorded rules and the changed ones:\n\n");
    text += &table(&Vec::from_iter(rows.map(line)));
    let changed = report.changes.len() + report.changes_left_out as usize;
    let Some(first) = report.first_change else { return text + "No first choice differs under the changed rules.\n" };
    let summary = format!(
        "The changed rules alter {}, the first at {}. After the first change in an incarnation, its history would \
         have diverged (load, probes, transfers): the {} that follow in those incarnations are estimates.",
        count(changed, "first choice"),
        utc(first),
        count(report.estimates as usize, "request")
    );
    text += &(paragraph(&summary, 0) + "\n");
    text.extend(report.changes.iter().take(PRINTED_CHANGES).map(change_text));
    if changed > PRINTED_CHANGES {
        text += &format!("… and {} more\n", changed - PRINTED_CHANGES);
    }
    text
}

/// Formats one change, wrapped to the table width.
fn change_text(change: &Change) -> String {
    let Change { request_id, workload, .. } = change;
    let [to, from] = [&change.to, &change.from].map(|path| path.as_deref().unwrap_or("nothing"));
    let estimated = if change.estimate { ", estimated" } else { "" };
    let mut text =
        paragraph(&format!("{} {request_id} ({workload}): {to} instead of {from}{estimated}", utc(change.at)), 0);
    for line in paragraph(&change.why.replace("; ", "\n"), INDENT).lines() {
        text += &format!("{:INDENT$}{line}\n", "");
    }
    text
}

/// One request's recorded decisions, and what would be decided instead. `notes` come before the last line.
pub(super) fn request_text(replay: &Replay, id: &RequestId, found: &Explained, report: &Report, notes: &str) -> String {
    let origin = if report.imported.is_some() { " of the trace." } else { ". As recorded:" };
    let mut text = format!("Request {id}, {}{origin}\n\n", utc(found.at));
    text.extend(found.recorded.iter().map(|record| explain(record) + "\n"));
    if found.recorded.is_empty() && report.imported.is_none() {
        text += "not recorded: the journal ends before its decision\n\n";
    }
    let rules = rules(replay, report);
    text += &match (&found.changed, &found.refused) {
        (Some(changed), _) => {
            format!("As it would be under the changed rules, before any host is asked:\n{rules}\n{}", explain(changed))
        }
        (None, Some(problem)) => {
            format!(
                "Under the changed rules it would be rejected before any path is considered:\n{rules}\n  {problem}\n"
            )
        }
        (None, None) => {
            format!("The first choice under the same rules, before any host is asked:\n\n{}", explain(&found.seam))
        }
    };
    if !found.others.is_empty() {
        text += "\nWhat the baselines choose from the same candidates:\n";
    }
    for OtherChoice { chooser, path } in &found.others {
        text += &format!("  {chooser}: {}\n", path.as_deref().unwrap_or("nothing"));
    }
    let next = if rules.is_empty() {
        "--config FILE or --profile NAME shows what other rules would have chosen"
    } else {
        "the same command without --explain lists every request whose choice changes"
    };
    format!("{text}\n{notes}Next: {next}\n")
}
