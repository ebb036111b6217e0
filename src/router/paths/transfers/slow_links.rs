//! Finds the pairs whose transfers are never late by their own past, because their link has always been slow.
//!
//! A higher cost needs only two medians (`usual.rs`). Naming a link needs more: a run of slow transfers, which neither
//! the engine's steps nor a burst of traffic can explain.

use seam_cores::lateness::{Size, UsualSample};
use seam_cores::policy::limits::Limits;
use seam_types::core::Mono;
use serde::{Deserialize, Serialize};

use super::Transfers;
use super::transfer::Transfer;
use crate::engines::EngineId;
use crate::paths::scales::{RECENT_MS, TEST_TOKENS};

/// A transfer is slow if it takes this many times as long as those of other pairs.
pub(super) const SLOW_FACTOR: u64 = 2;
/// This many slow transfers without a quick one are no coincidence.
pub(crate) const MIN_SLOW_TRANSFERS: u32 = 6;
/// A transfer ends a run if it takes less than this many times as long as the quick ones of other pairs.
const QUICK_FACTOR: f64 = 1.5;

/// The slow transfers that a pair has had since its last quick one.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub(crate) struct SlowRun {
    pub(crate) count: u32,
    pub(crate) since: Mono,
    pub(crate) last_at: Mono,
    /// The size of the largest transfer, which the remaining fields describe.
    pub(crate) tokens: u64,
    pub(crate) own_ms: u64,
    pub(crate) peers_ms: u64,
}

impl SlowRun {
    /// The size of a test that can show whether the link is still slow.
    pub(crate) fn test_tokens(&self) -> u64 {
        self.tokens.clamp(TEST_TOKENS.0, TEST_TOKENS.1)
    }

    /// The delay per token, in microseconds.
    pub(super) fn token_delay_us(&self) -> u64 {
        self.delay_ms().saturating_mul(1_000) / self.tokens
    }

    fn delay_ms(&self) -> u64 {
        self.own_ms.saturating_sub(self.peers_ms)
    }

    pub(crate) fn is_within(&self, limits: Limits) -> bool {
        self.delay_ms() as f64 <= limits.transfer_sla_ms
    }
}

impl Transfers {
    /// Extends or ends the run of a large transfer's pair.
    pub(super) fn update_slow_run(&mut self, transfer: &Transfer, sample: UsualSample<EngineId>) {
        let Some(model) = self.models.get(&transfer.path.model) else { return };
        // The allowance for other transfers could make a slow link look quick, so it does not apply here.
        let alone = Size { beside_tokens: 0, ..sample.size };
        let Some(quick_ms) = model.samples.peers_ms(&sample.pair, alone) else { return };
        let Some(record) = self.pairs.get_mut(&sample.pair) else { return };
        // Transfers that are neither slow nor quick end a run only with time.
        record.slow_run.take_if(|run| transfer.since.ms_since(run.last_at) >= 2 * RECENT_MS);
        if record.slow_run.is_some_and(|run| sample.size.tokens < run.test_tokens() / 2) {
            return;
        }
        let Some((least_read_ms, most_read_ms)) = transfer.engine_report.read_ms else { return };
        // An idle engine begins and ends a read without waiting for its steps, so subtracting them hides a slow link.
        let own_ms = sample.ms.max(least_read_ms);
        if (own_ms as f64) < QUICK_FACTOR * quick_ms as f64 {
            record.slow_run = None;
            record.quick_at = Some(transfer.since);
            return;
        }
        let Some(peers_ms) = model.samples.peers_median_ms(&sample.pair, sample.size) else { return };
        let delay_ms = own_ms.saturating_sub(peers_ms);
        let engine_ms = transfer.steps_ms.saturating_add(transfer.long_steps_ms());
        if own_ms / SLOW_FACTOR >= peers_ms && delay_ms > engine_ms && most_read_ms >= delay_ms {
            let tokens = sample.size.tokens;
            let new = SlowRun { count: 0, since: transfer.since, last_at: transfer.since, tokens, own_ms, peers_ms };
            let old = record.slow_run.unwrap_or(new);
            let largest = if tokens >= old.tokens { new } else { old };
            let count = old.count.saturating_add(1);
            record.slow_run = Some(SlowRun { count, since: old.since, last_at: transfer.since, ..largest });
        }
    }
}
