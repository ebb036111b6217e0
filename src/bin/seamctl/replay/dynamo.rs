//! `seamctl replay` on the request trace of Dynamo's frontend.

use std::path::Path;

use seam_io::trace::dynamo::{DynamoTrace, WorkerNames};
use seam_lab::replay::dynamo::{Finding, PairFigures, Report, RequestFigures, Verdict};
use seam_lab::replay::journal::utc;

use crate::exit::{Failure, print, print_json};
use crate::paint::one_line;
use crate::table::{count, numbers, paragraph};

/// The maximum number of pairs in the table. `--json` lists all of them.
const MAX_ROWS: usize = 40;

pub(crate) fn worker_names(file: Option<&Path>) -> Result<WorkerNames, Failure> {
    file.map_or_else(|| Ok(WorkerNames::default()), WorkerNames::read).map_err(Failure::usage)
}

/// The error for using `--workers` with input that is not a Dynamo trace.
pub(crate) fn workers_without_trace() -> Failure {
    super::usage("--workers applies only to Dynamo's request trace, but no file is one")
}

/// Replays the trace. Fails if it has no request with the id `wanted`.
pub(crate) fn replay(trace: &DynamoTrace, names: &WorkerNames, wanted: Option<&str>) -> Result<Report, Failure> {
    let report = seam_lab::replay::dynamo::replay(trace, names, wanted).map_err(Failure::usage)?;
    match wanted.map(one_line) {
        Some(id) if report.wanted_requests == 0 => Err(Failure::failed(anyhow::anyhow!(
            "this trace has no request {id}; it has a client's x-request-id only if the request had a session header, \
             and no request whose prefill failed"
        ))),
        Some(id) if report.explained.is_empty() => {
            Err(Failure::failed(anyhow::anyhow!("this trace has the request {id}, but not its times and workers")))
        }
        Some(_) | None => Ok(report),
    }
}

pub(super) fn run(
    trace: &DynamoTrace,
    workers: Option<&Path>,
    wanted: Option<&str>,
    json: bool,
) -> Result<(), Failure> {
    let report = replay(trace, &worker_names(workers)?, wanted)?;
    if json {
        return print_json(&report);
    }
    if wanted.is_some() {
        let requests = report.explained.iter().map(request_text).collect::<String>();
        return print(&format!("{requests}\n{}", verdict(&report)));
    }
    let next = match workers {
        None if !report.pairs.is_empty() => {
            "Next: --workers FILE names the workers; save the frontend's GET /health in it while they run\n"
        }
        Some(_) | None => "Next: --explain ID shows one request, and seamctl timeline draws these files\n",
    };
    let parts = [verdict(&report), pairs(&report.pairs), stages(&report), scope(&report) + &notes(&report) + next];
    print(&Vec::from_iter(parts.into_iter().filter(|part| !part.is_empty())).join("\n"))
}

/// Formats the findings. If there are none, says whether the trace could have revealed a gray path.
pub(crate) fn verdict(report: &Report) -> String {
    let counts = &report.counts;
    let handovers = count(counts.handovers as usize, "handover");
    let headline = match (report.findings.len(), report.shows_transfers) {
        (0, Some(false)) => "This trace cannot show whether a KV path is slow. The notes say why.".to_owned(),
        (0, _) if counts.timely == 0 => format!("This trace has too little to judge a KV path by: {handovers}."),
        (0, None) => format!("No gray KV path was found in {handovers}, but they may not hold the transfers."),
        (0, Some(true)) => format!("No gray KV path was found in {handovers}."),
        (findings, _) => format!("{} in {handovers}:", count(findings, "finding")),
    };
    paragraph(&headline, 0) + &report.findings.iter().map(finding_text).collect::<String>()
}

fn finding_text(finding: &Finding) -> String {
    let Finding { line, evidence, advice, from_ms, cleared_ms, times, .. } = finding;
    let until = cleared_ms.map_or_else(|| "the end of the trace".to_owned(), utc);
    let repeats = if *times > 1 { format!(", {times} times") } else { String::new() };
    let details = paragraph(&format!("{evidence}\nfrom {} to {until}{repeats}\n{advice}", utc(*from_ms)), 4);
    format!("  {line}\n") + &details.lines().flat_map(|line| ["    ", line, "\n"]).collect::<String>()
}

fn pairs(all: &[PairFigures]) -> String {
    if all.is_empty() {
        return String::new();
    }
    let mut shown = Vec::from_iter(all);
    if all.len() > MAX_ROWS {
        let trouble = |pair: &PairFigures| (pair.late + pair.lost, pair.p99_ms.unwrap_or(0.0) as u64);
        shown.sort_by_key(|pair| std::cmp::Reverse(trouble(pair)));
        shown.truncate(MAX_ROWS);
    }
    let ms = |ms: Option<f64>| ms.map_or_else(|| "-".to_owned(), |ms| format!("{ms:.0}"));
    let rows = shown.iter().map(|pair| {
        [
            format!("{} > {}", pair.prefill, pair.decode),
            pair.handovers.to_string(),
            ms(pair.p50_ms),
            ms(pair.p99_ms),
            ms(pair.p50_ms_per_1000_tokens),
            pair.late.to_string(),
            pair.in_full_worker.to_string(),
            pair.lost.to_string(),
        ]
    });
    let head =
        ["\npair", "\nhandovers", "p50\nms", "p99\nms", "ms/1,000\ntokens", "\nlate", "maybe\nfull", "no\ntoken"];
    let mut text = numbers(head, rows);
    if all.len() > MAX_ROWS {
        text += &format!("These are the worst {MAX_ROWS} of {} pairs; --json has all.\n", all.len());
    }
    text
}

fn stages(report: &Report) -> String {
    let Some(total) = report.stages.last() else { return String::new() };
    let rows = report.stages.iter().map(|it| {
        let share = 100.0 * it.mean_ms / total.mean_ms.max(f64::MIN_POSITIVE);
        let [mean, p50, p99, share] = [it.mean_ms, it.p50_ms, it.p99_ms, share].map(|value| format!("{value:.0}"));
        [it.stage.replace('_', " "), mean, share, p50, p99]
    });
    numbers(["stage", "mean ms", "%", "p50 ms", "p99 ms"], rows)
}

fn scope(report: &Report) -> String {
    let period = report.from_ms.zip(report.to_ms).map(|(from, to)| format!(", from {} to {}", utc(from), utc(to)));
    let text = format!(
        "{} in {}{}. A handover lasts from the prefill's result to the decode worker's first token.",
        count(report.counts.requests as usize, "request"),
        count(report.files as usize, "file"),
        period.unwrap_or_default()
    );
    paragraph(&text, 0)
}

pub(crate) fn notes(report: &Report) -> String {
    report.notes.iter().map(|note| paragraph(&format!("Note: {note}"), 0)).collect()
}

fn request_text(request: &RequestFigures) -> String {
    let RequestFigures { decode, tokens, queue_ms, prefill_ms, .. } = request;
    let workers = match &request.prefill {
        Some(prefill) => format!("prefill on {prefill}, decode on {decode}"),
        None => format!("served on {decode}"),
    };
    let stages = format!("queue {queue_ms:.0} + prefill {prefill_ms:.0}");
    let time = match (request.handover_ms, request.verdict) {
        (Some(ms), _) => {
            format!("first token after {:.0} ms = {stages} + handover {ms:.0}", queue_ms + prefill_ms + ms)
        }
        (None, Verdict::NotSplit) => format!("first token after {:.0} ms = {stages}", queue_ms + prefill_ms),
        (None, _) => format!("prefilled after {:.0} ms = {stages}", queue_ms + prefill_ms),
    };
    let verdict = match request.verdict {
        Verdict::Timely => "the handover was in time",
        Verdict::Unclear => "the handover was neither clearly in time nor late",
        Verdict::Late => "the handover was late, although the decode worker had a slot",
        Verdict::FullWorker => "the handover was late, and the decode worker may have been full",
        Verdict::Lost => "no token came: the transfer failed or hung, or the client left",
        Verdict::LostInFullWorker => "no token came, and the decode worker may have been full",
        Verdict::NotTimed => "the trace has no time for the handover",
        Verdict::NotSplit => "there was no KV transfer",
    };
    let usual = request.usual_handover_ms.map(|ms| format!("; {ms:.0} ms is usual")).unwrap_or_default();
    format!("request of {tokens} tokens at {}: {workers}\n{time}\n{verdict}{usual}\n", utc(request.received_ms))
}
