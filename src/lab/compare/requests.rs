//! Builds one run's requests: a part of a trace, time-scaled to the target load, with each prompt's prefill time.
//!
//! Requests are assigned to prefill hosts independently of the policy, so that every policy has to route the same
//! requests at the same times.

use rand::RngExt;
use rand_chacha::ChaCha8Rng;

use super::case::Case;
use super::error::CompareError;
use super::faults::Schedule;
use super::trace::{MAX_REQUESTS, Row};

/// One request. Times are since the run began.
#[derive(Clone, Copy, Debug)]
pub(super) struct Request {
    pub(super) arrival_ms: f64,
    /// The index of its class in the plan.
    pub(super) class: usize,
    pub(super) prefill: usize,
    /// When prefill ends and the KV cache is ready to transfer.
    pub(super) ready_ms: f64,
    pub(super) bytes: u64,
    /// The transfer time on an idle, healthy rail.
    pub(super) wire_ms: f64,
    pub(super) output_tokens: u64,
    /// The deadline for its first token.
    pub(super) due_ms: f64,
    /// The time at which its client gives up waiting for a first token.
    pub(super) timeout_at_ms: f64,
}

impl Request {
    /// The time budget for all attempts of a transfer. The first attempt gets half, which is enough even at a tenth of
    /// the link's bandwidth.
    pub(super) fn budget_ms(&self) -> u64 {
        (5_000 + (20.0 * self.wire_ms) as u64).min(600_000)
    }
}

impl Case<'_> {
    /// One run's requests, starting at a random position in the trace, ordered by when their KV is ready.
    pub(super) fn requests(&self, schedule: &Schedule, rng: &mut ChaCha8Rng) -> Result<Vec<Request>, CompareError> {
        let fleet = self.fleet();
        let lasts_ms = schedule.requests.end - schedule.requests.start;
        let first = rng.random_range(0..self.trace.rows.len() as u64) as usize;
        let mut rows = self.trace.rows.iter().copied().cycle().skip(first);
        let mut stretch = self.take_until_loaded(&mut rows, lasts_ms)?;
        for row in stretch.iter_mut().filter(|row| row.is_rounded) {
            row.gap_ms *= -libm::log(1.0 - rng.random::<f64>());
        }
        let time_scale = lasts_ms / stretch.iter().map(|row| row.gap_ms).sum::<f64>();

        let mut requests = Vec::new();
        let mut arrival_ms = schedule.requests.start;
        let mut free_ms = vec![0.0_f64; fleet.prefill];
        for row in stretch {
            // Queue the request on the prefill host with the least pending work.
            let Some((host, free_ms)) = free_ms.iter_mut().enumerate().min_by(|a, b| a.1.total_cmp(b.1)) else { break };
            *free_ms = free_ms.max(arrival_ms) + fleet.prompt_ms(row.input_tokens);
            requests.extend(self.request(row, arrival_ms, (host, *free_ms), rng));
            arrival_ms += row.gap_ms * time_scale;
        }
        for ready_ms in schedule.bursts_ms() {
            for (host, row) in (0..fleet.prefill).zip(&mut rows) {
                requests.extend(self.request(row, ready_ms - fleet.prompt_ms(row.input_tokens), (host, ready_ms), rng));
            }
        }
        requests.sort_by(|one, other| one.ready_ms.total_cmp(&other.ready_ms));
        Ok(requests)
    }

    /// Takes trace rows until their work, spread over `lasts_ms`, puts the target load on the busiest resource: the
    /// prefill hosts, the links or the decode sessions.
    fn take_until_loaded(&self, rows: &mut impl Iterator<Item = Row>, lasts_ms: f64) -> Result<Vec<Row>, CompareError> {
        let fleet = self.fleet();
        let mut taken = Vec::new();
        let mut prefill_ms = 0.0_f64;
        let mut links_ms = 0.0;
        let mut sessions_ms = 0.0;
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
            "a run at {load} % load needs more than {MAX_REQUESTS} requests; shorten the durations in the plan's [time]"
        )))
    }

    fn wire_ms(&self, row: Row) -> f64 {
        self.model.kv_bytes(row.input_tokens) as f64 * 8.0 / (self.link_gbps * 1e6)
    }

    fn request(
        &self,
        row: Row,
        arrival_ms: f64,
        (prefill, ready_ms): (usize, f64),
        rng: &mut ChaCha8Rng,
    ) -> Option<Request> {
        let classes = &self.plan.classes;
        let mut drawn = i64::from(rng.random_range(0..classes.iter().map(|class| class.share).sum::<u32>()));
        let (class, terms) = classes.iter().enumerate().find(|(_, class)| {
            drawn -= i64::from(class.share);
            drawn < 0
        })?;
        let fleet = self.fleet();
        let wire_ms = self.wire_ms(row);
        let ideal_ms = fleet.prompt_ms(row.input_tokens) + wire_ms + fleet.token_ms(1);
        let due_ms = arrival_ms + ideal_ms * terms.slowdown + terms.slack.as_millis() as f64;
        let timeout_at_ms = due_ms + self.plan.time.patience.as_millis() as f64;
        let bytes = self.model.kv_bytes(row.input_tokens);
        let output_tokens = row.output_tokens;
        Some(Request { arrival_ms, class, prefill, ready_ms, bytes, wire_ms, output_tokens, due_ms, timeout_at_ms })
    }
}
