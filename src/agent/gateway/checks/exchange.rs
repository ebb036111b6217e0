//! One request of a check, sent as a client's would be: through the same legs and connections, but past the router, so
//! that it is neither queued nor retried nor counted.

use std::sync::Arc;

use axum::http::header::CONTENT_TYPE;
use axum::http::{HeaderMap, HeaderValue};
use serde_json::Value;
use tokio::time::Instant;

use super::super::call::{Call, CallError, Outcome, Started};
use super::super::caller::Caller;
use super::super::concurrent_legs::{Pair, Stopped, build_legs};
use super::super::kv::{HeldKv, KvOffer};
use super::super::probes::Timing;
use super::super::state::Gateway;
use super::super::transfers::TimedTransfer;
use crate::cores::routing::{Cause, Class, Input, Leg, Request, Route, Subject, Target, Transfer};
use crate::engines::EngineKind;
use crate::engines::copy_prompt::{OUTPUT_TOKENS, REQUEST_ID_PREFIX, output_text};

/// The text of a response, and its times.
pub(super) type Output = Result<(String, Timing), NoOutput>;

/// Why a prompt got no output.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum NoOutput {
    Rejected,
    Late,
    Overloaded,
    /// It failed in a way that no crash under it would cause.
    Unserved,
    Broken,
}

pub(super) struct Exchange<'a> {
    gateway: &'a Arc<Gateway>,
    caller: Arc<Caller>,
    request: Arc<Request>,
    name: String,
}

impl<'a> Exchange<'a> {
    pub(super) fn new(gateway: &'a Arc<Gateway>, route: Route, body: &Value) -> Result<Self, NoOutput> {
        let request = Request::parse(route, body.to_string().into()).map_err(|_| NoOutput::Rejected)?;
        let name = format!("{REQUEST_ID_PREFIX}{:016x}", getrandom::u64().unwrap_or_default());
        let caller = Caller {
            headers: HeaderMap::from_iter([(CONTENT_TYPE, HeaderValue::from_static("application/json"))]),
            line: None,
            // A caller with a name is sent with the engine's own key.
            name: Some(name.clone()),
            label: None,
            client: 0,
            id: Some(name.clone()),
            workload: gateway.default_workload(),
            class: Class::FIRST,
            arrived: gateway.cores.clock.now(),
            deadline: None,
            calls: None,
            prefilled: None,
            _place: Arc::new(gateway.in_flight.claim(0)),
        };
        Ok(Self { gateway, caller: Arc::new(caller), request: Arc::new(request), name })
    }

    /// Returns the output. `is_timed` says whether a KV transfer counts as a sample of its pair's path.
    pub(super) async fn send(self, Subject { prefill, target }: &Subject<Target>, is_timed: bool) -> Output {
        if let Some(mut log) = self.gateway.probe_log() {
            log.prompts += 1;
        }
        let (sent_at, started) = match prefill {
            None => (Instant::now(), served(self.call(target).start_successfully(Leg::Aggregated).await)?),
            Some(prefill) if prefill.engine.pairing.connector.is_concurrent() => {
                (Instant::now(), self.concurrent(prefill, target).await?)
            }
            Some(prefill) => self.sequential(prefill, target, is_timed).await?,
        };
        let first_token_ms = sent_at.elapsed().as_secs_f64() * 1e3;
        let first_token = (Instant::now(), count_events(started.first.as_ref().and_then(|it| it.data_ref())));
        let response = self.call(target).finish(started).await.map_err(failed)?;
        let token_ms = token_ms(first_token, count_events(Some(&response)));
        // Other kinds of engines have this time in their metrics.
        if let Some(ms) = token_ms.filter(|_| target.engine.kind == Some(EngineKind::FALLBACK)) {
            self.gateway.cores.router.step(Input::TokenTime(target.endpoint, (ms * 100.0).round() / 100.0));
        }
        let text = output_text(&response, self.request.demand.route == Route::Chat).ok_or(NoOutput::Broken)?;
        Ok((text, Timing { first_token_ms, token_ms }))
    }

    fn call<'b>(&'b self, target: &'b Target) -> Call<'b> {
        Call::new(self.gateway, target, &self.request, &self.caller, &self.name)
    }

    /// Also returns the time at which the decode leg was sent.
    async fn sequential(
        &self,
        prefill: &Target,
        decode: &Target,
        is_timed: bool,
    ) -> Result<(Instant, Started), NoOutput> {
        let returns_offer = prefill.engine.pairing.connector.returns_parameters();
        let leg = if returns_offer { Leg::Prefill } else { Leg::PrefillToCache };
        let response = served(self.call(prefill).prefill(leg).await)?;
        let mut held = HeldKv {
            offer: returns_offer.then(|| KvOffer::parse(&response)).transpose().map_err(|_| NoOutput::Unserved)?,
            gateway: self.gateway.clone(),
            prefill: prefill.clone(),
            request: self.request.clone(),
            caller: self.caller.clone(),
            attempt: self.name.clone(),
        };
        if held
            .offer
            .as_ref()
            .is_some_and(|it| it.unreachable_address(&prefill.engine.url, &decode.engine.url).is_some())
        {
            return Err(NoOutput::Unserved);
        }
        let mut timed = is_timed.then(|| {
            let demand = &self.request.demand;
            let transfer =
                self.gateway.cores.router.read(|fleet, _| fleet.transfer(demand, prefill, &decode.engine.name));
            TimedTransfer::begin(self.gateway, Transfer { new_bytes: transfer.bytes, ..transfer })
        });
        let offer = held.offer.take();
        let leg = offer.as_ref().map_or(Leg::Aggregated, KvOffer::leg);
        let sent_at = Instant::now();
        let outcome = self.call(decode).start_successfully(leg).await;
        match &outcome {
            Ok(Outcome::Served(started)) => timed.iter_mut().for_each(|timed| timed.end(started.tokens)),
            // The engine has not seen the offer, so another has to free its KV cache.
            Err(error) if error.failure.cause == Cause::Connect => held.offer = offer,
            Ok(Outcome::ClientError(_)) | Err(_) => {}
        }
        Ok((sent_at, served(outcome)?))
    }

    async fn concurrent(&self, prefill: &Target, decode: &Target) -> Result<Started, NoOutput> {
        let pair = Pair {
            gateway: self.gateway.clone(),
            caller: self.caller.clone(),
            request: self.request.clone(),
            number: None,
            name: self.name.clone(),
            prefill: prefill.clone(),
            legs: build_legs(prefill).ok_or(NoOutput::Unserved)?,
            needs_new_connection: false,
        };
        pair.exchange(decode, |_| ()).await.map_err(|stopped| match stopped {
            Stopped::Prefill(error) | Stopped::Decode(error) => failed(error),
            Stopped::PrefillRejected(_) | Stopped::DecodeRejected(_) => NoOutput::Rejected,
        })
    }
}

/// The time per token of a response that has just ended, if its tokens came one by one. `since` is the time of its first
/// bytes, which had `first` events.
fn token_ms((since, first): (Instant, usize), events: usize) -> Option<f64> {
    (first == 1 && events >= OUTPUT_TOKENS).then(|| since.elapsed().as_secs_f64() * 1e3 / (OUTPUT_TOKENS - 1) as f64)
}

fn count_events(stream: Option<&bytes::Bytes>) -> usize {
    stream.map_or(0, |stream| memchr::memmem::find_iter(stream, "data: {").count())
}

fn served<T>(outcome: Result<Outcome<T>, CallError>) -> Result<T, NoOutput> {
    match outcome.map_err(failed)? {
        Outcome::Served(served) => Ok(served),
        Outcome::ClientError(_) => Err(NoOutput::Rejected),
    }
}

fn failed(error: CallError) -> NoOutput {
    // 501 is how some servers say that their model generates no text.
    match error.failure.cause {
        _ if error.response.is_some_and(|response| response.status() == 501) => NoOutput::Rejected,
        Cause::Disconnected | Cause::ServerError => NoOutput::Broken,
        Cause::Overloaded => NoOutput::Overloaded,
        _ => NoOutput::Unserved,
    }
}
