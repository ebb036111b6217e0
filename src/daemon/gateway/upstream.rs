//! Reads the body of an engine's response after it has begun. If the body stalls, checks whether the engine has died.

use std::pin::Pin;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bytes::Bytes;
use hyper::body::{Body as _, Frame, SizeHint};
use seam_engines::signals::{CacheHitEditor, Scanner};
use seam_router::{Input, Route, Signs, Usage};
use tokio::time::{Instant, Sleep, sleep};

use super::accounting::Ending;
use super::proxy::Proxy;
use crate::http::ResponseBody;

/// The engine's status is checked when a response has delivered no byte for this long. This equals the smallest allowed
/// value of `engine.stuck_after`.
const STALL: Duration = Duration::from_secs(1);

/// The result of waiting for an engine.
pub(super) enum Read {
    Frame(Frame<Bytes>),
    /// Another [`STALL`] has passed without a byte, and the engine may still be alive.
    Silence,
    End,
    Broken(Breakage),
}

/// The failure of a response after it began.
pub(super) struct Breakage {
    pub(super) ending: Ending<'static>,
    /// A description of the failure, for logs, `seamctl explain` and the client.
    pub(super) detail: String,
    /// The JSON of the engine's own error event, or the events with which it has aborted the request.
    pub(super) event: Option<Bytes>,
}

impl Breakage {
    pub(super) fn new(ending: Ending<'static>, detail: impl Into<String>) -> Self {
        Self { ending, detail: detail.into(), event: None }
    }
}

/// An engine's response that is being read. The request counts as load on its endpoint until the response ends or is
/// dropped.
pub(super) struct Upstream {
    /// The first frame, which was already read to detect that the response had begun.
    first: Option<Frame<Bytes>>,
    rest: ResponseBody,
    pub(super) proxy: Box<Proxy>,
    pub(super) last_frame_at: Instant,
    /// When to check for a stall; `None` until the body first has to wait.
    stall_check: Option<Pin<Box<Sleep>>>,
    signs: Signs,
    scanner: Scanner,
    editor: Option<Box<CacheHitEditor>>,
    /// Whether the output tokens are counted here, because the stream has no transcript that counts them.
    pub(super) counts_output: bool,
}

impl Upstream {
    pub(super) fn new(first: Option<Frame<Bytes>>, rest: ResponseBody, proxy: Box<Proxy>) -> Self {
        let editor = |counts| {
            Box::new(CacheHitEditor::new(counts, proxy.route == Route::Messages).with_slices(proxy.sliced_tokens))
        };
        Self {
            editor: proxy.prefill_counts.map(editor),
            first,
            rest,
            proxy,
            last_frame_at: Instant::now(),
            stall_check: None,
            signs: Signs::default(),
            scanner: Scanner::default(),
            counts_output: false,
        }
    }

    pub(super) fn poll_read(&mut self, context: &mut Context<'_>) -> Poll<Read> {
        if let Some(first) = self.first.take() {
            return Poll::Ready(self.accept(first));
        }
        if let Some(why) = self.proxy.wrong_output() {
            return Poll::Ready(Read::Broken(Breakage::new(Ending::WrongOutput, why)));
        }
        let Poll::Ready(frame) = Pin::new(&mut self.rest).poll_frame(context) else { return self.poll_stall(context) };
        Poll::Ready(match frame {
            Some(Ok(frame)) => {
                self.last_frame_at = Instant::now();
                self.accept(frame)
            }
            Some(Err(error)) => {
                Read::Broken(Breakage::new(Ending::EngineDisconnected, format!("the connection broke: {error}")))
            }
            None => Read::End,
        })
    }

    #[inline]
    fn accept(&mut self, mut frame: Frame<Bytes>) -> Read {
        if let Some(editor) = &mut self.editor {
            frame = frame.map_data(|data| editor.edit(data));
            // Only an engine that has computed the prompt itself says whether it has found the slices.
            if let Some(hits) = editor.take_replaced_hits()
                && self.proxy.sliced_tokens.is_some()
            {
                self.proxy.report_slices_found(hits);
            }
        }
        self.inspect(&frame);
        Read::Frame(frame)
    }

    fn inspect(&mut self, frame: &Frame<Bytes>) {
        let Some(data) = frame.data_ref() else { return };
        let proxy = &mut self.proxy;
        if self.signs.find(data) {
            proxy.gateway.cores.router.step(Input::Garbled(proxy.id));
        }
        if !proxy.awaits_usage && !proxy.awaits_transfer_time && !self.counts_output {
            return;
        }
        let found = self.scanner.read_counts(data);
        if let Some(counts) = found.prompt {
            proxy.record_usage(Usage::of(proxy.route, counts));
        }
        if let Some(ms) = found.queue_ms
            && std::mem::take(&mut proxy.awaits_transfer_time)
        {
            proxy.record_transfer_time(ms);
        }
        if self.counts_output {
            proxy.tokens.count_frame(data, found.output_tokens);
        }
    }

    pub(super) async fn read(&mut self) -> Read {
        std::future::poll_fn(|context| self.poll_read(context)).await
    }

    /// Waits for the response to stall. The timer is reset only when it fires, so that a frame costs no timer
    /// operation.
    fn poll_stall(&mut self, context: &mut Context<'_>) -> Poll<Read> {
        let check = self.stall_check.get_or_insert_with(|| Box::pin(sleep(STALL)));
        loop {
            ready!(check.as_mut().poll(context));
            let now = Instant::now();
            let due = self.last_frame_at + STALL;
            check.as_mut().reset(if due > now { due } else { now + STALL });
            if due <= now {
                let death = self.proxy.responder_death(now - self.last_frame_at);
                let broken = |why| Read::Broken(Breakage::new(Ending::EngineStalled, why));
                return Poll::Ready(death.map_or(Read::Silence, broken));
            }
        }
    }

    pub(super) fn is_end_stream(&self) -> bool {
        self.first.is_none() && self.rest.is_end_stream()
    }

    pub(super) fn size_hint(&self) -> SizeHint {
        if self.editor.is_some() {
            return SizeHint::default();
        }
        let mut hint = self.rest.size_hint();
        let first = self.first.as_ref().and_then(Frame::data_ref).map_or(0, |data| data.len() as u64);
        match hint.exact() {
            Some(rest) => hint.set_exact(rest + first),
            None => hint.set_lower(hint.lower() + first),
        }
        hint
    }
}
