//! Relays a response to the client as it arrives. This is used for responses that cannot be resumed.

use std::pin::Pin;
use std::task::{Context, Poll, ready};

use axum::BoxError;
use axum::body::Body;
use bytes::Bytes;
use futures_util::future::BoxFuture;
use hyper::body::{Frame, SizeHint};
use seam_config::GatewayConfig;
use seam_engines::aborts::{ABORTED, End, has_abort_reason};
use seam_router::{Route, Verdict};
use seam_types::sse;

use super::accounting::Ending;
use super::anthropic_errors::StreamFilter;
use super::buffered::Buffered;
use super::end_guard::EndGuard;
use super::heartbeat::{Heartbeat, Withheld};
use super::keep_alive::PING;
use super::stream_start::is_error_event;
use super::upstream::{Breakage, Read, Upstream};

/// The response body for the client.
pub(super) struct Relay {
    upstream: Upstream,
    /// The reason why this stream cannot be resumed. It is set only for streams, and only if resuming is enabled.
    obstacle: Option<&'static str>,
    /// Corrects the error types in a stream on `/v1/messages`. `None` for other responses.
    filter: Option<StreamFilter>,
    /// Guards the end of the stream. It is set only if the gateway knows how this kind of engine ends its streams.
    guard: Option<Box<EndGuard>>,
    /// Accounts for the memory that the guard holds.
    buffered: Buffered,
    heartbeat: Heartbeat,
    /// The keep-alive that this client understands.
    keep_alive: &'static str,
    /// The pending check of an abort. For a suspected abort, it resolves to whether the abort is real. For a confirmed
    /// abort, it resolves to whether only this engine is affected.
    inquiry: Option<BoxFuture<'static, bool>>,
    /// The engine's body has ended, and must not be polled again.
    has_ended: bool,
    /// Whether the last frame ended at an event boundary, so that the gateway can append an event of its own.
    is_between_events: bool,
    /// The error with which the client's connection is about to be aborted. The flag says whether the error event,
    /// which the client must get first, has been flushed.
    cut_off: Option<(String, bool)>,
}

impl Relay {
    /// Builds the response body. If there is neither a filter nor a guard, the response is relayed unchanged.
    pub(super) fn body(
        mut upstream: Upstream,
        obstacle: Option<&'static str>,
        filter: Option<StreamFilter>,
        guard: Option<EndGuard>,
        keep_alive: &'static str,
    ) -> Body {
        let is_between_events = guard.is_some();
        let guard = guard.map(Box::new);
        let inquiry = None;
        let has_ended = false;
        let cut_off = None;
        upstream.counts_output = true;
        Body::new(Self {
            upstream,
            obstacle,
            filter,
            guard,
            buffered: Buffered::default(),
            heartbeat: Heartbeat::default(),
            keep_alive,
            inquiry,
            has_ended,
            is_between_events,
            cut_off,
        })
    }

    fn is_edited(&self) -> bool {
        self.filter.is_some() || self.guard.is_some()
    }

    /// Passes the engine's next bytes through the filter and the guard, and returns the bytes to send to the client
    /// now.
    fn edit(&mut self, mut data: Bytes, is_last: bool) -> Bytes {
        let proxy = &self.upstream.proxy;
        if let Some(filter) = &mut self.filter {
            data = filter.push(data, is_last);
        }
        let Some(guard) = &mut self.guard else { return data };
        let was_overflowed = guard.is_overflowed();
        let mut events = guard.push(&data);
        if guard.is_overflowed() && !was_overflowed {
            proxy.gateway.cores.metrics.dropped("gateway_held_events");
        }
        if is_last && guard.doubt().is_none() {
            events.append(&mut guard.finish());
        }
        let held_bytes = guard.held_bytes();
        if held_bytes > 0 {
            self.heartbeat.record_withheld(if guard.holds_event() { Withheld::Event } else { Withheld::Bytes });
        }
        let events = self.buffered.release(events.into());
        // Nothing more is read while an abort is suspected, so the buffer cannot grow.
        if self.buffered.resize(&proxy.gateway, proxy.caller.client, held_bytes).is_err() && guard.doubt().is_none() {
            return self.buffered.release([&events[..], &guard.overflow()].concat().into());
        }
        events
    }

    /// Waits until a heartbeat is due for data that the guard holds back, and returns the heartbeat's text.
    fn poll_heartbeat(&mut self, context: &mut Context<'_>) -> Poll<&'static str> {
        let proxy = &self.upstream.proxy;
        match (ready!(self.heartbeat.poll_due(context)), proxy.route) {
            // Send no heartbeat after an overflow, because the client may be in the middle of an event.
            _ if self.guard.as_ref().is_some_and(|guard| guard.is_overflowed()) => Poll::Pending,
            _ if proxy.gateway.configured(GatewayConfig::keep_alive).is_zero() => Poll::Pending,
            // Use a ping event only on `/v1/messages`. On `/v1/responses`, OpenAI's libraries reject an event of an
            // unknown type.
            (Withheld::Event, Route::Messages) => Poll::Ready(PING),
            _ => Poll::Ready(self.keep_alive),
        }
    }

    /// Checks the bytes that go to the client for an abort, an error or the end of the response, and updates the
    /// heartbeat.
    fn inspect(&mut self, data: &[u8]) {
        self.heartbeat.record_sent(data);
        if self.upstream.proxy.route.has_finish_reasons() && has_abort_reason(data) {
            self.end(&Breakage::new(Ending::EngineAborted, ABORTED));
        } else if is_error_event(data) {
            self.end(&Breakage::new(Ending::EngineFailed, "the engine sent an error event"));
        } else if !self.is_edited() && self.upstream.is_end_stream() || data.ends_with(sse::DONE.as_bytes()) {
            // End the request now, because there may be no later poll: clients disconnect as soon as they have read the
            // last event, and a body that has ended is not polled again.
            self.upstream.proxy.end(Ending::Complete);
        }
        self.is_between_events = sse::ends_event(data);
    }

    /// Checks the abort that the guard suspects, if any. Returns the held end of the response if the client should get
    /// it.
    fn poll_doubt(&mut self, context: &mut Context<'_>) -> Poll<Result<Option<Bytes>, Breakage>> {
        while let Some((doubt, guard)) = self.guard.as_mut().and_then(|guard| Some((guard.doubt()?.clone(), guard))) {
            let proxy = &mut self.upstream.proxy;
            let inquiry = self.inquiry.get_or_insert_with(|| match &doubt {
                End::At(last) => Box::pin(proxy.is_cut_short(last.clone())),
                End::Aborted | End::Whole => Box::pin(proxy.is_abort_isolated()),
            });
            let holds = ready!(inquiry.as_mut().poll(context));
            self.inquiry = None;
            let aborted = Breakage::new(Ending::EngineAborted, ABORTED);
            match (doubt, holds) {
                (End::At(_), true) => guard.confirm_abort(),
                (_, true) => return Poll::Ready(Err(aborted)),
                (doubt, false) => {
                    let end = guard.release();
                    if doubt == End::Aborted {
                        self.end(&aborted);
                    }
                    return Poll::Ready(Ok(Some(self.buffered.release(end.into()))));
                }
            }
        }
        Poll::Ready(Ok(None))
    }

    /// The next frame for the client, which may be empty; `None` at the end.
    fn poll_next(&mut self, context: &mut Context<'_>) -> Poll<Result<Option<Frame<Bytes>>, Breakage>> {
        if let Some(end) = ready!(self.poll_doubt(context))? {
            return Poll::Ready(Ok(Some(Frame::data(end))));
        }
        if self.has_ended {
            self.upstream.proxy.end(Ending::Complete);
            return Poll::Ready(Ok(None));
        }
        Poll::Ready(Ok(Some(match ready!(self.upstream.poll_read(context)) {
            Read::Frame(frame) => frame.map_data(|data| self.edit(data, false)),
            Read::Silence => Frame::data(Bytes::new()),
            Read::Broken(breakage) => return Poll::Ready(Err(breakage)),
            Read::End => {
                self.has_ended = true;
                Frame::data(self.edit(Bytes::new(), true))
            }
        })))
    }

    fn end(&mut self, breakage: &Breakage) {
        if let Some(obstacle) = self.obstacle {
            self.upstream.proxy.record_not_resumed(&breakage.detail, obstacle, "refused");
        }
        self.upstream.proxy.end(breakage.ending);
    }

    /// Ends a response that has failed. The client's connection is aborted too, so that the client does not mistake the
    /// response for a complete one.
    fn break_off(&mut self, breakage: Breakage) -> Result<Frame<Bytes>, BoxError> {
        if breakage.ending == Ending::WrongOutput {
            self.obstacle = Some(Verdict::WRONG_OUTPUT);
        }
        let can_explain = self.is_between_events && !self.upstream.proxy.is_over();
        self.end(&breakage);
        if !can_explain {
            return Err(breakage.detail.into());
        }
        let Some(obstacle) = self.obstacle else { return Err(breakage.detail.into()) };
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
            // Yield once to flush the error event. The server writes its buffer only when the body is pending.
            Some((error, false)) => {
                self.cut_off = Some((error, true));
                context.waker().wake_by_ref();
                return Poll::Pending;
            }
            None => {}
        }
        loop {
            let Poll::Ready(next) = self.poll_next(context) else {
                return self.poll_heartbeat(context).map(|text| Some(Ok(Frame::data(text.into()))));
            };
            match next {
                Ok(Some(frame)) if frame.data_ref().is_some_and(Bytes::is_empty) => {}
                Ok(Some(frame)) => {
                    frame.data_ref().into_iter().for_each(|data| self.inspect(data));
                    return Poll::Ready(Some(Ok(frame)));
                }
                Ok(None) => return Poll::Ready(None),
                Err(breakage) => return Poll::Ready(Some(self.break_off(breakage))),
            }
        }
    }

    fn is_end_stream(&self) -> bool {
        self.cut_off.is_none() && !self.is_edited() && self.upstream.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        if self.is_edited() { SizeHint::default() } else { self.upstream.size_hint() }
    }
}
