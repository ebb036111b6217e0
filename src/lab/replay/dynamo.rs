//! Finds gray KV paths in the request trace of Dynamo's frontend, and breaks down the time to first token.
//!
//! ```text
//! records ─▶ requests.rs ─▶ sorted by the start ─▶ slots.rs: did it wait for a slot? ─▶ verdict.rs ─▶ RecordedPaths
//!                           of the handover                                                 │             │
//!                                                                                      figures.rs     faults.rs
//! ```
//!
//! Here, a handover lasts from the prefill result to the decode worker's first token. Besides the KV transfer, it
//! includes the wait for a free slot on the decode worker and the first decode step. The trace does not time these
//! three parts separately.

mod faults;
mod figures;
mod notes;
mod report;
mod requests;
mod slots;
mod verdict;

use std::ops::Range;

use seam_io::trace::TraceError;
use seam_io::trace::dynamo::{DynamoTrace, Record, WorkerNames};
use seam_router::recorded::{RecordedPaths, Route};
use seam_types::model::PathState;

use faults::Faults;
use figures::Figures;
pub use report::{Counts, Finding, PairFigures, Report, RequestFigures, StageFigures, Verdict};
use requests::Workers;
pub(crate) use requests::{Handover, Request};
use slots::Slots;

/// The number of requests that are buffered for sorting. A trace lists requests in the order in which they ended, but
/// the replay needs them in the order in which their handovers began.
const SORTED_REQUESTS: usize = 128 * 1024;
/// The number of requests whose slots are found together.
const BATCH: usize = 1_024;
/// The maximum number of requests that are reported for one id. A client may have used the same id many times.
const MAX_EXPLAINED: usize = 20;

/// A handover that has been judged, together with the resulting state of its path.
pub(crate) struct Judged<'a> {
    pub(crate) request: &'a Request,
    pub(crate) route: Route,
    pub(crate) state: PathState,
    pub(crate) paths: &'a RecordedPaths,
}

/// Judges all handovers of a trace. The report includes details of the requests whose id is `wanted`.
///
/// # Errors
/// A file cannot be read, or has a line that is not a Dynamo trace event.
pub fn replay(trace: &DynamoTrace, names: &WorkerNames, wanted: Option<&str>) -> Result<Report, TraceError> {
    replay_into(trace, names, wanted, &mut |_| {})
}

pub(crate) fn replay_into(
    trace: &DynamoTrace,
    names: &WorkerNames,
    wanted: Option<&str>,
    sink: &mut dyn FnMut(Judged<'_>),
) -> Result<Report, TraceError> {
    let mut replay = Replay::default();
    let remainder = trace.read(|record| {
        replay.add(&record, names, wanted.is_some_and(|id| requests::has_id(&record, id)));
        if replay.unjudged.len() >= 2 * SORTED_REQUESTS {
            replay.judge_earliest(SORTED_REQUESTS, sink);
        }
    })?;
    replay.judge_earliest(replay.unjudged.len(), sink);
    replay.paths.judge();
    replay.faults.update(&replay.paths, replay.judged_until_ms);
    let Replay { mut report, figures, faults, paths, .. } = replay;
    report.files = trace.files().len() as u64;
    report.counts.other_events = remainder.other_events;
    report.counts.findings_left_out = faults.left_out;
    report.findings = faults.into_findings();
    report.pairs = figures.pairs(&paths);
    report.stages = figures.stages();
    notes::add_to(&mut report, &figures, &paths, &remainder.cut_files);
    Ok(report)
}

#[derive(Default)]
struct Replay {
    workers: Workers,
    unjudged: Vec<Request>,
    judged_until_ms: f64,
    slots: Slots,
    paths: RecordedPaths,
    faults: Faults,
    figures: Figures,
    report: Report,
}

impl Replay {
    fn add(&mut self, record: &Record, names: &WorkerNames, is_wanted: bool) {
        let Report { counts, from_ms, to_ms, wanted_requests, .. } = &mut self.report;
        counts.requests += 1;
        *wanted_requests += u64::from(is_wanted);
        if record.written_ms > 0.0 {
            let received_ms = record.request_received_ms.unwrap_or(record.written_ms) as u64;
            *from_ms = Some(from_ms.map_or(received_ms, |from_ms| from_ms.min(received_ms)));
            *to_ms = (*to_ms).max(Some(record.written_ms as u64));
        }
        match self.workers.request(record, names, &mut self.paths, is_wanted) {
            Ok(request) if request.began_ms >= self.judged_until_ms => {
                self.slots.note_end(&request);
                self.unjudged.push(request);
            }
            Ok(_) | Err(requests::Unusable::NoSpace) => counts.left_out += 1,
            Err(requests::Unusable::Incomplete) => counts.incomplete += 1,
        }
    }

    fn judge_earliest(&mut self, count: usize, sink: &mut dyn FnMut(Judged<'_>)) {
        let mut requests = std::mem::take(&mut self.unjudged);
        requests.sort_by(|a, b| a.began_ms.total_cmp(&b.began_ms));
        for first in (0..count).step_by(BATCH) {
            self.judge_batch(&requests, first..count.min(first + BATCH), sink);
        }
        requests.drain(..count);
        self.unjudged = requests;
    }

    fn judge_batch(&mut self, requests: &[Request], range: Range<usize>, sink: &mut dyn FnMut(Judged<'_>)) {
        let batch = requests.get(range.clone()).unwrap_or_default();
        let following = requests.get(range.end..requests.len().min(range.end + BATCH)).unwrap_or_default();
        let slots = self.slots.find(batch, following);
        for ((index, request), slot) in range.zip(batch).zip(slots) {
            self.judged_until_ms = request.began_ms;
            let Some(from) = request.from else {
                self.report.counts.not_split += 1;
                self.explain(request, Verdict::NotSplit, None);
                continue;
            };
            let route = Route { model: self.workers.model_of(from.worker), from, to: request.to };
            let around = (requests.get(..index).unwrap_or_default(), requests.get(index + 1..).unwrap_or_default());
            let mut verdict = Verdict::NotTimed;
            let mut usual_ms = None;
            if let Some(transfer) = verdict::transfer_of(request, route, slot, around, &self.paths) {
                let judgement = self.paths.add(&transfer);
                (verdict, usual_ms) = (verdict::verdict_of(&transfer, judgement), judgement.usual_ms);
                if judgement.has_news {
                    self.faults.update(&self.paths, request.began_ms);
                }
            }
            self.report.counts.add(verdict);
            self.report.counts.pairs_left_out += u64::from(!self.figures.add(route, request, verdict));
            self.explain(request, verdict, usual_ms);
            if verdict != Verdict::NotTimed {
                sink(Judged { request, route, state: self.paths.state(route), paths: &self.paths });
            }
        }
    }

    fn explain(&mut self, request: &Request, verdict: Verdict, usual_ms: Option<f64>) {
        if request.is_wanted && self.report.explained.len() < MAX_EXPLAINED {
            self.report.explained.push(RequestFigures {
                received_ms: (request.began_ms - request.queue_ms - request.prefill_ms).round() as u64,
                prefill: request.from.map(|rank| self.paths.rank_name(rank)),
                decode: self.paths.rank_name(request.to),
                tokens: request.tokens,
                queue_ms: request.queue_ms,
                prefill_ms: request.prefill_ms,
                handover_ms: request.handover_ms(),
                usual_handover_ms: usual_ms,
                verdict,
            });
        }
    }
}
