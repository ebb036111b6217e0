//! Sends the prefill leg, and then the decode leg.

use std::sync::Arc;

use futures_util::future::OptionFuture;
use seam_engines::signals::PromptCounts;
use seam_router::{Cause, Leg, Phase, PlacementQuery, StepResult, Target, Usage};

use super::super::agent_call::AgentCall;
use super::super::call::{CallError, Outcome, OwnedCall};
use super::super::kv::{HeldKv, KvOffer, SIDE_CHANNEL};
use super::super::kv_leg::load_from_cache;
use super::super::leases::Placed;
use super::lingering::Lingering;
use super::{Attempt, Next, Proxy, await_placement};

impl Proxy {
    /// Sends the prefill leg. While the leg runs, this also asks for a decode host if `query` is set, and keeps
    /// renewing the lease on the decode host.
    pub(super) async fn prefill(
        &mut self,
        attempt: Attempt<'_>,
        prefill: Target,
        query: Option<PlacementQuery>,
    ) -> Next {
        self.set_phase(Some(Phase::Prefill));
        let returns_offer = prefill.engine.pairing.connector.returns_parameters();
        let asks = query.is_some();
        let mut held = self.placement.take().map(|held| Placed::from(Ok(held)));
        let mut placing = query.and_then(|query| self.place(attempt, &prefill, query));
        let outcome = {
            let leg =
                self.gateway.handle.kv_legs.track_future(compute(self.owned_call(attempt, &prefill), returns_offer));
            let mut prefilling = Lingering::new(leg, returns_offer, self.gateway.cores.runtime.clone());
            loop {
                let leased =
                    held.as_ref().and_then(|held| held.result.as_ref().ok()).filter(|it| it.placement.lease.is_some());
                let ttl = leased.map(|held| held.ttl);
                let renewal = async { tokio::time::sleep(ttl.unwrap_or_default() / 2).await };
                tokio::select! {
                    outcome = &mut prefilling => break outcome,
                    Some(placed) = OptionFuture::from(placing.as_mut().map(AgentCall::response)) => held = Some(placed),
                    () = renewal, if ttl.is_some() => {
                        if let Some(Placed { result: Ok(held), .. }) = &held {
                            held.renew();
                        }
                    }
                }
            }
        };
        match outcome {
            Ok(Outcome::Served((counts, kv))) => {
                let counts = counts.map(|counts| self.without_slices(counts));
                if prefill.engine.pairing.connector.protocol().counts_fetched_as_cached
                    && !self.follows_slices
                    && !kv.as_ref().is_some_and(|kv| kv.offer.has_cache_hits())
                {
                    self.prefill_counts = counts;
                }
                self.kv = kv;
                if let Some(counts) = counts {
                    self.record_usage(Usage::of(self.route, counts));
                }
                if asks && held.is_none() {
                    held = Some(Box::pin(await_placement(placing)).await);
                }
                Next::Report(StepResult::Prefilled(held.map(|placed| self.hold(placed))))
            }
            Ok(Outcome::ClientError(response)) => Next::ClientError(response),
            Err(error) => Next::Report(StepResult::PrefillFailed(self.keep_error(error))),
        }
    }

    /// Sends the decode leg.
    pub(super) async fn decode(
        &mut self,
        attempt: Attempt<'_>,
        prefill: &Target,
        decode: &Target,
        is_placed: bool,
    ) -> Next {
        self.set_phase(Some(Phase::Answering));
        let offer = self.kv.as_ref().map(|kv| &kv.offer);
        if let Some(address) =
            offer.and_then(|offer| offer.unreachable_address(&prefill.engine.url, &decode.engine.url))
        {
            let detail = format!(
                "{}: the engine offers its KV cache at {address}, which other hosts cannot reach; {SIDE_CHANNEL}",
                prefill.engine.name
            );
            return Next::Report(StepResult::Failed(Cause::KvUnreachable.because(detail)));
        }
        self.activate_lease(is_placed);
        let outcome = match self.kv.take() {
            Some(kv) => {
                let fetched = Box::pin(kv.fetch(self.owned_call(attempt, decode))).await;
                self.kv = fetched.kv;
                fetched.outcome
            }
            None => Box::pin(load_from_cache(self.owned_call(attempt, decode))).await,
        };
        self.on_response(decode, outcome)
    }
}

/// Runs a prefill leg, and returns its usage and a guard for its KV cache. Dropping the guard unused frees the cache.
async fn compute(
    owned: Arc<OwnedCall>,
    returns_offer: bool,
) -> Result<Outcome<(Option<PromptCounts>, Option<HeldKv>)>, CallError> {
    let response = match owned.call().prefill(if returns_offer { Leg::Prefill } else { Leg::PrefillToCache }).await? {
        Outcome::Served(response) => response,
        Outcome::ClientError(response) => return Ok(Outcome::ClientError(response)),
    };
    let offer = returns_offer.then(|| KvOffer::parse(&response)).transpose()?;
    let counts = offer.as_ref().map_or_else(|| PromptCounts::find(&response), |offer| offer.counts);
    Ok(Outcome::Served((counts, offer.map(|offer| HeldKv::new(offer, owned)))))
}
