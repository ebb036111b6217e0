//! Relays a response that cannot be resumed to the client, as it arrives.

use std::pin::Pin;
use std::task::{Context, Poll, ready};

use axum::BoxError;
use axum::body::Body;
use bytes::Bytes;
use hyper::body::{Frame, SizeHint};

use super::accounting::Ending;
use super::anthropic_errors::StreamFilter;
use super::output_tokens;
use super::stream_start::{ABORTED, is_error_event, was_aborted};
use super::upstream::{Breakage, Read, Upstream};
use crate::cores::routing::Verdict;

/// The response body for the client.
pub(super) struct Relay {
    upstream: Upstream,
    /// Set for a stream while resuming is on: the reason why it does not apply.
    obstacle: Option<&'static str>,
    /// Set for a stream on `/v1/messages`. Other responses are relayed unchanged.
    filter: Option<StreamFilter>,
    /// The engine's body has ended, and must not be polled again.
    has_ended: bool,
    /// The last frame has ended with a whole event, so another may follow.
    is_between_events: bool,
    /// The error that cuts the response off, and whether the error event before it has been flushed.
    cut_off: Option<(String, bool)>,
}

impl Relay {
    pub(super) fn body(upstream: Upstream, obstacle: Option<&'static str>, filter: Option<StreamFilter>) -> Body {
        Body::new(Self { upstream, obstacle, filter, has_ended: false, is_between_events: false, cut_off: None })
    }

    fn inspect(&mut self, data: &[u8]) {
        let proxy = &mut self.upstream.proxy;
        proxy.output_tokens = output_tokens::count_after(proxy.output_tokens, data);
        if was_aborted(data) {
            self.end(&Breakage::new(Ending::EngineAborted, ABORTED));
        } else if is_error_event(data) {
            self.end(&Breakage::new(Ending::EngineFailed, "the engine sent an error event"));
        } else if self.upstream.is_end_stream() || data.ends_with(b"data: [DONE]\n\n") {
            // Clients disconnect as soon as they have read the last event, and a body that has ended is not polled.
            self.upstream.proxy.end(Ending::Complete);
        }
        self.is_between_events = data.ends_with(b"\n\n");
    }

    fn end(&mut self, breakage: &Breakage) {
        if let Some(obstacle) = self.obstacle {
            self.upstream.proxy.record_not_resumed(&breakage.detail, obstacle, "refused");
        }
        self.upstream.proxy.end(breakage.ending);
    }

    /// The client's connection breaks too, so that it does not take the response for complete.
    fn break_off(&mut self, breakage: Breakage) -> Result<Frame<Bytes>, BoxError> {
        if breakage.ending == Ending::WrongOutput {
            self.obstacle = Some(Verdict::WRONG_OUTPUT);
        }
        let can_explain = self.is_between_events && !self.upstream.proxy.is_over();
        self.end(&breakage);
        let Some(obstacle) = self.obstacle.filter(|_| can_explain) else { return Err(breakage.detail.into()) };
        let event = self.upstream.proxy.error_event(&breakage.detail, obstacle);
        self.cut_off = Some((breakage.detail, false));
        Ok(Frame::data(event))
    }
}

impl hyper::body::Body for Relay {
    type Data = Bytes;
    type Error = BoxError;

    fn poll_frame(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, BoxError>>> {
        match self.cut_off.take() {
            Some((error, true)) => return Poll::Ready(Some(Err(error.into()))),
            // The server writes what it has buffered only when the body is pending.
            Some((error, false)) => {
                self.cut_off = Some((error, true));
                context.waker().wake_by_ref();
                return Poll::Pending;
            }
            None if self.has_ended => return Poll::Ready(None),
            None => {}
        }
        let frame = loop {
            match ready!(self.upstream.poll_read(context)) {
                Read::Frame(mut frame) => {
                    let is_last = self.upstream.is_end_stream();
                    if let Some((filter, data)) = self.filter.as_mut().zip(frame.data_mut()) {
                        *data = filter.push(std::mem::take(data), is_last);
                        if data.is_empty() {
                            continue;
                        }
                    }
                    frame.data_ref().into_iter().for_each(|data| self.inspect(data));
                    break Ok(frame);
                }
                Read::Silence => {}
                Read::Broken(breakage) => break Err(breakage),
                Read::End => {
                    self.upstream.proxy.end(Ending::Complete);
                    self.has_ended = true;
                    let rest = self.filter.as_mut().map(|filter| filter.push(Bytes::new(), true));
                    return Poll::Ready(rest.filter(|rest| !rest.is_empty()).map(|rest| Ok(Frame::data(rest))));
                }
            }
        };
        Poll::Ready(Some(frame.or_else(|breakage| self.break_off(breakage))))
    }

    fn is_end_stream(&self) -> bool {
        self.cut_off.is_none() && self.upstream.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        if self.filter.is_some() { SizeHint::default() } else { self.upstream.size_hint() }
    }
}
