//! `seamctl replay` on journals: summarises them, or verifies that a replay gives the same outputs.

pub(super) mod text;

use std::path::PathBuf;

use seam_lab::replay::journal::{History, Report, What, in_step};
use seam_lab::replay::routing::{RoutingLogs, Verification, verify as verify_logs};
use serde::Serialize;

use super::progress::Progress;
use super::{Replay, post_mortem, routing, usage, whatif};
use crate::exit::{Failure, print, print_json};

/// Opens the journals. Fails unless one is readable, or there are routing logs.
pub(crate) fn open_beside(paths: &[PathBuf], logs: &RoutingLogs) -> Result<History, Failure> {
    let history = History::open_beside(paths, !logs.is_empty()).map_err(Failure::usage)?;
    if history.is_readable() || !logs.is_empty() {
        return Ok(history);
    }
    let stray = history.strays().first().map(|stray| format!("{}: {}", stray.path.display(), stray.error));
    let segment = || {
        let item = history.lives().first()?.items().next()?;
        match item.what {
            What::Broken(broken) => Some(format!("{}: {}", item.place, broken.fault)),
            _ => None,
        }
    };
    let what = stray.or_else(segment).unwrap_or_else(|| "nothing in them can be read".to_owned());
    Err(usage(format!("no journal can be read: {what}")))
}

pub(super) fn run(replay: &Replay) -> Result<(), Failure> {
    let logs = routing::find(&replay.files)?;
    let history = open_beside(&replay.files, &logs)?;
    let explains = replay.explain.is_some() || replay.at.is_some();
    let has_other_rules = replay.config.is_some() || replay.profile.is_some() || !replay.set.is_empty();
    if replay.verify {
        verify(replay, &history, &logs)
    } else if explains || has_other_rules || !replay.policies.is_empty() || replay.requests.trace().is_some() {
        whatif::run(replay, &history, &logs)
    } else {
        overview(replay, &history, &logs)
    }
}

fn verify(replay: &Replay, history: &History, logs: &RoutingLogs) -> Result<(), Failure> {
    let hook = std::panic::take_hook();
    // Silence panics inside a replayed core, because the report shows them.
    std::panic::set_hook(Box::new(move |info| {
        if !in_step() {
            hook(info);
        }
    }));
    let report = history.verify(Progress::of_journals(history));
    let routed = verify_logs(logs);
    let differences = report.differences() + routed.errors() as u64;
    if replay.json {
        #[derive(Serialize)]
        struct Verified<'a> {
            identical: bool,
            verified: u64,
            not_verifiable: u64,
            differences: u64,
            #[serde(flatten)]
            report: &'a Report,
            #[serde(skip_serializing_if = "Option::is_none")]
            routing: Option<&'a Verification>,
        }
        print_json(&Verified {
            identical: report.is_identical() && differences == 0 && routing::check(&routed.files).is_ok(),
            verified: report.verified(),
            not_verifiable: report.unverifiable(),
            differences,
            report: &report,
            routing: (!logs.is_empty()).then_some(&routed),
        })?;
    } else {
        let gateways = Vec::from_iter(routed.gateways.iter().map(|it| &it.node));
        let agents = has_files(history).then(|| text::of_report(&report, &gateways));
        print(&paragraphs([agents, (!logs.is_empty()).then(|| routing::verification_text(&routed))]))?;
    }
    match (differences, report.is_damaged()) {
        (0, false) if report.other_formats() > 0 => Err(usage(OTHER_FORMATS)),
        (0, false) => routing::check(&routed.files),
        (0, true) => Err(Failure::failed(anyhow::anyhow!("the journal is damaged or part of it is missing"))),
        _ => Err(Failure::failed(anyhow::anyhow!("the replay differs from the journal"))),
    }
}

fn has_files(history: &History) -> bool {
    !history.lives().is_empty() || !history.strays().is_empty()
}

/// Joins the parts that have text with blank lines.
pub(super) fn paragraphs(parts: impl IntoIterator<Item = Option<String>>) -> String {
    parts.into_iter().flatten().filter(|part| !part.is_empty()).collect::<Vec<_>>().join("\n")
}

/// The advice for journals in a format that this version cannot read.
pub(crate) const OTHER_FORMATS: &str =
    "some segments have a newer format; use the seamctl of the version that wrote them";

fn overview(replay: &Replay, history: &History, logs: &RoutingLogs) -> Result<(), Failure> {
    let why = "applies only to baseline policies and traces; give --policy or --trace as well";
    replay.refuse(|flag| matches!(flag, "--rivals-see" | "--seed"), why)?;
    let report = post_mortem::read(replay, history, logs)?;
    let lives = history.overviews(Progress::of_journals(history));
    let strays = history.stray_reports();
    if replay.json {
        let mut json = serde_json::json!({ "report": report, "lives": lives, "strays": strays });
        if let Some(fields) = json.as_object_mut()
            && !logs.is_empty()
        {
            fields.insert("routing".to_owned(), serde_json::json!(verify_logs(logs)));
        }
        return print_json(&json);
    }
    let mut parts = vec![Some(post_mortem::text(&report, !logs.is_empty()))];
    if replay.verbose {
        let routed = verify_logs(logs);
        let gateways = Vec::from_iter(routed.gateways.iter().map(|it| &it.node));
        parts.push(Some(routing::summary_text(&routed)));
        parts.push(has_files(history).then(|| text::of_overviews(&lives, &strays, &gateways)));
    } else {
        let notes = routing::problems("Note: ", &report.files) + &text::notable(&lives, &strays);
        parts.push(Some(notes));
    }
    let next = "--explain REQUEST shows one request; --policy round_robin shows what that policy would have chosen";
    print(&format!("{}\nNext: {next}\n", paragraphs(parts)))
}
