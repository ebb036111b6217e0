//! What a replay of Dynamo's trace has found. Times are in milliseconds, and dates in milliseconds since 1970.

use serde::Serialize;

/// The result of a replay.
#[derive(Debug, Default, Serialize)]
pub struct Report {
    /// The number of segments.
    pub files: u64,
    /// The first arrival.
    pub from_ms: Option<u64>,
    /// The last end.
    pub to_ms: Option<u64>,
    /// What became of the records.
    #[serde(flatten)]
    pub counts: Counts,
    /// Whether the handovers hold the KV transfers; `None` if the trace cannot tell.
    pub shows_transfers: Option<bool>,
    /// The gray parts, oldest first.
    pub findings: Vec<Finding>,
    /// The handovers of each pair of workers.
    pub pairs: Vec<PairFigures>,
    /// The stages of the split requests that got a first token, and then their sum.
    pub stages: Vec<StageFigures>,
    /// What the trace cannot show, and what was left out.
    pub notes: Vec<String>,
    /// The number of records with the id that was asked for.
    #[serde(skip)]
    pub wanted_requests: u64,
    /// The first of them, if they have times and workers.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub explained: Vec<RequestFigures>,
}

/// The numbers of records, by what they showed.
#[derive(Debug, Default, Serialize)]
pub struct Counts {
    /// All requests.
    pub requests: u64,
    /// Split requests whose handover has a time, or gave no token.
    pub handovers: u64,
    /// Handovers that were in time.
    pub timely: u64,
    /// Handovers that were late on their paths.
    pub late: u64,
    /// Handovers that were late or gave no token, and may have waited for a slot.
    pub in_full_worker: u64,
    /// Other handovers that gave no token.
    pub lost: u64,
    /// Requests that one worker served alone.
    pub not_split: u64,
    /// Split requests that were answered, but whose handover time cannot be read from the trace.
    pub not_timed: u64,
    /// Requests without their times, their length or their decode worker.
    pub incomplete: u64,
    /// Requests that exceeded a limit of the replay.
    pub left_out: u64,
    /// Handovers that are missing from the pairs' figures.
    pub pairs_left_out: u64,
    /// Faults that are missing from the findings.
    pub findings_left_out: u64,
    /// Lines that are no request of the known schema.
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

/// What a request says about its KV path.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum Verdict {
    /// Its handover took about the usual time.
    Timely,
    /// Its handover was close to the limit, or had too few others to be compared with.
    Unclear,
    /// Its handover was late, although its decode worker had a slot.
    Late,
    /// Its handover was late, and its decode worker may have been full.
    FullWorker,
    /// It got no token, although its decode worker had a slot.
    Lost,
    /// It got no token, and its decode worker may have been full.
    LostInFullWorker,
    /// Its handover has no time.
    NotTimed,
    /// One worker served it alone.
    NotSplit,
}

/// A gray part of the KV paths, in the words of a gateway.
#[derive(Debug, Serialize)]
pub struct Finding {
    /// The part and its symptom.
    pub line: String,
    /// The figures behind it.
    pub evidence: String,
    /// What to do.
    pub advice: String,
    /// The sending worker, unless the fault spans several.
    pub prefill: Option<String>,
    /// The receiving worker, unless the fault spans several.
    pub decode: Option<String>,
    /// Its transfers hang or fail, as opposed to being slow.
    pub is_loss: bool,
    /// The start of its first late transfer.
    pub from_ms: u64,
    /// The time at which timely transfers last cleared it; `None` if it lasts to the end.
    pub cleared_ms: Option<u64>,
    /// The number of times that this finding was raised.
    pub times: u64,
}

/// The handovers between two workers. A quantile is within 5 %.
#[derive(Debug, Default, Serialize)]
pub struct PairFigures {
    /// The sending worker.
    pub prefill: String,
    /// The receiving worker.
    pub decode: String,
    /// All split requests.
    pub handovers: u64,
    /// See [`Counts::late`].
    pub late: u64,
    /// See [`Counts::in_full_worker`].
    pub in_full_worker: u64,
    /// See [`Counts::lost`].
    pub lost: u64,
    /// The median.
    pub p50_ms: Option<f64>,
    /// The 99th percentile.
    pub p99_ms: Option<f64>,
    /// The median for each 1,000 tokens, among prompts of at least that length.
    pub p50_ms_per_1000_tokens: Option<f64>,
}

/// One stage of the first tokens.
#[derive(Debug, Serialize)]
pub struct StageFigures {
    /// `queue`, `prefill` or `handover`, or `first_token` for their sum.
    pub stage: &'static str,
    /// The mean. Unlike the quantiles, the stages' means add up.
    pub mean_ms: f64,
    /// The median.
    pub p50_ms: f64,
    /// The 99th percentile.
    pub p99_ms: f64,
}

/// One request.
#[derive(Debug, Serialize)]
pub struct RequestFigures {
    /// Its arrival.
    pub received_ms: u64,
    /// Its prefill rank, if it was split.
    pub prefill: Option<String>,
    /// Its decode rank.
    pub decode: String,
    /// The length of its prompt.
    pub tokens: u64,
    /// Its wait in the frontend.
    pub queue_ms: f64,
    /// Its time on the prefill worker.
    pub prefill_ms: f64,
    /// Its handover, if that gave a token.
    pub handover_ms: Option<f64>,
    /// The usual handover of such a prompt at that time.
    pub usual_handover_ms: Option<f64>,
    /// What it says about its KV path.
    pub verdict: Verdict,
}
