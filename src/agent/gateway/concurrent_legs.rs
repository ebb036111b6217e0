//! Sends the prefill and decode legs concurrently. Neither can finish without the other, so when one fails the other is
//! cancelled, unless that would leak KV blocks.

use std::pin::Pin;
use std::sync::Arc;

use axum::http::header::CONTENT_LENGTH;
use axum::response::Response;
use bytes::Bytes;
use hyper::body::Frame;
use serde_json::Value;

use super::call::{Call, CallError, Outcome, Started};
use super::caller::Caller;
use super::headers;
use super::kv::{KV_EXPIRY, first_token_failure};
use super::state::Gateway;
use crate::cores::routing::{Cause, Leg, Request, Target};
use crate::engines::connector::{Calls, ConcurrentLegs, LegFields};
use crate::engines::error_responses::is_schema_error;

/// Why a pair of legs has no response.
pub(super) enum Stopped {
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
pub(super) fn build_legs(prefill: &Target) -> Option<ConcurrentLegs> {
    let Calls::Concurrent(build) = prefill.engine.pairing.connector.protocol().calls else { return None };
    build(prefill.engine.pairing.bootstrap_server()?, prefill.rank, getrandom::u64().ok()?)
}

/// One attempt. It owns all that it needs, because its prefill leg may outlive the request.
pub(super) struct Pair {
    pub(super) gateway: Arc<Gateway>,
    pub(super) caller: Arc<Caller>,
    pub(super) request: Arc<Request>,
    /// The request's id in the router; `None` for a check.
    pub(super) number: Option<u64>,
    pub(super) name: String,
    pub(super) prefill: Target,
    pub(super) legs: ConcurrentLegs,
    pub(super) needs_new_connection: bool,
}

impl Pair {
    /// Sends both legs at once, and calls `on_prefilled` with the prefill response. The decode response is used only
    /// after the prefill leg has succeeded: decode engines have been seen to return another prompt's text when the
    /// prefill leg was rejected.
    pub(super) async fn exchange(self, decode: &Target, on_prefilled: impl FnOnce(&Bytes)) -> Result<Started, Stopped> {
        let (protocol, pair) = (self.prefill.engine.pairing.connector.protocol(), Arc::new(self));
        let cleanup = if protocol.prefill_must_finish { Cleanup::Finish } else { Cleanup::Close };
        let mut leg = PrefillLeg { pair: pair.clone(), running: Some(Box::pin(pair.clone().prefill())), cleanup };
        let call = pair.call(decode).with_handover();
        let both = async {
            let prefilled = async {
                let Some(running) = &mut leg.running else { return Ok(Bytes::new()) };
                let response = running.await;
                leg.running = None;
                response.inspect(on_prefilled)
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
            Err(Stopped::Decode(error)) => error.is_unsent(),
            _ => false,
        };
        leg.cleanup = match &result {
            _ if is_unasked && protocol.prefill_must_finish => Cleanup::FinishAndDiscard,
            // The decode engine may only be slow, and still be waiting for the KV cache.
            Err(Stopped::Decode(error)) if matches!(error.failure.cause, Cause::Lost | Cause::WrongOutput) => cleanup,
            _ => Cleanup::Close,
        };
        result
    }

    fn call<'a>(&'a self, target: &'a Target) -> Call<'a> {
        let mut call = Call::new(&self.gateway, target, &self.request, &self.caller, &self.name);
        (call.needs_new_connection, call.number) = (self.needs_new_connection, self.number);
        call
    }

    async fn prefill(self: Arc<Self>) -> Result<Bytes, Stopped> {
        let mut call = self.call(&self.prefill);
        let engine = &self.prefill.engine;
        let numbered = |position: u32| match engine.pairing.ranks.get(position as usize) {
            Some((global, _)) if engine.takes_global_ranks => *global,
            _ => position,
        };
        call.rank = call.rank.or(self.legs.prefill_rank.map(numbered));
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
