//! Sends the prefill leg, and then the decode leg.

use futures_util::future::OptionFuture;

use super::super::agent_call::AgentCall;
use super::super::call::{CallError, Outcome};
use super::super::kv::{HeldKv, KvOffer, KvOwner, SIDE_CHANNEL};
use super::super::leases::Placed;
use super::handover::OwnedCall;
use super::{Attempt, Next, Proxy, await_placement};
use crate::cores::routing::{Cause, Leg, Phase, PlacementQuery, StepResult, Target, Usage};

impl Proxy {
    /// Sends the prefill leg. Meanwhile it asks for a decode host if there is a `query`, and renews the lease.
    pub(super) async fn prefill(
        &mut self,
        attempt: Attempt<'_>,
        prefill: Target,
        query: Option<PlacementQuery>,
    ) -> Next {
        self.set_phase(Some(Phase::Prefill));
        let returns_offer = prefill.engine.pairing.connector.returns_parameters();
        let (asks, mut held) = (query.is_some(), self.placement.take().map(|held| Placed::from(Ok(held))));
        let mut placing = query.and_then(|query| self.place(attempt, &prefill, query));
        let outcome = {
            let mut prefilling = self.run_leg((attempt, &prefill), returns_offer, |call| compute(call, returns_offer));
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
            Ok(Outcome::Served((usage, kv))) => {
                self.kv = kv;
                if let Some(usage) = usage {
                    self.record_usage(usage);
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
        let offer = self.kv.as_ref().and_then(|kv| kv.offer.as_ref());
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
        let offer = self.kv.as_mut().and_then(|kv| kv.send_to(decode));
        let started = self.run_leg((attempt, decode), offer.is_some(), |owned| async move {
            owned.call().with_handover().start(offer.as_deref().map_or(Leg::Aggregated, KvOffer::leg)).await
        });
        let outcome = started.await;
        match (&outcome, &mut self.kv) {
            (Ok(Outcome::Served(started)), Some(kv)) if started.is_schema_error() => kv.take_back(),
            (Ok(Outcome::Served(_)), Some(kv)) => kv.has_response = true,
            (Err(error), Some(kv)) if error.is_unsent() => kv.take_back(),
            _ => {}
        }
        self.on_response(decode, outcome)
    }
}

/// Returns the usage of a prefill leg with its KV cache, which is freed if nobody takes it.
async fn compute(owned: OwnedCall, returns_offer: bool) -> Result<Outcome<(Option<Usage>, Option<HeldKv>)>, CallError> {
    let response = match owned.call().prefill(if returns_offer { Leg::Prefill } else { Leg::PrefillToCache }).await? {
        Outcome::Served(response) => response,
        Outcome::ClientError(response) => return Ok(Outcome::ClientError(response)),
    };
    let offer = returns_offer.then(|| KvOffer::parse(&response)).transpose()?;
    let OwnedCall { gateway, target: prefill, request, caller, attempt, .. } = owned;
    let usage = match &offer {
        Some(offer) => offer.counts.map(|counts| Usage::of(request.demand.route, counts)),
        None => Usage::find(request.demand.route, &response),
    };
    let held = offer.map(|offer| HeldKv::new(Some(offer), KvOwner { gateway, prefill, request, caller, attempt }));
    Ok(Outcome::Served((usage, held)))
}
