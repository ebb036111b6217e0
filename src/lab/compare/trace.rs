//! A request trace, loaded into memory as inter-arrival gaps and token counts, with its long pauses shortened.

use std::path::Path;

use seam_config::plan::BUILTIN;
use seam_io::trace::{Builtin, TraceError, TraceReader, TraceRequest};
use seam_types::stats::quantile;

/// The maximum number of requests that are read from a trace. The same limit applies to the requests of one run.
pub(super) const MAX_REQUESTS: usize = 500_000;
/// Gaps between requests are capped at this multiple of the 99th percentile gap. Otherwise, when a trace is scaled to
/// the length of a run, one idle night would take up most of the run and the requests would arrive all at once.
const LONGEST_PAUSE: f64 = 10.0;
/// A trace with fewer requests than this gets a warning. A run of the default plan uses about this many.
const FEW_REQUESTS: usize = 1_000;
/// The number of requests taken from the built-in synthetic trace: about an hour's worth.
const BUILTIN_REQUESTS: usize = 10_000;

/// A request trace, which wraps around at its end.
#[derive(Clone, Debug)]
pub struct Trace {
    pub(super) name: String,
    /// One row per request. There is always at least one.
    pub(super) rows: Vec<Row>,
    is_cut: bool,
    /// The number of pauses that were shortened.
    pauses: usize,
}

#[derive(Clone, Copy, Debug)]
pub(super) struct Row {
    /// The time until the next request.
    pub(super) gap_ms: f64,
    /// Whether other requests share its timestamp, because the trace's clock is coarse.
    pub(super) is_rounded: bool,
    pub(super) input_tokens: u64,
    pub(super) output_tokens: u64,
}

impl Trace {
    /// The built-in synthetic trace.
    #[must_use]
    pub fn builtin() -> Self {
        Self::from_requests(BUILTIN.to_owned(), &Builtin::new(1).take(BUILTIN_REQUESTS).collect::<Vec<_>>())
    }

    /// Reads up to 500,000 requests from a trace file.
    ///
    /// # Errors
    /// The file is unreadable or not a trace.
    pub fn read(path: &Path) -> Result<Self, TraceError> {
        let mut reader = TraceReader::open(path)?.map(|request| Ok(TraceRequest { prefix_hashes: None, ..request? }));
        let requests = reader.by_ref().take(MAX_REQUESTS).collect::<Result<Vec<_>, TraceError>>()?;
        let name = path.file_name().unwrap_or_default().to_string_lossy();
        // Sanitise the name, because it appears in tables, charts and CSV.
        let name = name.replace(|letter: char| !letter.is_alphanumeric() && letter != '.', "_");
        Ok(Self { is_cut: reader.next().is_some(), ..Self::from_requests(name, &requests) })
    }

    /// Notes for the user on how the simulated requests differ from the file.
    pub fn remarks(&self) -> impl Iterator<Item = String> {
        let count = self.rows.len();
        let pauses = self.pauses;
        let remarks = [
            self.is_cut.then(|| format!("only the first {count} requests of the trace are used")),
            (count < FEW_REQUESTS).then(|| format!("the trace has few requests ({count}), so a run may repeat them")),
            (pauses > 0).then(|| format!("long pauses in the trace are shortened (found {pauses})")),
        ];
        remarks.into_iter().flatten()
    }

    pub(super) fn from_requests(name: String, requests: &[TraceRequest]) -> Self {
        let gaps_ms = requests.iter().zip(requests.iter().skip(1)).map(|(one, next)| next.arrival_ms - one.arrival_ms);
        let mut gaps_ms: Vec<f64> = gaps_ms.filter(|ms| *ms > 0.0).collect();
        let longest_ms = LONGEST_PAUSE * quantile(&mut gaps_ms, 0.99).unwrap_or(0.0);
        let usual_ms = gaps_ms.iter().map(|ms| ms.min(longest_ms)).sum::<f64>().max(1.0) / requests.len() as f64;
        let mut rows = Vec::new();
        for tick in requests.chunk_by(|one, next| one.arrival_ms == next.arrival_ms) {
            let next = requests.get(rows.len() + tick.len());
            rows.extend(tick.iter().map(|request| Row {
                gap_ms: next.map_or(usual_ms, |next| {
                    (next.arrival_ms - request.arrival_ms).min(longest_ms) / tick.len() as f64
                }),
                is_rounded: tick.len() > 1,
                input_tokens: request.input_tokens,
                output_tokens: request.output_tokens.max(1),
            }));
        }
        Self { name, rows, is_cut: false, pauses: gaps_ms.iter().filter(|ms| **ms > longest_ms).count() }
    }
}
