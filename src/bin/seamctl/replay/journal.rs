//! `seamctl replay` on journals: summarises them, or verifies that a replay gives the same outputs.

pub(super) mod text;

use std::fs::File;
use std::io::Read;
use std::path::{Path, PathBuf};

use seam_lab::replay::journal::{History, HistoryError, in_step};
use seam_lab::replay::routing::RoutingLogs;
use serde::Serialize;

use super::progress::Progress;
use super::{Replay, cannot_open, post_mortem, routing, whatif};
use crate::exit::{Failure, print, print_json};

/// Whether `paths` are journals rather than CSV traces. A mix of both is an error.
pub(super) fn are_given(paths: &[PathBuf]) -> Result<bool, Failure> {
    let mut kinds = Vec::with_capacity(paths.len());
    for path in paths {
        kinds.push(is_journal(path)?);
    }
    let first = |journal: bool| kinds.iter().position(|kind| *kind == journal).and_then(|index| paths.get(index));
    match (first(true), first(false)) {
        (Some(journal), Some(trace)) => Err(Failure::usage(anyhow::anyhow!(
            "{} contains journals but {} does not; give either journals or CSV traces",
            journal.display(),
            trace.display()
        ))),
        (journal, _) => Ok(journal.is_some()),
    }
}

/// Detects a journal by its magic bytes, or by its extension if a crash or damage destroyed them. A pipe cannot be read
/// twice, so it is assumed to be a trace.
fn is_journal(path: &Path) -> Result<bool, Failure> {
    const MAGIC: &[u8] = b"SEAMJRNL";
    if path.as_os_str() == "-" {
        return Ok(false);
    }
    let found = path.metadata().map_err(|error| cannot_open(path, error))?;
    if !found.is_file() {
        return Ok(found.is_dir());
    }
    let mut head = Vec::new();
    let file = File::open(path).map_err(|error| cannot_open(path, error))?;
    file.take(MAGIC.len() as u64).read_to_end(&mut head).map_err(|error| cannot_open(path, error))?;
    Ok(head == MAGIC || path.extension().is_some_and(|extension| extension == "journal") || RoutingLogs::is_file(path))
}

/// Finds the journal segments in `paths`. A path without segments is an error only if there are no routing logs.
pub(crate) fn find_segments(paths: &[PathBuf], logs: &RoutingLogs) -> Result<History, Failure> {
    let mut paths: Vec<_> = paths.iter().filter(|path| !RoutingLogs::is_file(path)).collect();
    loop {
        match History::open(&paths) {
            Err(HistoryError::Empty { path }) if !logs.is_empty() => paths.retain(|other| **other != path),
            result => return result.map_err(Failure::usage),
        }
    }
}

/// Opens the journals. Fails unless one is readable, or there are routing logs.
pub(crate) fn open_beside(paths: &[PathBuf], logs: &RoutingLogs) -> Result<History, Failure> {
    let history = find_segments(paths, logs)?;
    if history.is_readable() || !logs.is_empty() {
        return Ok(history);
    }
    let stray = history.strays().first().map(|stray| format!("{}: {}", stray.path.display(), stray.error));
    let segment = || {
        let item = history.lives().first()?.items().next()?;
        match item.what {
            seam_lab::replay::journal::What::Broken(broken) => Some(format!("{}: {}", item.place, broken.fault)),
            _ => None,
        }
    };
    let what = stray.or_else(segment).unwrap_or_else(|| "nothing in them can be read".to_owned());
    Err(Failure::usage(anyhow::anyhow!("no journal can be read: {what}")))
}

pub(super) fn run(replay: &Replay) -> Result<(), Failure> {
    if replay.out.is_some() {
        return Err(Failure::usage(anyhow::anyhow!("--out applies only to CSV traces, but the inputs are journals")));
    }
    let logs = routing::find(&replay.files)?;
    let history = open_beside(&replay.files, &logs)?;
    let explains = replay.explain.is_some() || replay.at.is_some();
    let other_rules = replay.config.is_some() || replay.profile.is_some() || !replay.policies.is_empty();
    let other_traffic = replay.requests.trace().is_some();
    match (replay.verify, explains || other_traffic, other_rules || !replay.set.is_empty()) {
        (true, ..) => verify(replay, &history, &logs),
        (false, true, _) => whatif::run(replay, &history, &logs, None),
        (false, false, true) => whatif::run(replay, &history, &logs, routing::what_if(replay, &logs)?.as_ref()),
        (false, false, false) => overview(replay, &history, &logs),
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
    let mut progress = Progress::of_journals(history.bytes());
    let report = history.verify(|bytes| progress.passed(bytes));
    progress.end();
    let routed = seam_lab::replay::routing::verify(logs);
    let differences = report.differences() + routed.errors() as u64;
    if replay.json {
        #[derive(Serialize)]
        struct Verified<'a> {
            identical: bool,
            verified: u64,
            not_verifiable: u64,
            differences: u64,
            #[serde(flatten)]
            report: &'a seam_lab::replay::journal::Report,
            #[serde(skip_serializing_if = "Option::is_none")]
            routing: Option<&'a seam_lab::replay::routing::Verification>,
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
        (0, false) if report.other_formats() > 0 => Err(Failure::usage(anyhow::anyhow!(OTHER_FORMATS))),
        (0, false) => routing::check(&routed.files),
        (0, true) => Err(Failure::failed(anyhow::anyhow!("the journal is damaged or part of it is missing"))),
        _ => Err(Failure::failed(anyhow::anyhow!("the replay differs from the journal"))),
    }
}

fn has_files(history: &History) -> bool {
    !history.lives().is_empty() || !history.strays().is_empty()
}

/// Joins the parts that are present with blank lines.
pub(super) fn paragraphs(parts: impl IntoIterator<Item = Option<String>>) -> String {
    parts.into_iter().flatten().collect::<Vec<_>>().join("\n")
}

/// The advice for journals in a format that this version cannot read.
pub(crate) const OTHER_FORMATS: &str =
    "some segments have a newer format; use the seamctl of the version that wrote them";

fn overview(replay: &Replay, history: &History, logs: &RoutingLogs) -> Result<(), Failure> {
    let of_choosers = [("--rivals-see", replay.rivals_see.is_some()), ("--seed", replay.seed.is_some())];
    if let Some((option, _)) = of_choosers.into_iter().find(|(_, is_given)| *is_given) {
        return Err(Failure::usage(anyhow::anyhow!(
            "{option} applies only to baseline policies and traces; give --policy or --trace as well"
        )));
    }
    let report = post_mortem::read(replay, history, logs)?;
    let mut progress = Progress::of_journals(history.bytes());
    let lives = history.overviews(|bytes| progress.passed(bytes));
    progress.end();
    let strays = history.stray_reports();
    if replay.json {
        let mut json = serde_json::json!({ "report": report, "lives": lives, "strays": strays });
        if let Some(fields) = json.as_object_mut()
            && !logs.is_empty()
        {
            fields.insert("routing".to_owned(), serde_json::json!(seam_lab::replay::routing::verify(logs)));
        }
        return print_json(&json);
    }
    let mut parts = vec![Some(post_mortem::text(&report, !logs.is_empty()))];
    if replay.verbose {
        let routed = seam_lab::replay::routing::verify(logs);
        let gateways = Vec::from_iter(routed.gateways.iter().map(|it| &it.node));
        parts.push(Some(routing::summary_text(&routed)).filter(|text| !text.is_empty()));
        parts.push(has_files(history).then(|| text::of_overviews(&lives, &strays, &gateways)));
    } else {
        let notes = routing::problems("Note: ", &report.files) + &text::notable(&lives, &strays);
        parts.push(Some(notes).filter(|notes| !notes.is_empty()));
    }
    let next = "--explain REQUEST shows one request; --policy round_robin shows what that policy would have chosen";
    print(&format!("{}\nNext: {next}\n", paragraphs(parts)))
}
