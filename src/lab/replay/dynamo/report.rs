//! The results of replaying a Dynamo trace. Durations are in milliseconds, and timestamps are in milliseconds since the
//! Unix epoch.

use serde::Serialize;

/// The result of a replay.
#[derive(Debug, Default, Serialize)]
pub struct Report {
    /// The number of files that make up the trace.
    pub files: u64,
    /// The time at which the first request arrived.
    pub from_ms: Option<u64>,
    /// The time at which the last request ended.
    pub to_ms: Option<u64>,
    /// The numbers of records in each category.
    #[serde(flatten)]
    pub counts: Counts,
    /// Whether the handover times include the KV transfers; `None` if the trace does not show this either way.
    pub shows_transfers: Option<bool>,
    /// The faults that were found on KV paths, oldest first.
    pub findings: Vec<Finding>,
    /// Handover statistics for each pair of workers.
    pub pairs: Vec<PairFigures>,
    /// Statistics for each stage of the time to first token, followed by statistics for the whole time. Only split
    /// requests that got a first token are included.
    pub stages: Vec<StageFigures>,
    /// Notes for the user on what the trace cannot show, and on what the replay left out.
    pub notes: Vec<String>,
    /// The number of records that match the request id to explain.
    #[serde(skip)]
    pub wanted_requests: u64,
    /// Details of the first few requests that match that id. Records without times or workers are omitted.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub explained: Vec<RequestFigures>,
}

/// The numbers of trace records in each category.
#[derive(Debug, Default, Serialize)]
pub struct Counts {
    /// All requests.
    pub requests: u64,
    /// Split requests that either have a handover time or ended without a token.
    pub handovers: u64,
    /// Handovers that were in time.
    pub timely: u64,
    /// Handovers that were late although the decode worker had a free slot. These count against their KV paths.
    pub late: u64,
    /// Handovers that were late or produced no token, but may have been waiting for a slot on a full decode worker.
    pub in_full_worker: u64,
    /// Handovers that produced no token although the decode worker had a free slot.
    pub lost: u64,
    /// Aggregated requests, for which one worker did both prefill and decode.
    pub not_split: u64,
    /// Split requests that were answered, but whose handover time cannot be read from the trace.
    pub not_timed: u64,
    /// Requests whose record lacks the times, the prompt length or the decode worker.
    pub incomplete: u64,
    /// Requests that were skipped because they were too far out of order, or because the trace has too many ranks.
    pub left_out: u64,
    /// Handovers that are omitted from the per-pair statistics because the trace has too many pairs.
    pub pairs_left_out: u64,
    /// Faults that are not listed because there are too many findings.
    pub findings_left_out: u64,
    /// Lines that were skipped because they are not request records of the supported schema.
    pub other_events: u64,
}

impl Counts {
    pub(super) fn add(&mut self, verdict: Verdict) {
        self.handovers += u64::from(verdict != Verdict::NotTimed);
        match verdict {
            Verdict::Timely => self.timely += 1,
            Verdict::Late => self.late += 1,
            Verdict::FullWorker | Verdict::LostInFullWorker => self.in_full_worker += 1,
            Verdict::Lost => self.lost += 1,
            Verdict::NotTimed => self.not_timed += 1,
            Verdict::Unclear | Verdict::NotSplit => {}
        }
    }
}

/// The classification of one request's handover, as evidence about its KV path.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum Verdict {
    /// The handover took about the usual time.
    Timely,
    /// The handover was just below the limit for being late, or there were too few other handovers to compare it with.
    Unclear,
    /// The handover was late, although the decode worker had a free slot.
    Late,
    /// The handover was late, but the decode worker may have been full.
    FullWorker,
    /// The request got no token, although the decode worker had a free slot.
    Lost,
    /// The request got no token, but the decode worker may have been full.
    LostInFullWorker,
    /// The trace does not give the handover's duration.
    NotTimed,
    /// The request was aggregated, so it had no handover.
    NotSplit,
}

/// A fault on one or more KV paths, described as a gateway would report it.
#[derive(Debug, Serialize)]
pub struct Finding {
    /// A one-line summary that names the faulty part and its symptom.
    pub line: String,
    /// The measurements that support the finding.
    pub evidence: String,
    /// The suggested action for the operator.
    pub advice: String,
    /// The sending worker, unless the fault spans several.
    pub prefill: Option<String>,
    /// The receiving worker, unless the fault spans several.
    pub decode: Option<String>,
    /// Whether the affected transfers hang or fail, as opposed to being slow.
    pub is_loss: bool,
    /// The time at which the first late transfer began.
    pub from_ms: u64,
    /// The time at which the finding was last cleared, because transfers were on time again. `None` if the fault lasts
    /// until the end of the trace.
    pub cleared_ms: Option<u64>,
    /// The number of times that this finding was raised.
    pub times: u64,
}

/// Statistics of the handovers between two workers. Quantiles are accurate to within 5 %.
#[derive(Debug, Default, Serialize)]
pub struct PairFigures {
    /// The sending worker.
    pub prefill: String,
    /// The receiving worker.
    pub decode: String,
    /// The number of split requests that this pair served.
    pub handovers: u64,
    /// See [`Counts::late`].
    pub late: u64,
    /// See [`Counts::in_full_worker`].
    pub in_full_worker: u64,
    /// See [`Counts::lost`].
    pub lost: u64,
    /// The median handover time.
    pub p50_ms: Option<f64>,
    /// The 99th percentile of the handover time.
    pub p99_ms: Option<f64>,
    /// The median handover time per 1,000 prompt tokens, over the prompts of at least 1,000 tokens.
    pub p50_ms_per_1000_tokens: Option<f64>,
}

/// Statistics for one stage of the time to first token.
#[derive(Debug, Serialize)]
pub struct StageFigures {
    /// The stage's name: `queue`, `prefill` or `handover`, or `first_token` for the sum of those three.
    pub stage: &'static str,
    /// The stage's mean duration. Unlike the quantiles, the means of the stages add up to the mean time to first token.
    pub mean_ms: f64,
    /// The stage's median duration.
    pub p50_ms: f64,
    /// The 99th percentile of the stage's duration.
    pub p99_ms: f64,
}

/// The timings and verdict of one request.
#[derive(Debug, Serialize)]
pub struct RequestFigures {
    /// The time at which the request arrived.
    pub received_ms: u64,
    /// Its prefill rank, if it was split.
    pub prefill: Option<String>,
    /// Its decode rank.
    pub decode: String,
    /// The length of its prompt.
    pub tokens: u64,
    /// The time that the request waited in the frontend.
    pub queue_ms: f64,
    /// The time that the request spent on the prefill worker.
    pub prefill_ms: f64,
    /// The handover's duration; `None` if it produced no token or was not timed.
    pub handover_ms: Option<f64>,
    /// The usual handover duration for a prompt of this length, at this point in the trace.
    pub usual_handover_ms: Option<f64>,
    /// The classification of the request's handover.
    pub verdict: Verdict,
}
