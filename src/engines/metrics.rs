//! The common counters and gauges into which every adapter converts an engine's own metrics.

use serde::{Deserialize, Serialize};

use super::Histogram;

/// Totals over the requests that a rank has finished since its start.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Prefills {
    /// The number of finished requests.
    pub prompts: u64,
    /// The prompt tokens that the rank computed for those requests.
    pub tokens: u64,
    /// The sum of the times from each request's first step to its first token, in milliseconds.
    pub ms: u64,
}

/// Counts of the KV transfers that have failed since an engine started. No engine reports which peer was involved.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct TransferFailures {
    /// The number of failed fetches, including those after which the engine computed the prompt itself.
    pub failed: u64,
    /// The number of KV caches that the engine freed because no decode engine fetched them in time.
    pub expired: u64,
}

/// Totals over the KV caches that a rank has fetched since its start.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Fetches {
    /// The successful reads. Each tensor-parallel worker counts its own.
    pub reads: u64,
    /// For each threshold in [`Self::SLOW_MS`], the number of reads that took longer.
    pub slow_reads: [u64; 5],
    /// The number of tokens that the rank fetched because its own cache lacked them.
    pub tokens: u64,
    /// See [`TransferFailures::failed`].
    pub failed: u64,
    /// The number of fetches that the rank declined because the KV cache had expired.
    pub declined: u64,
    /// An upper estimate of the time that the rank has spent in unusually long steps, in milliseconds. It notices no
    /// finished read during a step.
    pub long_step_ms: u64,
}

impl Fetches {
    /// The thresholds for `slow_reads`, in milliseconds. They are bucket bounds of vLLM's histogram.
    pub const SLOW_MS: [u64; 5] = [200, 300, 500, 1_000, 5_000];

    /// The increase since earlier totals. It is zero if the rank has restarted.
    pub fn since(self, earlier: Self) -> Self {
        self.combine(earlier, u64::saturating_sub)
    }

    pub fn plus(self, other: Self) -> Self {
        self.combine(other, u64::saturating_add)
    }

    fn combine(self, other: Self, operation: fn(u64, u64) -> u64) -> Self {
        let mut slow_reads = self.slow_reads;
        slow_reads.iter_mut().zip(other.slow_reads).for_each(|(own, other)| *own = operation(*own, other));
        Self {
            reads: operation(self.reads, other.reads),
            slow_reads,
            tokens: operation(self.tokens, other.tokens),
            failed: operation(self.failed, other.failed),
            declined: operation(self.declined, other.declined),
            long_step_ms: operation(self.long_step_ms, other.long_step_ms),
        }
    }
}

/// One sample of the metrics of a data-parallel rank, or of a whole engine.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub struct EngineMetrics {
    /// Requests in the running batch.
    pub running: u32,
    /// Requests in the engine's queues.
    pub waiting: u32,
    /// The part of `waiting` that waits for capacity rather than for remote KV; `None` if the engine does not say.
    pub queued: Option<u32>,
    /// Capacity of the KV cache in tokens; 0 if not reported.
    pub kv_tokens: u64,
    /// The free part of `kv_tokens`.
    pub kv_tokens_free: u64,
    /// The engine is in sleep mode.
    pub asleep: bool,
    /// A number that changes whenever the engine makes progress. It has no unit.
    pub work: f64,
    /// The sum of all inter-token latencies, in seconds.
    pub token_seconds: f64,
    /// The tokens that were generated in `token_seconds`.
    pub token_count: f64,
    /// The part of `token_count` that consists of draft tokens accepted in speculative decoding. It is set for engines
    /// that record one latency per step in `token_buckets`.
    pub accepted_tokens: f64,
    /// The recent number of tokens that one decode step yields for each request. It is set for engines that record one
    /// latency per token in `token_buckets`.
    pub tokens_per_step: Option<f64>,
    /// The histogram of inter-token latencies, if the engine exports it.
    pub token_buckets: Histogram,
    /// The prompt tokens that the engine has begun to compute itself; 0 if it does not say.
    pub computed_tokens: f64,
    /// See [`RankStatus::prefills`](super::RankStatus::prefills). This field and the next two are set only for a rank,
    /// not for a whole engine.
    pub prefills: Prefills,
    /// See [`RankStatus::offload_tokens`](super::RankStatus::offload_tokens).
    pub offload_tokens: Option<u64>,
    /// See [`RankStatus::hit_alignment`](super::RankStatus::hit_alignment).
    pub hit_alignment: Option<u64>,
    /// Bytes of KV cache received from other engines.
    pub fetched_bytes: f64,
    /// The tokens that `fetched_bytes` held.
    pub fetched_tokens: f64,
    /// The duration of each KV transfer, in seconds.
    pub fetch_seconds: Histogram,
    /// See [`RankStatus::fetching`](super::RankStatus::fetching).
    pub fetching: Option<u32>,
    /// See [`Fetches::declined`].
    pub declined_fetches: u64,
    /// The counts of failed KV transfers; `None` if the engine does not report them.
    pub transfer_failures: Option<TransferFailures>,
    /// The engine has no KV connector, so it can neither send nor receive a KV cache.
    pub keeps_kv: bool,
}

impl EngineMetrics {
    /// The number of latencies in `token_seconds`.
    pub(super) fn latencies(&self) -> f64 {
        self.token_count - self.accepted_tokens
    }

    /// The rank's KV fetch totals; `None` until it has counted a fetch.
    pub(super) fn fetches(&self, long_step_ms: u64) -> Option<Fetches> {
        let fetches = Fetches {
            reads: self.fetch_seconds.count as u64,
            slow_reads: Fetches::SLOW_MS.map(|ms| self.fetch_seconds.count_above(ms as f64 / 1e3) as u64),
            tokens: self.fetched_tokens as u64,
            failed: self.transfer_failures.map_or(0, |it| it.failed),
            declined: self.declined_fetches,
            long_step_ms: 0,
        };
        if fetches == Fetches::default() { None } else { Some(Fetches { long_step_ms, ..fetches }) }
    }

    /// Combines the metrics of an engine's ranks into those of the whole engine.
    pub fn sum<'a>(ranks: impl IntoIterator<Item = &'a Self>) -> Self {
        let mut total = Self::default();
        for rank in ranks {
            total.running = total.running.saturating_add(rank.running);
            total.waiting = total.waiting.saturating_add(rank.waiting);
            total.kv_tokens = total.kv_tokens.saturating_add(rank.kv_tokens);
            total.kv_tokens_free = total.kv_tokens_free.saturating_add(rank.kv_tokens_free);
            total.asleep |= rank.asleep;
            total.work += rank.work;
            total.token_seconds += rank.token_seconds;
            total.token_count += rank.token_count;
            total.accepted_tokens += rank.accepted_tokens;
            total.token_buckets.merge(&rank.token_buckets);
            total.computed_tokens += rank.computed_tokens;
            total.fetched_bytes += rank.fetched_bytes;
            total.fetched_tokens += rank.fetched_tokens;
            total.fetch_seconds.merge(&rank.fetch_seconds);
            if let Some(TransferFailures { failed, expired }) = rank.transfer_failures {
                let all = total.transfer_failures.get_or_insert_default();
                all.failed = all.failed.saturating_add(failed);
                all.expired = all.expired.saturating_add(expired);
            }
            total.keeps_kv |= rank.keeps_kv;
        }
        total
    }
}
