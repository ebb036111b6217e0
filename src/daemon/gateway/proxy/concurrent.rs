//! Performs an attempt whose prefill and decode legs are sent at once.

use bytes::Bytes;
use seam_engines::signals::{PromptCounts, prefill_transfer_ms};
use seam_router::{Failure, Input, Phase, StepResult, Target, Usage};

use super::super::call::Outcome;
use super::super::concurrent_legs::{Pair, Stopped, build_legs};
use super::{Attempt, Next, Proxy};

impl Proxy {
    pub(super) async fn concurrent(
        &mut self,
        attempt: Attempt<'_>,
        prefill: &Target,
        decode: &Target,
        is_placed: bool,
    ) -> Next {
        self.set_phase(Some(Phase::Prefill));
        let send_queue = self.gateway.cores.router.read(|fleet, _| fleet.send_queue_of_request(self.id));
        let Some(legs) = build_legs(prefill, send_queue) else {
            return Next::Report(StepResult::PrefillFailed(Failure::no_kv()));
        };
        self.activate_lease(is_placed);
        let pair = Pair { prefill: self.owned_call(attempt, prefill), decode: self.owned_call(attempt, decode), legs };
        let on_prefilled = |response: &Bytes| {
            if let Some(counts) = PromptCounts::find(response).map(|counts| self.without_slices(counts)) {
                self.tokens.count_cache_hits(Usage::of(self.route, counts));
                if prefill.engine.pairing.connector.protocol().counts_fetched_as_cached {
                    self.prefill_counts = Some(counts);
                }
            }
            if let Some(ms) = prefill_transfer_ms(response) {
                self.gateway.cores.router.step(Input::TransferTime(self.id, ms));
                if let Some(clock) = &mut self.clock {
                    clock.prefill_transfer_ms = Some(ms as f64);
                }
            }
            self.gateway.cores.router.step(Input::PrefillDone(self.id));
            self.set_phase(Some(Phase::Answering));
            self.set_stage(Some(self.transfer_stage()));
        };
        match pair.exchange(on_prefilled).await {
            Ok(started) => self.on_response(decode, Ok(Outcome::Served(started))),
            Err(Stopped::PrefillRejected(response) | Stopped::DecodeRejected(response)) => Next::ClientError(response),
            Err(Stopped::Prefill(error)) => Next::Report(StepResult::PrefillFailed(self.keep_error(error))),
            Err(Stopped::Decode(error)) => self.on_response(decode, Err(error)),
        }
    }
}
