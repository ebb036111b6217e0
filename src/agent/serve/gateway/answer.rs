//! Answers: errors in OpenAI's form, and an engine's bytes as they come.

use std::pin::Pin;
use std::task::{Context, Poll};
use std::time::Duration;

use axum::BoxError;
use axum::body::Body;
use axum::http::header::{CONTENT_TYPE, RETRY_AFTER};
use axum::http::{HeaderValue, StatusCode};
use axum::response::{IntoResponse, Response};
use bytes::Bytes;
use hyper::body::{Frame, SizeHint};
use serde::Serialize;
use tokio::time::{Instant, Sleep, sleep};

use super::opening::{ABORTED, was_aborted};
use super::serve::Serving;
use crate::agent::serve::http::Answer;
use crate::engine::Served;
use crate::gateway::{BadBody, Refusal};

/// An error of the gateway's own.
#[derive(Debug)]
pub(super) struct Fault {
    pub(super) status: StatusCode,
    /// A stable word.
    pub(super) code: &'static str,
    /// What happened and what to do.
    pub(super) message: String,
    /// The field of the request that is at fault.
    pub(super) param: Option<&'static str>,
    /// When to come again, in seconds.
    pub(super) retry_after_s: Option<u64>,
}

impl Fault {
    pub(super) fn new(status: StatusCode, code: &'static str, message: impl Into<String>) -> Self {
        Self { status, code, message: message.into(), param: None, retry_after_s: None }
    }
}

impl From<BadBody> for Fault {
    fn from(bad: BadBody) -> Self {
        Self { param: bad.field(), ..Self::new(StatusCode::BAD_REQUEST, "invalid_body", bad.to_string()) }
    }
}

impl From<Refusal> for Fault {
    fn from(Refusal { status, code, message, retry_after_s }: Refusal) -> Self {
        let status = StatusCode::from_u16(status).unwrap_or(StatusCode::INTERNAL_SERVER_ERROR);
        Self { status, code, message, param: None, retry_after_s }
    }
}

impl IntoResponse for Fault {
    fn into_response(self) -> Response {
        #[derive(Serialize)]
        struct Outer<'a> {
            error: Inner<'a>,
        }
        #[derive(Serialize)]
        struct Inner<'a> {
            message: &'a str,
            r#type: &'a str,
            param: Option<&'a str>,
            code: &'a str,
        }
        let kind = if self.status.is_client_error() { "invalid_request_error" } else { "server_error" };
        let inner = Inner { message: &self.message, r#type: kind, param: self.param, code: self.code };
        let mut response = json(self.status, serde_json::to_vec(&Outer { error: inner }).unwrap_or_default());
        if let Some(seconds) = self.retry_after_s {
            response.headers_mut().insert(RETRY_AFTER, HeaderValue::from(seconds));
        }
        response
    }
}

pub(super) fn json(status: StatusCode, body: Vec<u8>) -> Response {
    (status, [(CONTENT_TYPE, "application/json")], body).into_response()
}

/// OpenAI's list of models.
pub(super) fn models(models: &[Served]) -> Response {
    #[derive(Serialize)]
    struct Line<'a> {
        object: &'static str,
        #[serde(flatten)]
        model: &'a Served,
    }
    #[derive(Serialize)]
    struct List<'a> {
        object: &'static str,
        data: Vec<Line<'a>>,
    }
    let data = models.iter().map(|model| Line { object: "model", model }).collect();
    json(StatusCode::OK, serde_json::to_vec(&List { object: "list", data }).unwrap_or_default())
}

/// An engine's body on its way to the client. The request counts until it has ended, or the client has gone.
pub(super) struct Passing {
    /// What was read already, to know that there is an answer.
    first: Option<Frame<Bytes>>,
    rest: Answer,
    serving: Box<Serving>,
    /// When something came last.
    heard: Instant,
    /// When to ask whether more will come; none until something had to be waited for.
    look: Option<Pin<Box<Sleep>>>,
}

/// How a request ends that an engine answered whole.
pub(super) const ANSWERED: &str = "answered";
/// How one ends that an engine found at fault.
pub(super) const REFUSED: &str = "refused by an engine";
/// How one ends whose engine is gone in the middle of the answer.
pub(super) const BROKE_OFF: &str = "the engine broke off";
/// How a stream of several choices ends where one of them fails.
pub(super) const NOT_WHOLE: &str = "one of its choices came to nothing";
/// How one ends whose engine will say nothing more.
pub(super) const SILENT: &str = "the engine fell silent";
/// How one ends that its client no longer waited for.
pub(super) const LEFT: &str = "the client left";

/// An engine that says nothing for so long in the middle of an answer is asked after.
const QUIET: Duration = Duration::from_secs(10);

impl Passing {
    pub(super) fn body(first: Option<Frame<Bytes>>, rest: Answer, serving: Box<Serving>) -> Body {
        Body::new(Self { first, rest, serving, heard: Instant::now(), look: None })
    }

    /// Why nothing more will come, if that is known. Wakes the body up to ask again.
    fn poll_end(&mut self, context: &mut Context<'_>) -> Option<String> {
        let look = self.look.get_or_insert_with(|| Box::pin(sleep(QUIET)));
        while look.as_mut().poll(context).is_ready() {
            let now = Instant::now();
            let due = self.heard + QUIET;
            if due <= now
                && let Some(how) = self.serving.has_died()
            {
                return Some(how);
            }
            look.as_mut().reset(due.max(now + QUIET / 10));
        }
        None
    }
}

impl hyper::body::Body for Passing {
    type Data = Bytes;
    type Error = BoxError;

    fn poll_frame(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, BoxError>>> {
        if let Some(first) = self.first.take() {
            // Nobody asks for more of a body that has ended.
            if self.rest.is_end_stream() {
                self.serving.ended(ANSWERED);
            }
            return Poll::Ready(Some(Ok(first)));
        }
        let polled = Pin::new(&mut self.rest).poll_frame(context);
        if let Poll::Ready(Some(Ok(frame))) = &polled
            && frame.data_ref().is_some_and(|data| was_aborted(data))
        {
            self.serving.ended(ABORTED);
            return Poll::Ready(Some(Err(ABORTED.into())));
        }
        match &polled {
            Poll::Ready(None) => self.serving.ended(ANSWERED),
            // The client's stream breaks off too: it must not take this for its end.
            Poll::Ready(Some(Err(_))) => self.serving.ended(BROKE_OFF),
            Poll::Ready(Some(Ok(_))) if self.rest.is_end_stream() => self.serving.ended(ANSWERED),
            Poll::Ready(Some(Ok(_))) => self.heard = Instant::now(),
            Poll::Pending => {
                if let Some(how) = self.poll_end(context) {
                    self.serving.ended(SILENT);
                    return Poll::Ready(Some(Err(how.into())));
                }
            }
        }
        polled.map(|frame| frame.map(|frame| frame.map_err(Into::into)))
    }

    fn is_end_stream(&self) -> bool {
        self.first.is_none() && self.rest.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        let mut hint = self.rest.size_hint();
        let first = self.first.as_ref().and_then(Frame::data_ref).map_or(0, |data| data.len() as u64);
        match hint.exact() {
            Some(rest) => hint.set_exact(rest + first),
            None => hint.set_lower(hint.lower() + first),
        }
        hint
    }
}
