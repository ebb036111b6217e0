//! Measures the time that requests lose because evicted prompts are computed again. Making cold prompts wait can save
//! only that time, so it also limits their wait.

use crate::engines::{Endpoint, Engines};
use crate::request::RequestProfile;

/// The number of later prompts that a recomputation is assumed to delay, for each prompt of the endpoint's current busy
/// period. It is high because a saturated prefill engine that begins to thrash does not catch up again. With a weight of
/// 3, the simulator's coding agents lose 6 % of their turns on such engines.
const BUSY_WEIGHT: f64 = 8.0;

impl Endpoint {
    /// The time that the endpoint needs to compute this many prompt tokens, in milliseconds.
    pub(super) fn prefill_ms(&self, tokens: u64) -> f64 {
        tokens as f64 * self.pace.usual_us as f64 / 1e3
    }

    /// Records a new prompt, which makes the endpoint compute this many evicted tokens again. That delays the request
    /// itself, the others on the endpoint, and all prompts that arrive before the endpoint has caught up.
    pub(super) fn record_prompt(&mut self, recomputed_tokens: u64) {
        let busy_prompts = if self.queued_tokens() > 0 { self.young.busy_prompts.saturating_add(1) } else { 0 };
        let work = self.work();
        let delayed =
            1.0 + f64::from(work.responses) + f64::from(work.prefills) + f64::from(busy_prompts) * BUSY_WEIGHT;
        self.young.lost_ms += self.prefill_ms(recomputed_tokens) * delayed;
        self.young.busy_prompts = busy_prompts;
    }

    /// Lets the lost time decay. Its half-life is the time in which thrashing would replace the whole cache.
    pub(super) fn fade_lost_time(&mut self, elapsed_ms: f64) {
        if self.young.lost_ms > 0.0 {
            let left_ms = self.young.lost_ms * libm::exp2(-elapsed_ms / self.fill_ms().max(1.0));
            self.young.lost_ms = if left_ms < 1.0 { 0.0 } else { left_ms };
        }
    }
}

impl Engines {
    /// The longest wait for cache space that is worth its cost, in milliseconds. It is the time to recompute what the
    /// prompt would evict, plus the time that the requests of an average endpoint have lately lost to recomputation.
    /// Each of the `gateways` measures only the recomputation of its own requests.
    pub(crate) fn justified_wait_ms(&self, demand: &RequestProfile, gateways: usize) -> u64 {
        let mut total_ms = 0.0;
        let mut endpoints = 0_u32;
        for engine in self.iter().filter(|engine| engine.serves(demand)) {
            for endpoint in engine.endpoints.iter().filter(|endpoint| endpoint.young.limit.is_some()) {
                total_ms += endpoint.prefill_ms(demand.tokens) + endpoint.young.lost_ms * gateways as f64;
                endpoints += 1;
            }
        }
        (total_ms / f64::from(endpoints.max(1))) as u64
    }
}
