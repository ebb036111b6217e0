//! Sends the prefill and decode legs concurrently. Neither can finish without the other, so when one fails the other is
//! cancelled, unless that would leak KV blocks.

use std::pin::Pin;
use std::sync::Arc;

use axum::http::header::CONTENT_LENGTH;
use axum::response::Response;
use bytes::Bytes;
use hyper::body::Frame;
use serde_json::Value;

use super::super::call::{Call, CallError, Outcome, Started};
use super::super::caller::Caller;
use super::super::headers;
use super::super::kv::{KV_EXPIRY, first_token_failure};
use super::super::state::Gateway;
use super::{Attempt, Next, Proxy};
use crate::cores::routing::{Cause, Failure, Input, Leg, Phase, Request, StepResult, Target, Usage};
use crate::engines::connector::{Calls, ConcurrentLegs, LegFields};
use crate::engines::error_responses::is_schema_error;

/// Why a pair of legs has no response.
enum Stopped {
    Prefill(CallError),
    Decode(CallError),
    /// The prefill engine rejected the request as invalid.
    PrefillRejected(Box<Response<Bytes>>),
    DecodeRejected(Box<Response<Bytes>>),
}

/// Unwraps the outcome of the prefill leg, turning a client error into [`Stopped::PrefillRejected`].
fn served<T>(outcome: Outcome<T>) -> Result<T, Stopped> {
    match outcome {
        Outcome::Served(value) => Ok(value),
        Outcome::ClientError(response) => Err(Stopped::PrefillRejected(response)),
    }
}

/// Builds the connector's fields for both legs; `None` if the prefill engine has not reported its bootstrap address.
fn build_legs(prefill: &Target) -> Option<ConcurrentLegs> {
    let Calls::Concurrent(build) = prefill.engine.pairing.connector.protocol().calls else { return None };
    build(prefill.engine.pairing.bootstrap_server()?, prefill.rank, getrandom::u64().ok()?)
}

/// One attempt. It owns all that it needs, because its prefill leg may outlive the request.
struct Pair {
    gateway: Arc<Gateway>,
    caller: Arc<Caller>,
    request: Arc<Request>,
    number: u64,
    name: String,
    prefill: Target,
    legs: ConcurrentLegs,
    needs_new_connection: bool,
}

impl Pair {
    fn call<'a>(&'a self, target: &'a Target) -> Call<'a> {
        let mut call = Call::new(&self.gateway, target, &self.request, &self.caller, &self.name);
        (call.needs_new_connection, call.number) = (self.needs_new_connection, Some(self.number));
        call
    }

    async fn prefill(self: Arc<Self>) -> Result<Bytes, Stopped> {
        let mut call = self.call(&self.prefill);
        call.rank = call.rank.or(self.legs.prefill_rank);
        let leg = Leg::Concurrent(&self.legs.prefill);
        if matches!(self.legs.prefill, LegFields::Unlimited(_)) {
            let started = served(call.start_successfully(leg).await.map_err(Stopped::Prefill)?)?;
            return call.finish(started).await.map_err(Stopped::Prefill);
        }
        let response = served(call.prefill(leg).await.map_err(Stopped::Prefill)?)?;
        match first_token_failure(&response) {
            Some(failure) => Err(Stopped::Prefill(failure.into())),
            None => Ok(response),
        }
    }

    /// Makes any decode engine fetch the KV cache, only so that the prefill engine frees it.
    async fn discard(&self) {
        let (router, prefill) = (&self.gateway.cores.router, self.prefill.endpoint.engine);
        let Some(target) = router.read(|fleet, _| fleet.discarder(&self.request.demand, prefill)) else {
            return;
        };
        let (LegFields::Unlimited(fields) | LegFields::OneToken(fields)) = &self.legs.decode;
        let (leg, call) = (LegFields::OneToken(fields.clone()), self.call(&target));
        let _ = tokio::time::timeout(KV_EXPIRY, call.read_whole(Leg::Concurrent(&leg))).await;
    }
}

/// How to clean up a prefill leg that the request no longer waits for.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Cleanup {
    Close,
    /// Let the leg finish, because the decode engine frees its blocks only after the KV cache has arrived.
    Finish,
    /// Let the leg finish, then discard its KV cache. No decode engine has requested it, so the prefill engine would
    /// keep it for minutes.
    FinishAndDiscard,
}

type Prefilling = Pin<Box<dyn Future<Output = Result<Bytes, Stopped>> + Send>>;

struct PrefillLeg {
    pair: Arc<Pair>,
    /// The call in flight; `None` once it has ended.
    running: Option<Prefilling>,
    cleanup: Cleanup,
}

impl Drop for PrefillLeg {
    fn drop(&mut self) {
        let (pair, running, cleanup) = (self.pair.clone(), self.running.take(), self.cleanup);
        if cleanup == Cleanup::FinishAndDiscard || cleanup == Cleanup::Finish && running.is_some() {
            self.pair.gateway.cores.runtime.spawn(async move {
                let has_kv = match running {
                    Some(running) => running.await.is_ok(),
                    None => true,
                };
                if has_kv && cleanup == Cleanup::FinishAndDiscard {
                    pair.discard().await;
                }
            });
        }
    }
}

impl Proxy {
    /// Sends both legs at once. The decode response is used only after the prefill leg has succeeded: decode engines
    /// have been seen to return another prompt's text when the prefill leg was rejected.
    pub(super) async fn concurrent(
        &mut self,
        attempt: Attempt<'_>,
        prefill: &Target,
        decode: &Target,
        is_placed: bool,
    ) -> Next {
        self.set_phase(Some(Phase::Prefill));
        let Some(legs) = build_legs(prefill) else { return Next::Report(StepResult::PrefillFailed(Failure::no_kv())) };
        self.activate_lease(is_placed);
        let pair = Arc::new(Pair {
            gateway: self.gateway.clone(),
            caller: self.caller.clone(),
            request: attempt.request.clone(),
            number: self.id,
            name: attempt.name.to_owned(),
            prefill: prefill.clone(),
            legs,
            needs_new_connection: self.needs_new_connection,
        });
        let protocol = prefill.engine.pairing.connector.protocol();
        let cleanup = if protocol.prefill_must_finish { Cleanup::Finish } else { Cleanup::Close };
        let mut leg = PrefillLeg { pair: pair.clone(), running: Some(Box::pin(pair.clone().prefill())), cleanup };
        let call = pair.call(decode);
        let both = async {
            let prefilled = async {
                let Some(running) = &mut leg.running else { return Ok(Bytes::new()) };
                let response = running.await;
                leg.running = None;
                response.inspect(|response| {
                    Usage::find(self.route, response).into_iter().for_each(|usage| self.record_cache_hits(usage));
                    pair.gateway.cores.router.step(Input::PrefillDone(self.id));
                    self.set_phase(Some(Phase::Answering));
                    self.set_stage(Some(self.transfer_stage()));
                })
            };
            let started = async {
                let outcome = call.start_successfully(Leg::Concurrent(&pair.legs.decode)).await;
                match outcome.map_err(Stopped::Decode)? {
                    Outcome::Served(started) => Ok(started),
                    Outcome::ClientError(response) => Err(Stopped::DecodeRejected(response)),
                }
            };
            let (prefilled, mut started) = tokio::try_join!(prefilled, started)?;
            if let Some(add) = protocol.add_prompt_logprobs.filter(|_| pair.request.needs_prompt_logprobs) {
                add_prompt_logprobs(&call, add, &prefilled, &mut started).await?;
            }
            Ok(started)
        };
        let result = both.await;
        let is_unasked = match &result {
            Err(Stopped::DecodeRejected(response)) => is_schema_error(response.body()),
            Err(Stopped::Decode(error)) => error.failure.cause == Cause::Connect,
            _ => false,
        };
        leg.cleanup = match &result {
            _ if is_unasked && protocol.prefill_must_finish => Cleanup::FinishAndDiscard,
            // The decode engine may only be slow, and still be waiting for the KV cache.
            Err(Stopped::Decode(error)) if error.failure.cause == Cause::Lost => cleanup,
            _ => Cleanup::Close,
        };
        match result {
            Ok(started) => self.on_response(decode, Ok(Outcome::Served(started))),
            Err(Stopped::PrefillRejected(response) | Stopped::DecodeRejected(response)) => Next::ClientError(response),
            Err(Stopped::Prefill(error)) => Next::Report(StepResult::PrefillFailed(self.keep_error(error))),
            Err(Stopped::Decode(error)) => self.on_response(decode, Err(error)),
        }
    }
}

/// Copies the logprobs of the prompt into a decode response, or into the first event of its stream.
async fn add_prompt_logprobs(
    call: &Call<'_>,
    add: fn(&Value, &mut Value) -> Option<()>,
    prefilled: &[u8],
    started: &mut Started,
) -> Result<(), Stopped> {
    let start = match headers::is_stream(&started.parts.headers) {
        true => started.first.take().and_then(|frame| frame.into_data().ok()).unwrap_or_default(),
        false => call.read_rest(started).await.map_err(Stopped::Decode)?,
    };
    let merged = || {
        let ((_, from, _), (before, mut into, after)) = (first_document(prefilled)?, first_document(&start)?);
        add(&from, &mut into).map(|()| [before, into.to_string().as_bytes(), after].concat())
    };
    let missing = || Cause::Unsupported.because("the prefill response does not have the logprobs of the prompt");
    started.first = Some(Frame::data(merged().ok_or_else(|| Stopped::Prefill(missing().into()))?.into()));
    started.parts.headers.remove(CONTENT_LENGTH);
    Ok(())
}

/// A JSON body or the data of a stream's first event, with the bytes around it.
fn first_document(body: &[u8]) -> Option<(&[u8], Value, &[u8])> {
    let (before, rest) = body.split_at_checked(memchr::memchr(b'{', body)?)?;
    let mut documents = serde_json::Deserializer::from_slice(rest).into_iter();
    let document = documents.next()?.ok()?;
    Some((before, document, rest.get(documents.byte_offset()..)?))
}
