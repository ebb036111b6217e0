//! The time that an endpoint owes to prompts, and the time that its streams need to make up for them.

use seam_types::core::Mono;

use super::{SharedTurns, StreamPace};
use crate::engines::endpoint::Endpoint;

/// Streams are paced to this share of their target, because prompts that do not yield come on top.
const PACE_MARGIN: f64 = 0.85;
/// Without a target, streams may take this multiple of a step without prompts for each token.
const USUAL_STEPS: f64 = 4.0;
/// The number of tokens over which a stream makes up for a stall.
const RECOVERY_TOKENS: f64 = 32.0;
/// The longest time for which stalled streams keep prompts off their endpoint, in milliseconds.
const MAX_RECOVERY_MS: u64 = 5_000;
/// Prompts get at least this share of an endpoint's time, however slow its streams are.
const MIN_PROMPT_SHARE: f64 = 0.1;

impl Endpoint {
    pub(in crate::engines) fn shared_turns(&self, now: Mono) -> SharedTurns {
        let short = |value: u64| u32::try_from(value).unwrap_or(u32::MAX);
        let most_urgent_stream = self.preemption.most_urgent();
        let has_own_prompts = !self.prompts.is_empty();
        SharedTurns {
            owed_ms: short(self.prompts.owed_us(now, &self.pace) / 1_000),
            // Only a gateway that has just added to the bucket reports it. An echo would never let it drain.
            recovery_ms: if has_own_prompts { short(self.turns.recovered_at.ms_since(now)) } else { 0 },
            claimed_tokens: short(self.turns.claimed_tokens),
            claimants: u32::from(self.turns.claimed_tokens > 0),
            most_urgent_stream,
        }
    }

    /// The time until the endpoint has computed the prompts of all gateways, in microseconds. Unlike `queue_us`, it
    /// runs out on time even if a prompt is overdue, because that prompt may be waiting for its KV transfer.
    pub(crate) fn owed_us(&self, now: Mono) -> u64 {
        self.prompts.owed_us(now, &self.pace) + self.turns.peers_done_at.ms_since(now) * 1_000
    }

    /// The time of the prompts that wait in the gateways for this endpoint, in microseconds.
    pub(crate) fn claimed_us(&self) -> u64 {
        (self.turns.claimed_tokens + u64::from(self.turns.of_peers.claimed_tokens)) * self.pace.own_us
    }

    fn has_streams(&self, pace: StreamPace) -> bool {
        self.preemption.most_urgent().max(self.turns.of_peers.most_urgent_stream) >= Some(pace.urgency)
    }

    /// The share of its time that the endpoint can spend on prompts while the protected streams keep their pace. It is
    /// negative if they are too slow even without prompts.
    fn prompt_share(&self, pace: StreamPace) -> f64 {
        match pace.tpot_us.zip(self.load.token_time_ms) {
            Some((tpot_us, step_ms)) => 1.0 - step_ms * 1e3 / (PACE_MARGIN * tpot_us as f64),
            None => 1.0 - 1.0 / USUAL_STEPS,
        }
    }

    /// Whether protected streams run here, and the batch alone uses up their time per token.
    pub(crate) fn is_strained(&self, pace: StreamPace) -> bool {
        self.has_streams(pace) && self.prompt_share(pace) <= 0.0
    }

    /// The time until the protected streams have made up for their stalls, in microseconds.
    pub(crate) fn recovery_us(&self, now: Mono, pace: StreamPace) -> u64 {
        if self.has_streams(pace) { self.turns.recovered_at.ms_since(now) * 1_000 } else { 0 }
    }

    /// Whether the streams would keep their pace if a prompt stalled them for this long now.
    pub(crate) fn has_slack(&self, now: Mono, pace: StreamPace, stall_us: u64) -> bool {
        if self.batch_size() == 0 {
            return true;
        }
        let Some(step_ms) = self.load.token_time_ms else { return false };
        let allowed_us = pace.tpot_us.map_or(USUAL_STEPS * step_ms * 1e3, |tpot_us| PACE_MARGIN * tpot_us as f64);
        (stall_us + self.recovery_us(now, pace)) as f64 <= RECOVERY_TOKENS * (allowed_us - step_ms * 1e3)
    }

    /// Records that a prompt is about to stall the endpoint's streams for this long.
    pub(crate) fn record_stall(&mut self, now: Mono, pace: StreamPace, stall_us: u64) {
        if self.has_streams(pace) {
            let ms = stall_us as f64 / 1e3 / self.prompt_share(pace).max(MIN_PROMPT_SHARE);
            let recovered_at = self.turns.recovered_at.max(now).plus_ms(ms as u64);
            self.turns.recovered_at = recovered_at.min(now.plus_ms(MAX_RECOVERY_MS));
        }
    }
}
