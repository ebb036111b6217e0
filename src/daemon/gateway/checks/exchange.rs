//! Sends one request of an output check or a test transfer. It uses the same legs and connections as a client's
//! request, but bypasses the router, so it is not queued, retried or counted.

use std::sync::Arc;

use axum::http::header::CONTENT_TYPE;
use axum::http::{HeaderMap, HeaderValue};
use seam_engines::EngineKind;
use seam_engines::connector::{Connector, LegFields};
use seam_engines::copy_prompt::{OUTPUT_TOKENS, REQUEST_ID_PREFIX, output_text};
use seam_engines::signals::{PromptCounts, Scanner, prefill_transfer_ms};
use seam_router::{Cause, CheckTarget, Class, Input, Leg, Request, Route, Target, TestEvent};
use seam_types::sse;
use serde_json::Value;
use tokio::time::Instant;

use super::super::call::{Call, CallError, Outcome, OwnedCall, Started};
use super::super::caller::Caller;
use super::super::concurrent_legs::{Pair, Stopped, build_legs};
use super::super::kv::{HeldKv, KvOffer};
use super::super::kv_leg::load_from_cache;
use super::super::probes::Timing;
use super::super::state::Gateway;

/// The text of a response, and its times.
pub(super) type Output = Result<(String, Timing), NoOutput>;

/// Why a prompt got no output.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in crate::gateway) enum NoOutput {
    Rejected,
    Late,
    Overloaded,
    /// The request failed, but not in a way that suggests that the engine crashed while serving it.
    Unserved,
    Broken,
    /// The gateway lacked the resources to send it, which says nothing about the engine.
    Unsent,
}

/// Reports a KV transfer to the router, which times it. If this guard is dropped before the KV cache has arrived, the
/// transfer counts as failed.
pub(in crate::gateway) struct Timed<'a> {
    gateway: &'a Gateway,
    id: u64,
    /// The transfer's start event, or `None` once it has been reported.
    start: Option<TestEvent>,
    has_ended: bool,
}

impl<'a> Timed<'a> {
    pub(in crate::gateway) fn new(gateway: &'a Gateway, legs: &CheckTarget<Target>, tokens: u64) -> Self {
        let id = getrandom::u64().unwrap_or_default();
        let start = Some(TestEvent::Began(legs.ids(), tokens));
        Self { gateway, id, start, has_ended: false }
    }

    fn begin(&mut self) {
        if let Some(start) = self.start.take() {
            self.gateway.cores.router.step(Input::Test(self.id, start));
        }
    }

    fn end(&mut self, event: TestEvent) {
        if !std::mem::replace(&mut self.has_ended, true) {
            // Report the start if that has not happened yet, so that the router also learns of a test whose prefill leg
            // failed.
            self.begin();
            self.gateway.cores.router.step(Input::Test(self.id, event));
        }
    }
}

impl Drop for Timed<'_> {
    fn drop(&mut self) {
        self.end(TestEvent::Failed);
    }
}

pub(in crate::gateway) struct Exchange<'a> {
    gateway: &'a Arc<Gateway>,
    caller: Arc<Caller>,
    request: Arc<Request>,
    name: String,
}

impl<'a> Exchange<'a> {
    pub(in crate::gateway) fn new(gateway: &'a Arc<Gateway>, route: Route, body: &Value) -> Result<Self, NoOutput> {
        let request = Request::parse(route, body.to_string().into()).map_err(|_| NoOutput::Rejected)?;
        let name = format!("{REQUEST_ID_PREFIX}{:016x}", getrandom::u64().unwrap_or_default());
        let caller = Caller {
            headers: HeaderMap::from_iter([(CONTENT_TYPE, HeaderValue::from_static("application/json"))]),
            line: None,
            // Give the caller a name, as an authenticated client has, so that the request is sent with the engine's own
            // API key.
            name: Some(name.clone()),
            uses_gateway_key: true,
            label: None,
            client: 0,
            id: Some(name.clone()),
            workload: gateway.default_workload(),
            class: Class::FIRST,
            definition: None,
            arrived: gateway.cores.clock.now(),
            deadline: None,
            has_salt: false,
            response_owner: None,
            calls: None,
            prefilled: None,
            _place: Arc::new(gateway.in_flight.claim(0)),
        };
        Ok(Self { gateway, caller: Arc::new(caller), request: Arc::new(request), name })
    }

    /// Sends the request, and returns its output. `is_timed` says whether a KV transfer counts as a sample of its
    /// pair's path.
    pub(super) async fn send(self, legs: &CheckTarget<Target>, is_timed: bool) -> Output {
        let target = &legs.target;
        if let Some(mut log) = self.gateway.probe_log() {
            log.prompts += 1;
        }
        let mut timed = None;
        if legs.prefill.is_some() {
            if is_timed {
                timed = Some(Timed::new(self.gateway, legs, self.request.demand.tokens));
            } else {
                self.gateway.cores.router.step(Input::Test(0, TestEvent::Untimed(legs.ids())));
            }
        }
        let (sent_at, started) = self.start(legs, timed, None).await?;
        let first_token_ms = sent_at.elapsed().as_secs_f64() * 1e3;
        let first = started.first.as_ref().and_then(|frame| frame.data_ref());
        let first_token = (Instant::now(), first.map_or(0, |data| sse::count_objects(data)));
        let response = self.call(target).finish(started).await.map_err(failed)?;
        let token_ms = token_ms(first_token, sse::count_objects(&response));
        // Report the time per token only for the fallback kind. Other kinds of engines export it in their metrics.
        if target.engine.kind == Some(EngineKind::FALLBACK)
            && let Some(ms) = token_ms
        {
            self.gateway.cores.router.step(Input::TokenTime(target.endpoint, (ms * 100.0).round() / 100.0));
        }
        let text = output_text(&response, self.request.demand.route == Route::Chat).ok_or(NoOutput::Broken)?;
        Ok((text, Timing { first_token_ms, token_ms }))
    }

    /// Runs a test transfer, in which the decode engine fetches the KV cache of the whole prompt even if it has the
    /// prompt cached.
    pub(in crate::gateway) async fn transfer(
        self,
        legs: &CheckTarget<Target>,
        timed: Timed<'_>,
    ) -> Result<(), NoOutput> {
        let salt = format!(r#""{:016x}""#, getrandom::u64().unwrap_or_default());
        let id = timed.id;
        let (_, started) = self.start(legs, Some(timed), Some(salt)).await?;
        let response = self.call(&legs.target).finish(started).await.map_err(failed)?;
        if let Some(ms) = transfer_ms(legs.target.engine.pairing.connector, &response) {
            self.gateway.cores.router.step(Input::Test(id, TestEvent::Timed(ms.into())));
        }
        Ok(())
    }

    /// Sends the legs, and returns the start of the response with the time at which the last leg was sent. `salt` is
    /// the decode leg's `cache_salt` in JSON.
    async fn start(
        &self,
        CheckTarget { prefill, target }: &CheckTarget<Target>,
        timed: Option<Timed<'_>>,
        salt: Option<String>,
    ) -> Result<(Instant, Started), NoOutput> {
        Ok(match prefill {
            None => (Instant::now(), served(self.call(target).start_successfully(Leg::Aggregated).await)?),
            Some(prefill) if prefill.engine.pairing.connector.is_concurrent() => {
                (Instant::now(), self.concurrent((prefill, target), timed, salt).await?)
            }
            Some(prefill) => self.sequential((prefill, target), timed, salt).await?,
        })
    }

    fn call<'b>(&'b self, target: &'b Target) -> Call<'b> {
        Call::new(self.gateway, target, &self.request, &self.caller, &self.name)
    }

    fn owned_call(&self, target: &Target) -> OwnedCall {
        OwnedCall {
            gateway: self.gateway.clone(),
            target: target.clone(),
            request: self.request.clone(),
            caller: self.caller.clone(),
            attempt: self.name.clone(),
            needs_new_connection: false,
            number: None,
            stall: None,
            _lease: None,
        }
    }

    async fn sequential(
        &self,
        (prefill, decode): (&Target, &Target),
        mut timed: Option<Timed<'_>>,
        salt: Option<String>,
    ) -> Result<(Instant, Started), NoOutput> {
        let returns_offer = prefill.engine.pairing.connector.returns_parameters();
        let leg = if returns_offer { Leg::Prefill } else { Leg::PrefillToCache };
        let response = served(self.call(prefill).prefill(leg).await)?;
        let offer = returns_offer.then(|| KvOffer::parse(&response)).transpose().map_err(|_| NoOutput::Unserved)?;
        let held = offer.map(|offer| HeldKv::new(offer, self.owned_call(prefill).into()));
        if held
            .as_ref()
            .is_some_and(|it| it.offer.unreachable_address(&prefill.engine.url, &decode.engine.url).is_some())
        {
            return Err(NoOutput::Unserved);
        }
        let mut call = self.owned_call(decode);
        if let Some(salt) = salt {
            call.request = Arc::new(Request::clone(&self.request).with_field("cache_salt", salt));
        }
        if let Some(timed) = &mut timed {
            timed.begin();
        }
        let sent_at = Instant::now();
        let started = served(match held {
            Some(held) => held.fetch(call.into()).await.outcome,
            None => load_from_cache(call.into()).await,
        })?;
        if !started.parts.status.is_success() {
            return Err(NoOutput::Rejected);
        }
        if let Some(timed) = &mut timed {
            timed.end(TestEvent::Arrived);
        }
        Ok((sent_at, started))
    }

    async fn concurrent(
        &self,
        (prefill, decode): (&Target, &Target),
        mut timed: Option<Timed<'_>>,
        salt: Option<String>,
    ) -> Result<Started, NoOutput> {
        let prefill_awaits_transfer = prefill.engine.pairing.connector.protocol().prefill_awaits_transfer;
        if prefill_awaits_transfer && let Some(timed) = timed.as_mut() {
            timed.begin();
        }
        let test = timed.as_ref().map(|timed| timed.id);
        let ends = CheckTarget::split(prefill.endpoint, decode.endpoint);
        let send_queue = self.gateway.cores.router.read(|fleet, _| fleet.send_queue_of_test(test, ends));
        let mut legs = build_legs(prefill, send_queue).ok_or(NoOutput::Unserved)?;
        if let (Some(salt), LegFields::Unlimited(fields) | LegFields::OneToken(fields)) = (salt, &mut legs.decode) {
            fields.extend([r#","cache_salt":"#, &salt]);
        }
        let pair = Pair { prefill: self.owned_call(prefill).into(), decode: self.owned_call(decode).into(), legs };
        let on_prefilled = |response: &bytes::Bytes| match &mut timed {
            Some(timed) if prefill_awaits_transfer => {
                if let Some(ms) = prefill_transfer_ms(response) {
                    self.gateway.cores.router.step(Input::Test(timed.id, TestEvent::Timed(ms)));
                }
                let was_computed =
                    PromptCounts::find(response).is_some_and(|it| it.cached.is_some_and(|n| n < it.tokens / 2));
                timed.end(if was_computed { TestEvent::ArrivedUncached } else { TestEvent::Arrived });
            }
            Some(timed) => timed.begin(),
            None => {}
        };
        let started = pair.exchange(on_prefilled).await.map_err(|stopped| match stopped {
            Stopped::Prefill(error) | Stopped::Decode(error) => failed(error),
            Stopped::PrefillRejected(_) | Stopped::DecodeRejected(_) => NoOutput::Rejected,
        })?;
        if let Some(timed) = &mut timed {
            timed.end(TestEvent::Arrived);
        }
        Ok(started)
    }
}

/// The time per token of a response that has just ended, if its tokens came one by one. `since` is when its first bytes
/// arrived, and `first` is the number of events in those bytes.
fn token_ms((since, first): (Instant, usize), events: usize) -> Option<f64> {
    (first == 1 && events >= OUTPUT_TOKENS).then(|| since.elapsed().as_secs_f64() * 1e3 / (OUTPUT_TOKENS - 1) as f64)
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
        _ if error.is_in_gateway() => NoOutput::Unsent,
        _ if error.response.is_some_and(|response| response.status() == 501) => NoOutput::Rejected,
        Cause::Disconnected | Cause::ServerError => NoOutput::Broken,
        Cause::Overloaded => NoOutput::Overloaded,
        _ => NoOutput::Unserved,
    }
}

/// The time of a KV transfer, if the decode engine's response gives it, in milliseconds.
fn transfer_ms(connector: Connector, response: &[u8]) -> Option<u32> {
    // A decode leg that is sent together with its prefill leg also waits for the prompt to be computed.
    if connector.is_concurrent() { None } else { Scanner::default().read_counts(response).queue_ms }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_queue_time_of_a_concurrent_leg_is_not_taken_for_its_transfer() {
        let response = br#"{"usage":{"prompt_tokens":9},"metrics":{"queue_time_ms":845.25}}"#;
        assert_eq!(transfer_ms(Connector::Nixl, response), Some(845));
        assert_eq!(transfer_ms(Connector::Mooncake, response), None);
    }

    #[test]
    fn a_prompt_that_the_gateway_could_not_send_has_not_failed() {
        assert_eq!(failed(CallError::in_gateway(Route::Chat, "too many open files")), NoOutput::Unsent);
    }
}
