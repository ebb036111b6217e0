//! Adds notes to the report on what the trace cannot show, so that users do not mistake unmeasured paths for healthy
//! ones.

use std::collections::BTreeMap;

use seam_router::recorded::RecordedPaths;

use super::figures::Figures;
use super::report::{Counts, Report};

/// The maximum number of workers or files that are named in each kind of note.
const MAX_NAMED: usize = 5;
/// A decode worker is reported as full only if at least this many of its handovers, and at least 10 % of them, may have
/// waited for a slot.
const MIN_WAITS: u64 = 3;

pub(super) fn add_to(report: &mut Report, figures: &Figures, paths: &RecordedPaths, cut_files: &[String]) {
    let has_slow_path = report.findings.iter().any(|finding| !finding.is_loss);
    report.shows_transfers = match (has_slow_path, report.stages.is_empty()) {
        (true, _) => figures.do_handovers_grow().or(Some(true)),
        (false, true) => Some(false),
        (false, false) => figures.do_handovers_grow(),
    };
    let mut notes = Vec::new();
    if !report.stages.is_empty() && report.shows_transfers != Some(true) {
        notes.extend(on_order_of_legs(report.shows_transfers, figures, paths));
    }
    notes.extend(on_full_workers(report));
    notes.extend(on_counts(&report.counts));
    for file in cut_files.iter().take(MAX_NAMED) {
        notes.push(format!("{file} ends in the middle of a record. It was read up to there."));
    }
    if cut_files.len() > MAX_NAMED {
        notes.push(format!("{} more files end in the middle of a record.", cut_files.len() - MAX_NAMED));
    }
    report.notes = notes;
}

fn on_order_of_legs(shows_transfers: Option<bool>, figures: &Figures, paths: &RecordedPaths) -> Vec<String> {
    let reason = match shows_transfers {
        Some(_) => "The handovers do not grow with the prompts, so they seem not to hold the KV transfers.",
        None => "The prompts are too few or too alike to tell whether the handovers hold the KV transfers.",
    };
    let mut notes = vec![format!(
        "{reason} With SGLang, a transfer is part of the prefill, where a slow path looks like a slow GPU."
    )];
    for (worker, ms, least_ms) in figures.slow_prefills().into_iter().take(MAX_NAMED) {
        notes.push(format!(
            "The prefills of {} took {ms:.0} ms for 1,000 tokens, against {least_ms:.0} ms on the quickest worker. The \
             trace cannot show whether its GPU, its queue or its KV paths are the cause.",
            paths.worker_name(worker)
        ));
    }
    notes
}

fn on_full_workers(report: &Report) -> Vec<String> {
    let mut workers = BTreeMap::<&str, (u64, u64)>::new();
    for pair in &report.pairs {
        let (waits, handovers) = workers.entry(&pair.decode).or_default();
        *waits += pair.in_full_worker;
        *handovers += pair.handovers;
    }
    // A gray path also makes its decode worker look full. So if the report has findings, do not call a worker full when
    // a gray path explains its apparent waits for a slot. That is assumed if the worker has at least one late handover
    // for every four waits.
    let late_on = |worker: &str| report.pairs.iter().filter(|it| it.decode == worker).map(|it| it.late).sum::<u64>();
    let full = workers.into_iter().filter(|(worker, (waits, handovers))| {
        *waits >= MIN_WAITS && 10 * waits >= *handovers && (report.findings.is_empty() || 4 * late_on(worker) < *waits)
    });
    let notes = full.take(MAX_NAMED).map(|(worker, (waits, handovers))| {
        format!(
            "{worker} seems to have been full: {waits} of its {handovers} handovers were late while earlier requests \
             held it. They do not count against its KV paths."
        )
    });
    notes.collect()
}

fn on_counts(counts: &Counts) -> Vec<String> {
    let notes = [
        (
            counts.lost,
            "Handovers without a token",
            "The trace has no status, so a client that left looks like a failed transfer. The frontend's log has it.",
        ),
        (
            counts.incomplete,
            "Requests without times or workers",
            "Dynamo before 1.5 records them only for requests with a session header, such as x-dynamo-session-id.",
        ),
        (counts.not_timed, "Split requests without a time for their handover", "They say nothing about their paths."),
        (counts.not_split, "Requests that one worker served alone", "They had no KV transfer."),
        (counts.left_out, "Requests that were left out", "They were far out of order, or on too many workers."),
        (counts.pairs_left_out, "Handovers that are in no pair's figures", "The trace has too many pairs."),
        (counts.findings_left_out, "Faults that are not listed", "Replay fewer segments to see them."),
        (
            counts.other_events,
            "Lines that were skipped",
            "Only request_end events of dynamo.request.trace.v1 are read.",
        ),
    ];
    let relevant = notes.into_iter().filter(|(count, ..)| *count > 0);
    relevant.map(|(count, what, consequence)| format!("{what}: {count}. {consequence}")).collect()
}
