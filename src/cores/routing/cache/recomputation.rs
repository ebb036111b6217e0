//! Measures the time that requests lose because evicted prompts are computed again. Making cold prompts wait can save
//! only that time, so it also limits their wait.

use crate::cores::routing::engines::{Endpoint, EndpointId, Engines};
use crate::cores::routing::queue::Backlogs;
use crate::cores::routing::request::RequestProfile;

impl Endpoint {
    /// The time that the endpoint needs to compute this many prompt tokens, in milliseconds.
    pub(super) fn prefill_ms(&self, tokens: u64) -> f64 {
        tokens as f64 * self.pace.usual_us as f64 / 1e3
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
    /// Records that a new request makes an endpoint compute evicted tokens again. That delays the request itself, the
    /// others on the endpoint, and the endpoint's share of those that wait in the gateway for capacity. Deferred prompts
    /// do not count, because their wait must not justify itself.
    pub(super) fn record_recomputation(&mut self, id: EndpointId, tokens: u64, backlogs: &Backlogs) {
        let Some(engine) = self.by_id(id.engine) else { return };
        let backlog = engine.base_model().and_then(|model| backlogs.get(model));
        let queued = backlog.map_or(0, |it| it.requests.saturating_sub(it.deferred));
        let endpoints: usize = self.iter().filter(|it| it.is_peer_of(engine)).map(|it| it.endpoints.len()).sum();
        let Some(endpoint) = self.endpoint_mut(id) else { return };
        let work = endpoint.work();
        let others = f64::from(work.responses) + f64::from(work.prefills) + queued as f64 / endpoints.max(1) as f64;
        endpoint.young.lost_ms += endpoint.prefill_ms(tokens) * (1.0 + others);
    }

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
