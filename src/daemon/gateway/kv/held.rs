//! Makes a decode engine fetch a KV cache, and frees the cache if no engine fetches it.

use std::sync::Arc;
use std::time::Duration;

use futures_util::FutureExt;
use seam_engines::Features;
use seam_router::{EndpointId, Leg, Request};
use tokio::time::{sleep, timeout};

use super::super::call::{CallError, Outcome, OwnedCall, Started};
use super::super::kv_leg::{Arrival, KvLeg};
use super::{KV_EXPIRY, KvOffer};

/// The time within which a failed KV fetch shows up in a poll of the engine.
const FAILURE_SHOWS_AFTER: Duration = Duration::from_millis(1_500);
/// A model name that no engine serves, as a JSON string. A decode engine rejects a leg with this name, and the leg's KV
/// cache is then freed without a transfer.
const UNKNOWN_MODEL: &str = r#""seam-frees-this-kv-cache""#;

/// A guard for a KV offer. If the guard is dropped while the prefill engine still holds the KV cache, it asks a decode
/// engine to free the cache.
pub(in crate::gateway) struct HeldKv {
    pub(in crate::gateway) offer: Arc<KvOffer>,
    prefill: Arc<OwnedCall>,
    /// The decode rank that may already have fetched the KV cache. It is remembered because the cache must not be
    /// fetched twice: a second fetch could return another prompt's cache.
    sent_to: Option<EndpointId>,
    has_response: bool,
}

/// The outcome of a decode leg.
pub(in crate::gateway) struct Fetched {
    pub(in crate::gateway) outcome: Result<Outcome<Started>, CallError>,
    /// The KV cache, if the offer never reached the decode engine. Another decode engine can then still use it.
    pub(in crate::gateway) kv: Option<HeldKv>,
}

impl Arrival for Fetched {
    fn has_arrived(&self) -> bool {
        self.outcome.has_arrived()
    }
}

impl HeldKv {
    pub(in crate::gateway) fn new(offer: KvOffer, prefill: Arc<OwnedCall>) -> Self {
        Self { offer: Arc::new(offer), prefill, sent_to: None, has_response: false }
    }

    /// Sends the decode leg. The leg owns the KV cache, so that nothing frees the cache while the engine reads it.
    pub(in crate::gateway) async fn fetch(self, decode: Arc<OwnedCall>) -> Fetched {
        let leg = KvLeg::new(decode.clone(), self.send(decode.clone()));
        let watched = decode.call().with_handover().unless_lost(leg.map(Ok)).await;
        watched.unwrap_or_else(|error| Fetched { outcome: Err(error), kv: None })
    }

    async fn send(mut self, decode: Arc<OwnedCall>) -> Fetched {
        self.sent_to = Some(decode.target.endpoint);
        let outcome = decode.unwatched().start(self.offer.leg()).await;
        match &outcome {
            Ok(Outcome::Served(started)) if started.is_schema_error() => self.sent_to = None,
            Ok(Outcome::Served(_)) => self.has_response = true,
            Err(error) if error.is_unsent() => self.sent_to = None,
            Ok(Outcome::ClientError(_)) | Err(_) => {}
        }
        Fetched { outcome, kv: if self.sent_to.is_none() { Some(self) } else { None } }
    }
}

impl Drop for HeldKv {
    fn drop(&mut self) {
        let cores = &self.prefill.gateway.cores;
        let source = self.prefill.target.endpoint;
        let leftover = || Leftover { offer: self.offer.clone(), prefill: self.prefill.clone() };
        match self.sent_to {
            None => _ = self.prefill.gateway.handle.kv_legs.spawn_on(leftover().discard(), &cores.runtime),
            Some(decode) if cores.router.read(|fleet, _| fleet.has_had_trouble(source, decode)) => {
                cores.runtime.spawn(leftover().free_after_failure(decode, self.has_response));
            }
            Some(_) => {}
        }
    }
}

/// A KV cache that no request needs any more.
struct Leftover {
    offer: Arc<KvOffer>,
    prefill: Arc<OwnedCall>,
}

impl Leftover {
    /// Builds the call to a decode engine that would free the KV cache. Also returns whether that engine can free the
    /// cache by rejecting the call, which needs no transfer.
    fn discarder(&self) -> Option<(OwnedCall, bool)> {
        let OwnedCall { gateway, target: prefill, request, .. } = &*self.prefill;
        let (target, can_reject) = gateway.cores.router.read(|fleet, _| {
            let target = fleet.placer().discarder(&request.demand, prefill.endpoint)?;
            let can_reject = fleet.engines.frees_by_rejection(&request.demand, target.endpoint.engine);
            Some((target, can_reject))
        })?;
        if self.offer.unreachable_address(&prefill.engine.url, &target.engine.url).is_some() {
            return None;
        }
        Some((self.prefill.for_cleanup(target), can_reject))
    }

    /// Frees a KV cache that no decode engine has been offered.
    async fn discard(self) {
        let Some((mut call, can_reject)) = self.discarder() else { return };
        let from = self.prefill.target.endpoint;
        let to = call.target.endpoint;
        if can_reject && call.gateway.cores.router.read(|fleet, _| fleet.troubled_path(from, to).is_some()) {
            return self.free_by_rejection(call).await;
        }
        // If the engine would reject this request with a limit of one output token, open a stream instead, and close it
        // after its first token.
        let needs_output = call.request.demand.features.intersects(Features::NEED_OUTPUT);
        if needs_output {
            call.request = Arc::new(Request::clone(&call.request).with_field("stream", "true"));
        }
        let call = Arc::new(call);
        let leg = KvLeg::new(call.clone(), async move {
            if needs_output {
                return call.unwatched().start(self.offer.leg()).await.is_ok();
            }
            let leg = Leg::Discard { parameters: &self.offer.parameters, tokens: self.offer.tokens.as_ref() };
            call.unwatched().read_whole(leg).await.is_ok()
        });
        _ = timeout(KV_EXPIRY, leg).await;
    }

    /// Frees a KV cache after its fetch over a bad path was interrupted or failed. The prefill engine is not notified
    /// of such a failure, so it would otherwise keep the cache.
    async fn free_after_failure(self, decode: EndpointId, has_response: bool) {
        sleep(FAILURE_SHOWS_AFTER).await;
        let source = self.prefill.target.endpoint;
        if (!has_response
            || self
                .prefill
                .gateway
                .cores
                .router
                .read(|fleet, _| fleet.troubled_path(source, decode).is_some_and(|it| it.is_failing())))
            && let Some((call, true)) = self.discarder()
        {
            self.free_by_rejection(call).await;
        }
    }

    async fn free_by_rejection(&self, mut call: OwnedCall) {
        call.request = Arc::new(Request::clone(&call.request).with_field("model", UNKNOWN_MODEL));
        let leg = Leg::Discard { parameters: &self.offer.parameters, tokens: None };
        _ = timeout(KV_EXPIRY, call.call().read_whole(leg)).await;
    }
}
