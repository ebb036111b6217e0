//! Sends the prefill and decode legs concurrently. Neither can finish without the other, so when an engine fails one,
//! the other is closed, unless that would leak KV blocks.

use std::pin::{Pin, pin};
use std::sync::Arc;
use std::time::Duration;

use axum::http::header::CONTENT_LENGTH;
use axum::response::Response;
use bytes::Bytes;
use futures_util::FutureExt;
use futures_util::future::{Either, select};
use hyper::body::Frame;
use seam_engines::Version;
use seam_engines::connector::{Calls, ConcurrentLegs, LegFields, Protocol};
use seam_engines::error_responses::is_schema_error;
use seam_router::{Cause, Leg, Target};
use serde_json::Value;
use tokio::sync::oneshot;
use tokio::time::{Instant, timeout_at};

use super::call::{Call, CallError, Outcome, OwnedCall, Started};
use super::headers;
use super::kv::{KV_EXPIRY, first_token_failure};
use super::kv_leg::{Arrival, KvLeg};

/// A prefill engine rejects a request as soon as it has read it. A first token is held at least this long after the legs
/// were sent, unless the prefill leg has succeeded, in case the decode engine answers without a KV cache.
const REJECTION_TIME: Duration = Duration::from_millis(100);
/// A first token is held this long for the prefill response, which has the cache hits and the transfer's time. An engine
/// that is not busy with another batch sends it at about the same moment.
const PREFILL_RESPONSE_TIME: Duration = Duration::from_millis(10);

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
pub(super) fn build_legs(prefill: &Target, send_queue: Option<u8>) -> Option<ConcurrentLegs> {
    let Calls::Concurrent(build) = prefill.engine.pairing.connector.protocol().calls else { return None };
    build(prefill.engine.pairing.bootstrap_server()?, prefill.rank, send_queue, getrandom::u64().ok()?)
}

impl Arrival for Result<Started, Stopped> {
    fn has_arrived(&self) -> bool {
        self.is_ok()
    }
}

/// One attempt. It owns all that it needs, because its legs may outlive the request.
pub(super) struct Pair {
    pub(super) prefill: Arc<OwnedCall>,
    pub(super) decode: Arc<OwnedCall>,
    pub(super) legs: ConcurrentLegs,
}

impl Pair {
    /// Sends both legs at once, and calls `on_prefilled` with the prefill response, or with an empty one if the first
    /// token does not wait for it. The KV transfer may start at any time, so both legs stay open even if the request
    /// abandons them.
    pub(super) async fn exchange(self, on_prefilled: impl FnOnce(&Bytes)) -> Result<Started, Stopped> {
        let pair = Arc::new(self);
        let (prefilled, response) = oneshot::channel();
        let legs = KvLeg::new(pair.decode.clone(), pair.clone().run(prefilled));
        let decode = pair.decode.call().with_handover();
        let prefilling = async {
            let response = pair.prefill.call().unless_lost(response.map(Ok)).await.map_err(Stopped::Prefill)?;
            Ok(response.inspect(on_prefilled).unwrap_or_default())
        };
        let starting = async { decode.unless_lost(legs.map(Ok)).await.map_err(Stopped::Decode) };
        let (response, started) = tokio::try_join!(prefilling, starting)?;
        let mut started = started?;
        if let Some(add) = pair.protocol().add_prompt_logprobs
            && pair.decode.request.needs_prompt_logprobs
        {
            add_prompt_logprobs(&decode, add, &response, &mut started).await?;
        }
        Ok(started)
    }

    fn protocol(&self) -> &'static Protocol {
        self.prefill.target.engine.pairing.connector.protocol()
    }

    /// The time from which a stream's first token no longer waits for the prefill response; `None` if it has to. SGLang
    /// ends a prefill leg only between two batches, so the wait can be as long as the next prompt.
    fn first_token_due(&self, sent_at: Instant) -> Option<Instant> {
        let request = &self.decode.request;
        let version = Version::parse(self.prefill.target.engine.pairing.facts.get("version")?)?;
        if version < self.protocol().rejects_before_transfer?
            || !request.demand.is_streamed
            || request.needs_prompt_logprobs
        {
            return None;
        }
        Some((sent_at + REJECTION_TIME).max(Instant::now() + PREFILL_RESPONSE_TIME))
    }

    /// Drives both legs. The decode response is used only once the prefill leg can no longer be rejected: decode engines
    /// have been seen to return another prompt's text when it was.
    async fn run(self: Arc<Self>, prefilled: oneshot::Sender<Bytes>) -> Result<Started, Stopped> {
        let protocol = self.protocol();
        let sent_at = Instant::now();
        let cleanup = if protocol.prefill_must_finish { Cleanup::Finish } else { Cleanup::Close };
        let mut leg = PrefillLeg { pair: self.clone(), running: Some(Box::pin(self.clone().prefill())), cleanup };
        let mut prefilled = Some(prefilled);
        let prefilling = async {
            let Some(running) = &mut leg.running else { return Ok(()) };
            let response = running.await;
            leg.running = None;
            let response = response?;
            let is_abandoned = prefilled.take().is_some_and(|sender| sender.send(response).is_err());
            // Close an abandoned decode leg now that its KV cache has arrived. Otherwise the engine would generate a
            // whole non-streamed response that nobody reads.
            if is_abandoned && protocol.prefill_awaits_transfer && !self.decode.request.demand.is_streamed {
                return Err(Stopped::Decode(Cause::Aborted.because("the request has given up its legs").into()));
            }
            Ok(())
        };
        let starting = async {
            let outcome = self.decode.unwatched().start_successfully(Leg::Concurrent(&self.legs.decode)).await;
            match outcome.map_err(Stopped::Decode)? {
                Outcome::Served(started) => Ok(started),
                Outcome::ClientError(response) => Err(Stopped::DecodeRejected(response)),
            }
        };
        let result = match select(pin!(prefilling), pin!(starting)).await {
            Either::Left((Ok(()), starting)) => starting.await,
            Either::Left((Err(stopped), _)) | Either::Right((Err(stopped), _)) => Err(stopped),
            Either::Right((Ok(started), prefilling)) => match self.first_token_due(sent_at) {
                Some(due) => timeout_at(due, prefilling).await.unwrap_or(Ok(())).map(|()| started),
                None => prefilling.await.map(|()| started),
            },
        };
        if result.is_ok()
            && let Some(sender) = prefilled
        {
            // Fails only if the request has given up its legs.
            _ = sender.send(Bytes::new());
            leg.cleanup = Cleanup::Finish;
            return result;
        }
        let is_unasked = match &result {
            Err(Stopped::DecodeRejected(response)) => is_schema_error(response.body()),
            Err(Stopped::Decode(error)) => error.is_unsent(),
            _ => false,
        };
        leg.cleanup =
            if is_unasked && protocol.prefill_must_finish { Cleanup::FinishAndDiscard } else { Cleanup::Close };
        result
    }

    async fn prefill(self: Arc<Self>) -> Result<Bytes, Stopped> {
        let mut call = self.prefill.unwatched();
        let engine = &self.prefill.target.engine;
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
        let OwnedCall { gateway, target: prefill, request, .. } = &*self.prefill;
        let target = gateway.cores.router.read(|fleet, _| fleet.placer().discarder(&request.demand, prefill.endpoint));
        let Some(call) = target.map(|target| Arc::new(self.prefill.for_cleanup(target))) else { return };
        let (LegFields::Unlimited(fields) | LegFields::OneToken(fields)) = &self.legs.decode;
        let fields = LegFields::OneToken(fields.clone());
        let leg =
            KvLeg::new(
                call.clone(),
                async move { call.unwatched().read_whole(Leg::Concurrent(&fields)).await.is_ok() },
            );
        _ = tokio::time::timeout(KV_EXPIRY, leg).await;
    }
}

/// How to clean up a prefill leg that the request no longer waits for.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Cleanup {
    Close,
    /// Let the leg finish, because closing it would abort a transfer that the decode engine still counts on.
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
        let pair = self.pair.clone();
        let running = self.running.take();
        let cleanup = self.cleanup;
        if cleanup == Cleanup::FinishAndDiscard || cleanup == Cleanup::Finish && running.is_some() {
            let gateway = &self.pair.prefill.gateway;
            gateway.cores.runtime.spawn(gateway.handle.kv_legs.track_future(async move {
                let watcher = pair.prefill.for_cleanup(pair.prefill.target.clone());
                let has_kv = match running {
                    Some(running) => matches!(watcher.call().unless_lost(running.map(Ok)).await, Ok(Ok(_))),
                    None => true,
                };
                if has_kv && cleanup == Cleanup::FinishAndDiscard {
                    pair.discard().await;
                }
            }));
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
    let start = if headers::is_stream(&started.parts.headers) {
        started.first.take().and_then(|frame| frame.into_data().ok()).unwrap_or_default()
    } else {
        call.read_rest(started).await.map_err(Stopped::Decode)?
    };
    let merged = || {
        let (_, from, _) = first_document(prefilled)?;
        let (before, mut into, after) = first_document(&start)?;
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
