//! Relays an engine's response body to the client as it arrives.

use std::pin::Pin;
use std::task::{Context, Poll};
use std::time::Duration;

use axum::BoxError;
use axum::body::Body;
use bytes::Bytes;
use hyper::body::{Body as _, Frame, SizeHint};
use tokio::time::{Instant, Sleep, sleep};

use super::accounting::Ending;
use super::proxy::Proxy;
use super::stream_start::{ABORTED, is_error_event, was_aborted};
use crate::agent::http::ResponseBody;

/// After this long without a byte, the engine's status is checked. Equals the minimum value of `engine.stuck_after`.
const STALL: Duration = Duration::from_secs(1);

/// The response body for the client. The request counts as load on its endpoint until this body ends or is dropped.
pub(super) struct Relay {
    /// The first frame, which was already read to detect that the response had begun.
    first: Option<Frame<Bytes>>,
    rest: ResponseBody,
    proxy: Box<Proxy>,
    last_frame_at: Instant,
    /// When to check for a stall; `None` until the body first has to wait.
    stall_check: Option<Pin<Box<Sleep>>>,
}

impl Relay {
    pub(super) fn body(first: Option<Frame<Bytes>>, rest: ResponseBody, proxy: Box<Proxy>) -> Body {
        Body::new(Self { first, rest, proxy, last_frame_at: Instant::now(), stall_check: None })
    }

    /// Whether this frame completes the response. Clients disconnect as soon as they have read the last event, which
    /// may be before the engine ends the body.
    fn is_last(&self, frame: &Frame<Bytes>) -> bool {
        self.rest.is_end_stream() || frame.data_ref().is_some_and(|data| data.ends_with(b"data: [DONE]\n\n"))
    }

    /// Returns the reason if the stream has stalled because its engine is dead or stuck. Otherwise schedules the next
    /// check.
    fn poll_death(&mut self, context: &mut Context<'_>) -> Option<String> {
        let check = self.stall_check.get_or_insert_with(|| Box::pin(sleep(STALL)));
        while check.as_mut().poll(context).is_ready() {
            let (now, due) = (Instant::now(), self.last_frame_at + STALL);
            if due <= now
                && let Some(why) = self.proxy.responder_death(now - self.last_frame_at)
            {
                return Some(why);
            }
            check.as_mut().reset(if due > now { due } else { now + STALL });
        }
        None
    }
}

impl hyper::body::Body for Relay {
    type Data = Bytes;
    type Error = BoxError;

    fn poll_frame(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, BoxError>>> {
        if let Some(first) = self.first.take() {
            // A body that has ended is not polled again.
            if self.is_last(&first) {
                self.proxy.end(Ending::Complete);
            }
            return Poll::Ready(Some(Ok(first)));
        }
        let polled = Pin::new(&mut self.rest).poll_frame(context);
        if let Poll::Ready(Some(Ok(frame))) = &polled
            && let Some(data) = frame.data_ref()
        {
            self.proxy.read_usage(data);
        }
        match &polled {
            Poll::Ready(Some(Ok(frame))) if frame.data_ref().is_some_and(|data| was_aborted(data)) => {
                self.proxy.end(Ending::EngineAborted);
                return Poll::Ready(Some(Err(ABORTED.into())));
            }
            Poll::Ready(Some(Ok(frame))) if frame.data_ref().is_some_and(|data| is_error_event(data)) => {
                self.proxy.end(Ending::EngineFailed);
            }
            Poll::Ready(None) => self.proxy.end(Ending::Complete),
            // Pass the error on, so that the client does not mistake a truncated stream for a complete one.
            Poll::Ready(Some(Err(_))) => self.proxy.end(Ending::EngineDisconnected),
            Poll::Ready(Some(Ok(frame))) if self.is_last(frame) => self.proxy.end(Ending::Complete),
            Poll::Ready(Some(Ok(_))) => self.last_frame_at = Instant::now(),
            Poll::Pending => {
                if let Some(why) = self.poll_death(context) {
                    self.proxy.end(Ending::EngineStalled);
                    return Poll::Ready(Some(Err(why.into())));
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
