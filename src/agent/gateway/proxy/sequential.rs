//! Sends the prefill leg, and then the decode leg.

use std::pin::pin;

use futures_util::future::OptionFuture;

use super::super::call::Outcome;
use super::super::kv::{HeldKv, KvOffer, SIDE_CHANNEL};
use super::super::transfers::TimedTransfer;
use super::{Attempt, Next, Proxy};
use crate::cores::routing::{Cause, Leg, Phase, PlacementQuery, StepResult, Target};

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
        let (asks, mut held) = (query.is_some(), self.placement.take().map(Ok));
        let mut response = None;
        let outcome = {
            let call = self.call(attempt, &prefill);
            let mut prefilling = pin!(call.prefill(if returns_offer { Leg::Prefill } else { Leg::PrefillToCache }));
            let mut placing = OptionFuture::from(query.map(|query| Box::pin(self.place(attempt, &prefill, query))));
            let outcome = loop {
                let leased =
                    held.as_ref().and_then(|held| held.as_ref().ok()).filter(|it| it.placement.lease.is_some());
                let ttl = leased.map(|held| held.ttl);
                let renewal = async { tokio::time::sleep(ttl.unwrap_or_default() / 2).await };
                tokio::select! {
                    outcome = &mut prefilling => break outcome,
                    placed = &mut placing, if asks && held.is_none() => held = placed,
                    () = renewal, if ttl.is_some() => {
                        if let Some(Ok(held)) = &held {
                            held.renew();
                        }
                    }
                }
            };
            if let Ok(Outcome::Served(body)) = &outcome {
                response = Some(body.clone());
            }
            // Wrap the offer in `HeldKv` now, so that the KV cache is freed even if the client disconnects during the
            // next await.
            let outcome = outcome.and_then(|outcome| match outcome {
                Outcome::Served(response) if returns_offer => Ok(Outcome::Served(Some(HeldKv {
                    offer: Some(KvOffer::parse(&response)?),
                    gateway: self.gateway.clone(),
                    prefill: prefill.clone(),
                    request: attempt.request.clone(),
                    caller: self.caller.clone(),
                    attempt: attempt.name.to_owned(),
                }))),
                Outcome::Served(_) => Ok(Outcome::Served(None)),
                Outcome::ClientError(response) => Ok(Outcome::ClientError(response)),
            });
            if asks && held.is_none() {
                held = placing.await;
            }
            outcome
        };
        match outcome {
            Ok(Outcome::Served(kv)) => {
                self.kv = kv;
                self.read_usage(&response.unwrap_or_default());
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
        // Use the offer only once: after an engine may have fetched the KV cache, a second fetch could return another
        // prompt's cache.
        let offer = self.kv.as_mut().and_then(|kv| kv.offer.take());
        let leg = offer.as_ref().map_or(Leg::Aggregated, KvOffer::leg);
        let (router, demand) = (&self.gateway.cores.router, &attempt.request.demand);
        let transfer = router.read_router(|router| router.fleet().transfer(demand, prefill, &decode.engine.name));
        let mut timed = TimedTransfer::begin(&self.gateway, transfer);
        let outcome = self.call(attempt, decode).start(leg).await;
        match (&outcome, &mut self.kv) {
            (Ok(Outcome::Served(started)), Some(kv)) if started.is_schema_error() => kv.offer = offer,
            (Ok(Outcome::Served(started)), _) => timed.end(started.tokens),
            // The engine has not seen the offer, so another one can still use it.
            (Err(error), Some(kv)) if error.failure.cause == Cause::Connect => kv.offer = offer,
            _ => {}
        }
        drop(timed);
        self.on_response(decode, outcome)
    }
}
