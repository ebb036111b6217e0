//! A request for several choices: each is served as a request of its own, and their responses are merged.

use std::collections::BTreeSet;
use std::convert::Infallible;
use std::sync::Arc;

use axum::body::Body;
use axum::http::header::CONTENT_LENGTH;
use axum::http::{StatusCode, response};
use axum::response::{IntoResponse, Response};
use bytes::Bytes;
use futures_util::future::OptionFuture;
use futures_util::stream;
use http_body_util::BodyExt;
use seam_router::{MergeError, Parts, ResponseMerger, Route};
use tokio::sync::{Notify, OwnedSemaphorePermit, mpsc};
use tokio::task::JoinSet;

use super::accounting::{Accounting, Ending};
use super::buffered::Buffered;
use super::caller::Caller;
use super::error::{GatewayError, MAX_ERROR};
use super::shares::Claim;
use super::state::{FromEngine, Gateway};
use super::{body, headers, keep_alive, respond};

/// The maximum number of parts of one request that are in flight at once.
const MAX_IN_FLIGHT: usize = 64;
/// No further part starts while the bodies of the parts in flight add up to this many bytes.
const MAX_BYTES_IN_FLIGHT: usize = 32 << 20;
const NO_MEMORY: &str =
    "the gateway has no memory to merge the choices (gateway.max_buffered); retry later, or use streaming";

/// The events of one part, in this order.
enum Event {
    Head(response::Parts),
    Bytes(Bytes),
    End,
    /// The gateway itself rejected the part with this 503 or 504 response. The part sends no other events.
    Deferred(Response),
}

/// Why there is no merged response.
enum ChoiceError {
    /// A part got this error response.
    Refused(Response),
    Merge(MergeError),
    /// The responses exceed what is left of `gateway.max_buffered`.
    NoMemory,
}

type Received = Result<(usize, Event), Box<ChoiceError>>;

/// The parts of one request. Dropping it cancels those in flight.
struct Choices {
    gateway: Arc<Gateway>,
    caller: Arc<Caller>,
    parts: Parts,
    pending: BTreeSet<usize>,
    in_flight: usize,
    /// How many parts may be in flight. It is 1 until a part has been prefilled, so that a request that crashes engines
    /// does not reach all of them at once.
    max_in_flight: usize,
    /// Whether another part may start. It may if no part has been deferred since a part last ended, and the request
    /// bodies in flight are within `MAX_BYTES_IN_FLIGHT`.
    may_begin: bool,
    tasks: JoinSet<()>,
    sender: mpsc::Sender<Received>,
    receiver: mpsc::Receiver<Received>,
    accounting: Accounting,
    /// Accounts for the memory of non-streamed responses that are waiting to be merged.
    buffered: Buffered,
    /// Lets this request exceed `gateway.max_buffered`.
    overdraft: Option<OwnedSemaphorePermit>,
    permit: Claim,
}

/// Serves all parts, and merges their responses. If a part fails, the request fails with that part's error.
pub(super) async fn serve(
    gateway: Arc<Gateway>,
    caller: Arc<Caller>,
    parts: Parts,
    accounting: Accounting,
    permit: Claim,
) -> Response {
    let (sender, receiver) = mpsc::channel(MAX_IN_FLIGHT);
    let tasks = JoinSet::new();
    let mut choices = Choices {
        gateway,
        caller,
        pending: (0..parts.count()).collect(),
        parts,
        in_flight: 0,
        max_in_flight: 1,
        may_begin: true,
        tasks,
        sender,
        receiver,
        accounting,
        buffered: Buffered::default(),
        overdraft: None,
        permit,
    };
    let mut head = loop {
        match choices.next_event().await {
            Ok((_, Event::Head(head))) => break head,
            Ok(_) => {}
            Err(error) => return choices.refuse(*error),
        }
    };
    // Clear the deadline for the remaining parts, because the response has begun in time.
    Arc::make_mut(&mut choices.caller).deadline = None;
    head.headers.remove(CONTENT_LENGTH);
    let is_stream = headers::is_stream(&head.headers);
    let mut merger = match choices.parts.request.demand.route {
        Route::Generate => ResponseMerger::native(is_stream),
        _ => ResponseMerger::new(choices.parts.choices, is_stream),
    };
    if is_stream {
        choices.accounting.first_byte(head.status);
        return Response::from_parts(head, choices.stream(merger));
    }
    if let Err(error) = choices.collect(&mut merger).await {
        drop(merger);
        if matches!(*error, ChoiceError::NoMemory) && choices.may_aggregate() {
            return Box::pin(choices.aggregate()).await;
        }
        return choices.refuse(*error);
    }
    choices.accounting.first_byte(head.status);
    choices.accounting.close(Ending::Complete);
    let pieces = merger.finish();
    head.headers.insert(CONTENT_LENGTH, pieces.iter().map(String::len).sum::<usize>().into());
    // The body owns the claim and the overdraft, so the pieces count against the limit until they have been sent.
    let Choices { mut buffered, overdraft, .. } = choices;
    let pieces = pieces.into_iter().map(move |piece| {
        let _overdraft = &overdraft;
        Ok::<_, Infallible>(buffered.release(piece.into()))
    });
    Response::from_parts(head, Body::from_stream(stream::iter(pieces)))
}

impl Choices {
    /// The next event of any part. A part that found no capacity starts again when another has ended.
    async fn next_event(&mut self) -> Received {
        while self.tasks.try_join_next().is_some() {}
        self.begin_more()?;
        loop {
            let prefilled = if self.max_in_flight == 1 { self.caller.prefilled.clone() } else { None };
            let received = tokio::select! {
                received = self.receiver.recv() => received,
                Some(()) = OptionFuture::from(prefilled.as_deref().map(Notify::notified)) => {
                    self.max_in_flight = MAX_IN_FLIGHT;
                    self.begin_more()?;
                    continue;
                }
            };
            match received.ok_or_else(|| cut_off(0))?? {
                (index, Event::Deferred(refusal)) => {
                    self.in_flight -= 1;
                    self.defer(index, refusal)?;
                }
                ended @ (_, Event::End) => {
                    self.in_flight -= 1;
                    self.may_begin = true;
                    return Ok(ended);
                }
                event => return Ok(event),
            }
        }
    }

    fn begin_more(&mut self) -> Result<(), Box<ChoiceError>> {
        while self.may_begin
            && self.in_flight < self.max_in_flight
            && let Some(index) = self.pending.pop_first()
        {
            if let Err(error) = self.begin(index) {
                self.defer(index, error.into_response())?;
            }
        }
        Ok(())
    }

    /// Requeues a part until another one ends. If no other part is in flight, the request fails with `refusal`.
    fn defer(&mut self, index: usize, refusal: Response) -> Result<(), Box<ChoiceError>> {
        self.pending.insert(index);
        self.may_begin = false;
        if self.in_flight == 0 { Err(ChoiceError::Refused(refusal).into()) } else { Ok(()) }
    }

    fn begin(&mut self, index: usize) -> Result<(), GatewayError> {
        let mut request = self.parts.part(index)?;
        let sender = self.sender.clone();
        self.gateway.cores.router.read(|fleet, _| fleet.prepare(&mut request.demand));
        // Each part has its own copy of the prompt, so limit their total size.
        self.may_begin = self.in_flight * request.len() < MAX_BYTES_IN_FLIGHT;
        let permit = body::reserve(&self.gateway, self.caller.client, request.len())?;
        let accounting = self.accounting.for_choice(index, index.is_multiple_of(self.parts.choices));
        let response = respond::serve(self.gateway.clone(), self.caller.clone(), request, accounting, permit);
        self.tasks.spawn(async move { _ = sender.send(forward(response.await, index, &sender).await).await });
        self.in_flight += 1;
        Ok(())
    }

    /// Reads responses that are not streamed, until all have ended.
    async fn collect(&mut self, merger: &mut ResponseMerger) -> Result<(), Box<ChoiceError>> {
        let mut total = 0;
        while self.in_flight + self.pending.len() > 0 {
            match self.next_event().await? {
                (_, Event::Head(_) | Event::Deferred(_)) => {}
                (index, Event::Bytes(bytes)) => {
                    total += bytes.len();
                    merger.more(index, &bytes).map_err(ChoiceError::Merge)?;
                    // Drop the part's bytes, which releases the part's own claim on the buffer limit. Otherwise they
                    // would count twice, because they are also included in `total`.
                    drop(bytes);
                    if self.buffered.resize(&self.gateway, self.caller.client, total).is_err() && !self.overdraw() {
                        return Err(ChoiceError::NoMemory.into());
                    }
                }
                (index, Event::End) => merger.end(index).map_err(ChoiceError::Merge)?,
            }
        }
        Ok(())
    }

    /// Returns whether this request may go on buffering beyond the limit. That is the last resort for a request that
    /// no single engine can serve, and only one request gets it at a time.
    fn overdraw(&mut self) -> bool {
        if self.overdraft.is_none() && !self.may_aggregate() {
            self.overdraft = self.gateway.merge_overdraft.clone().try_acquire_owned().ok();
        }
        self.overdraft.is_some()
    }

    fn may_aggregate(&self) -> bool {
        let demand = &self.parts.request.demand;
        self.gateway.cores.router.read_router(|router| router.rules().allows_aggregated(router.fleet(), demand))
    }

    /// Cancels the parts, and has one engine serve the whole request, whose response needs no buffer.
    fn aggregate(self) -> impl Future<Output = Response> {
        respond::serve(self.gateway, self.caller, self.parts.request, self.accounting, self.permit)
    }

    /// Returns the next merged events of a stream, or `None` once all parts have ended.
    async fn events(&mut self, merger: &mut ResponseMerger) -> Result<Option<String>, Box<ChoiceError>> {
        while self.in_flight + self.pending.len() > 0 {
            match self.next_event().await? {
                (_, Event::Head(_) | Event::Deferred(_)) => {}
                (index, Event::Bytes(bytes)) => {
                    let events = merger.more(index, &bytes).map_err(ChoiceError::Merge)?;
                    if !events.is_empty() {
                        return Ok(Some(events));
                    }
                    // The merger drops SSE comments, so send a keep-alive in place of this one.
                    if keep_alive::is_comment(&bytes) {
                        return Ok(Some(keep_alive::text(Route::Chat, &self.caller.headers).to_owned()));
                    }
                }
                (index, Event::End) => {
                    merger.end(index).map_err(ChoiceError::Merge)?;
                }
            }
        }
        Ok(None)
    }

    /// Streams the merged response. The status has been sent, so a failure ends the stream with an error event, as in
    /// engines.
    fn stream(self, merger: ResponseMerger) -> Body {
        Body::from_stream(stream::unfold(Some((self, merger)), |state| async {
            let (mut choices, mut merger) = state?;
            let (last, ending) = match choices.events(&mut merger).await {
                Ok(Some(events)) => return Some((Ok(events), Some((choices, merger)))),
                Ok(None) => (Ok(merger.finish().concat()), Ending::Complete),
                Err(error) => (error.event().await.map(|event| format!("data: {event}\n\n")), Ending::ChoiceFailed),
            };
            choices.accounting.close(ending);
            Some((last, None))
        }))
    }

    fn refuse(self, error: ChoiceError) -> Response {
        let response = match error {
            ChoiceError::Refused(response) => response,
            ChoiceError::NoMemory => GatewayError::new(StatusCode::SERVICE_UNAVAILABLE, "responses_full", NO_MEMORY)
                .retry_later()
                .into_response(),
            ChoiceError::Merge(why) => {
                GatewayError::new(StatusCode::BAD_GATEWAY, "engines_failed", why.to_string()).into_response()
            }
        };
        self.accounting.first_byte(response.status());
        self.accounting.close(Ending::Rejected("one of its choices failed"));
        response
    }
}

impl ChoiceError {
    /// Formats the failure as the one-line data of an error event. Returns `Err` if the stream must be aborted instead.
    async fn event(self) -> Result<String, axum::BoxError> {
        match self {
            Self::Merge(MergeError::Error(event)) => Ok(event),
            Self::Merge(why) => Err(why.into()),
            Self::NoMemory => Err(NO_MEMORY.into()),
            Self::Refused(response) => {
                let body = axum::body::to_bytes(response.into_body(), MAX_ERROR).await?;
                let body: serde_json::Value = serde_json::from_slice(&body)?;
                Ok(serde_json::json!({"error": body.get("error").unwrap_or(&body)}).to_string())
            }
        }
    }
}

/// Forwards the events of a part's response as they arrive, and returns the last.
async fn forward(response: Response, index: usize, sender: &mpsc::Sender<Received>) -> Received {
    let is_later = matches!(response.status(), StatusCode::SERVICE_UNAVAILABLE | StatusCode::GATEWAY_TIMEOUT);
    if is_later && response.extensions().get::<FromEngine>().is_none() {
        return Ok((index, Event::Deferred(response)));
    }
    if !response.status().is_success() {
        return Err(ChoiceError::Refused(response).into());
    }
    let (head, mut body) = response.into_parts();
    // If the receiver is gone, this task is being aborted.
    let _ = sender.send(Ok((index, Event::Head(head)))).await;
    while let Some(frame) = body.frame().await {
        let bytes = frame.map_err(|_| cut_off(index))?.into_data().unwrap_or_default();
        let _ = sender.send(Ok((index, Event::Bytes(bytes)))).await;
    }
    Ok((index, Event::End))
}

fn cut_off(index: usize) -> Box<ChoiceError> {
    ChoiceError::Merge(MergeError::BrokeOff(index)).into()
}
