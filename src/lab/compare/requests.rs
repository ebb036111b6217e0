//! Builds one run's requests: a part of a trace, paced to the target load, with each prompt's prefill time.
//!
//! Prefill hosts are assigned the same way for every policy, so that all decide the same requests at the same times.

use std::path::Path;

use rand::RngExt;
use rand_chacha::ChaCha8Rng;

use super::faults::Schedule;
use super::stats::quantile;
use super::{Case, CompareError};
use crate::io::config::plan::{BUILTIN, Fleet};
use crate::io::trace::{Builtin, TraceError, TraceReader, TraceRequest};

/// The most requests read from a trace, and in one run.
const MAX_REQUESTS: usize = 500_000;
/// Gaps are capped at this multiple of their 99th percentile. Otherwise an idle night would fill a whole run, and
/// squeeze its requests into one moment.
const LONGEST_PAUSE: f64 = 10.0;
/// About the number of requests in a run of the default plan.
const FEW_REQUESTS: usize = 1_000;
/// About an hour of the built-in stream.
const BUILTIN_REQUESTS: usize = 10_000;

/// A request trace, which wraps around at its end.
#[derive(Clone, Debug)]
pub struct Trace {
    pub(super) name: String,
    /// Never empty.
    rows: Vec<Row>,
    is_cut: bool,
    /// The number of pauses that were shortened.
    pauses: usize,
}

#[derive(Clone, Copy, Debug)]
struct Row {
    /// The time until the next request.
    gap_ms: f64,
    /// Whether other requests share its timestamp, because the trace's clock is coarse.
    is_rounded: bool,
    input_tokens: u64,
    output_tokens: u64,
}

/// One request. Times are since the run began.
#[derive(Clone, Copy, Debug)]
pub(super) struct Request {
    pub(super) comes_ms: f64,
    /// The index of its class in the plan.
    pub(super) class: usize,
    pub(super) prefill: usize,
    /// When its KV can be moved.
    pub(super) ready_ms: f64,
    pub(super) bytes: u64,
    /// The transfer time on an idle, healthy rail.
    pub(super) wire_ms: f64,
    pub(super) output_tokens: u64,
    /// The deadline for its first token.
    pub(super) due_ms: f64,
    /// The time at which its client gives up waiting for a first token.
    pub(super) leaves_ms: f64,
}

impl Trace {
    /// The built-in stream.
    #[must_use]
    pub fn builtin() -> Self {
        Self::of(BUILTIN.to_owned(), &Builtin::new(1).take(BUILTIN_REQUESTS).collect::<Vec<_>>())
    }

    /// Reads a file, up to half a million requests of it.
    ///
    /// # Errors
    /// The file is unreadable or not a trace.
    pub fn read(path: &Path) -> Result<Self, TraceError> {
        let mut reader = TraceReader::open(path)?.map(|request| Ok(TraceRequest { prefix_hashes: None, ..request? }));
        let requests = reader.by_ref().take(MAX_REQUESTS).collect::<Result<Vec<_>, TraceError>>()?;
        let name = path.file_name().unwrap_or_default().to_string_lossy();
        // The name appears in tables, charts and CSV.
        let name = name.replace(|letter: char| !letter.is_alphanumeric() && letter != '.', "_");
        Ok(Self { is_cut: reader.next().is_some(), ..Self::of(name, &requests) })
    }

    /// Notes for the user on how the simulated requests differ from the file.
    pub fn remarks(&self) -> impl Iterator<Item = String> {
        let (count, pauses) = (self.rows.len(), self.pauses);
        let remarks = [
            self.is_cut.then(|| format!("only its first {count} requests are played")),
            (count < FEW_REQUESTS).then(|| format!("it has few requests ({count}), and runs may repeat them")),
            (pauses > 0).then(|| format!("its long pauses ({pauses}) are shortened")),
        ];
        remarks.into_iter().flatten()
    }

    pub(super) fn of(name: String, requests: &[TraceRequest]) -> Self {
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

impl Fleet {
    fn prompt_ms(&self, tokens: u64) -> f64 {
        (tokens as f64 * self.prompt_token_ms).max(self.least_prompt_ms)
    }
}

impl Case<'_> {
    /// One run's requests, starting at a random position in the trace, ordered by when their KV is ready.
    pub(super) fn requests(&self, schedule: &Schedule, rng: &mut ChaCha8Rng) -> Result<Vec<Request>, CompareError> {
        let (fleet, lasts_ms) = (self.fleet(), schedule.requests.end - schedule.requests.start);
        let first = rng.random_range(0..self.trace.rows.len() as u64) as usize;
        let mut rows = self.trace.rows.iter().copied().cycle().skip(first);
        let mut stretch = self.enough(&mut rows, lasts_ms)?;
        for row in stretch.iter_mut().filter(|row| row.is_rounded) {
            row.gap_ms *= -libm::log(1.0 - rng.random::<f64>());
        }
        let pace = lasts_ms / stretch.iter().map(|row| row.gap_ms).sum::<f64>();

        let (mut requests, mut comes_ms) = (Vec::new(), schedule.requests.start);
        let mut free_ms = vec![0.0_f64; fleet.prefill];
        for row in stretch {
            // Queue it on the prefill host with the least pending work.
            let Some((host, free_ms)) = free_ms.iter_mut().enumerate().min_by(|a, b| a.1.total_cmp(b.1)) else { break };
            *free_ms = free_ms.max(comes_ms) + fleet.prompt_ms(row.input_tokens);
            requests.extend(self.request(row, comes_ms, (host, *free_ms), rng));
            comes_ms += row.gap_ms * pace;
        }
        for ready_ms in schedule.bursts_ms() {
            for (host, row) in (0..fleet.prefill).zip(&mut rows) {
                requests.extend(self.request(row, ready_ms - fleet.prompt_ms(row.input_tokens), (host, ready_ms), rng));
            }
        }
        requests.sort_by(|one, other| one.ready_ms.total_cmp(&other.ready_ms));
        Ok(requests)
    }

    /// Takes rows until the busiest resource (prefill hosts, links or sessions) reaches the target load.
    fn enough(&self, rows: &mut impl Iterator<Item = Row>, lasts_ms: f64) -> Result<Vec<Row>, CompareError> {
        let fleet = self.fleet();
        let (mut taken, mut prefill_ms, mut links_ms, mut sessions_ms) = (Vec::new(), 0.0_f64, 0.0, 0.0);
        for row in rows.take(MAX_REQUESTS) {
            taken.push(row);
            let session_ms = self.wire_ms(row) + row.output_tokens as f64 * fleet.token_ms(fleet.max_sessions);
            prefill_ms += fleet.prompt_ms(row.input_tokens) / fleet.prefill as f64;
            links_ms += self.wire_ms(row) / (fleet.prefill.min(fleet.decode) * fleet.rails) as f64;
            sessions_ms += session_ms / (fleet.decode as f64 * f64::from(fleet.max_sessions));
            if prefill_ms.max(links_ms).max(sessions_ms) >= lasts_ms * f64::from(self.load) / 100.0 {
                return Ok(taken);
            }
        }
        let load = self.load;
        Err(CompareError::Beyond(format!(
            "time: found more requests in a run at {load} % load than the {MAX_REQUESTS} allowed; shorten the run"
        )))
    }

    fn wire_ms(&self, row: Row) -> f64 {
        self.model.kv_bytes(row.input_tokens) as f64 * 8.0 / (self.link_gbps * 1e6)
    }

    fn request(
        &self,
        row: Row,
        comes_ms: f64,
        (prefill, ready_ms): (usize, f64),
        rng: &mut ChaCha8Rng,
    ) -> Option<Request> {
        let classes = &self.plan.classes;
        let mut drawn = i64::from(rng.random_range(0..classes.iter().map(|class| class.share).sum::<u32>()));
        let (class, terms) = classes.iter().enumerate().find(|(_, class)| {
            drawn -= i64::from(class.share);
            drawn < 0
        })?;
        let (fleet, wire_ms) = (self.fleet(), self.wire_ms(row));
        let ideal_ms = fleet.prompt_ms(row.input_tokens) + wire_ms + fleet.token_ms(1);
        let due_ms = comes_ms + ideal_ms * terms.slowdown + terms.slack.as_millis() as f64;
        let leaves_ms = due_ms + self.plan.time.patience.as_millis() as f64;
        let (bytes, output_tokens) = (self.model.kv_bytes(row.input_tokens), row.output_tokens);
        Some(Request { comes_ms, class, prefill, ready_ms, bytes, wire_ms, output_tokens, due_ms, leaves_ms })
    }
}
