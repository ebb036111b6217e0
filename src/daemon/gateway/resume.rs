//! Relays a stream that another engine can continue, and starts a move when its engine fails, turns slow or is drained.
//!
//! `router/lifecycle/state/moves.rs` decides whether the stream moves, and `router/response/resume.rs` joins the
//! events from the two engines.

mod continuation;
mod find_cut;
mod migrate;
mod recover;

use std::collections::VecDeque;
use std::future::poll_fn;
use std::task::Poll;
use std::time::Duration;

use axum::BoxError;
use axum::body::Body;
use bytes::Bytes;
use futures_util::future::BoxFuture;
use seam_config::GatewayConfig;
use seam_engines::aborts::ABORTED;
use seam_router::{
    Input, Interruption, Mismatch, Move, MoveCause, Output, Progress, ResumePlan, Route, Router, Transcript, Verdict,
};
use tokio::time::{Instant, timeout};

use super::accounting::Ending;
use super::buffered::Buffered;
use super::heartbeat::{self, Heartbeat, Withheld};
use super::keep_alive;
use super::shares::Claim;
use super::upstream::{Breakage, Read, Upstream};
use continuation::Continuation;
use migrate::WarmUp;

/// The memory limit for the transcripts of all streams, in KiB. A transcript holds the token ids and fields that are
/// needed to resume a stream. The limit is enough for 10,000 streams of 23,000 tokens.
pub(super) const MAX_TRANSCRIPTS_KIB: usize = 1 << 20;
/// The prompts' token ids are parsed into a compact form only when the free part of `MAX_TRANSCRIPTS_KIB` falls to this
/// many KiB. Parsing shrinks the ids by a third, but costs a lot of CPU time.
const COMPACT_BELOW_FREE_KIB: usize = MAX_TRANSCRIPTS_KIB / 4 * 3;
/// The size limit of the events that one stream holds back from its client, in bytes. It is enough for about 50,000
/// tokens.
const MAX_HELD_EVENT_BYTES: usize = 16 << 20;
/// How often a running stream asks the router whether it should move. While it waits for the move budget, it uses
/// `WAITING_REVIEW_INTERVAL` instead.
const REVIEW_INTERVAL: Duration = Duration::from_millis(250);
const WAITING_REVIEW_INTERVAL: Duration = Duration::from_millis(50);

/// One streamed response to a client, which several engines may generate in turn.
pub(super) struct ResumableStream {
    upstream: Upstream,
    transcript: Transcript,
    plan: ResumePlan,
    /// Accounts for the memory of `transcript` and `plan`.
    memory: Option<Claim>,
    /// What was read from the engine during a move that was then abandoned.
    held: VecDeque<Read>,
    /// The next items for the client.
    ready: VecDeque<Result<Bytes, String>>,
    next_review: Instant,
    /// Accounts for the memory of the events that `transcript` holds back.
    buffered: Buffered,
    heartbeat: Heartbeat,
    warm_up: Option<Box<WarmUp>>,
    /// Set once an attempted continuation has shown that the engines cannot continue this stream. The stream then stays
    /// on its engine, and a move is tried again only if it breaks.
    is_pinned: bool,
    /// Whether to continue this chat as a text completion, because an engine could not resume it as a chat.
    prefers_text: bool,
    is_closed: bool,
}

/// Whether the stream is flowing or moving. The futures of a move are boxed, so that they do not enlarge every stream.
enum State {
    Flowing(Box<ResumableStream>),
    /// A move in progress, with the interval between keep-alives (zero if they are disabled) and their text.
    Moving(BoxFuture<'static, Box<ResumableStream>>, Duration, Bytes),
}

/// The reason why a stream stops flowing for a while.
enum Pause {
    Broken(Breakage),
    Move(Move),
}

impl State {
    async fn next(mut self) -> Option<(Result<Bytes, BoxError>, Self)> {
        loop {
            self = match self {
                Self::Flowing(mut stream) => match stream.next().await {
                    Ok(item) => return Some((item?, Self::Flowing(stream))),
                    Err(pause) => Self::moving(stream, pause),
                },
                Self::Moving(moved, Duration::ZERO, _) => Self::Flowing(moved.await),
                Self::Moving(mut moved, interval, text) => match timeout(interval, &mut moved).await {
                    Ok(stream) => Self::Flowing(stream),
                    Err(_) => return Some((Ok(text.clone()), Self::Moving(moved, interval, text))),
                },
            };
        }
    }

    fn moving(mut stream: Box<ResumableStream>, pause: Pause) -> Self {
        let (interval, withheld) = match &pause {
            // Send frequent heartbeats in place of the events that are held back, because the old engine is still
            // generating during this kind of move.
            Pause::Move(granted) if granted.cause != MoveCause::Failure => (heartbeat::DELAY, Withheld::Event),
            _ => (stream.upstream.proxy.gateway.configured(GatewayConfig::keep_alive), Withheld::Bytes),
        };
        let text = stream.substitute(withheld);
        stream.transcript.compact();
        let moved = async move {
            match pause {
                Pause::Broken(breakage) => stream.recover(breakage).await,
                Pause::Move(granted) => stream.migrate(granted).await,
            }
            stream
        };
        Self::Moving(Box::pin(moved), interval, text)
    }
}

impl ResumableStream {
    pub(super) fn body(upstream: Upstream, transcript: Transcript, mut plan: ResumePlan) -> Body {
        plan.shrink_for(&transcript);
        let stream = Box::new(Self {
            memory: Some(upstream.proxy.gateway.transcript_memory.claim(upstream.proxy.caller.client)),
            next_review: upstream.last_frame_at + REVIEW_INTERVAL,
            upstream,
            transcript,
            plan,
            held: VecDeque::new(),
            ready: VecDeque::new(),
            buffered: Buffered::default(),
            heartbeat: Heartbeat::default(),
            warm_up: None,
            is_pinned: false,
            prefers_text: false,
            is_closed: false,
        });
        Body::from_stream(futures_util::stream::unfold(State::Flowing(stream), State::next))
    }

    /// The next item for the client; `None` at the end.
    async fn next(&mut self) -> Result<Option<Result<Bytes, BoxError>>, Pause> {
        loop {
            match self.ready.pop_front() {
                Some(Ok(bytes)) => return Ok(Some(Ok(bytes))),
                Some(Err(error)) => {
                    // Yield once to flush the earlier events. The server writes its buffer only when the body is
                    // pending.
                    tokio::task::yield_now().await;
                    return Ok(Some(Err(error.into())));
                }
                None if self.is_closed => return Ok(None),
                None => {}
            }
            if self.held.is_empty() && self.upstream.last_frame_at >= self.next_review {
                // Do not count the time since the last frame as engine silence, because the client may have been slow
                // to read that frame.
                self.review(Duration::ZERO).await?;
                continue;
            }
            let next = poll_fn(|context| match self.held.pop_front() {
                Some(read) => Poll::Ready(Ok(read)),
                None => match self.upstream.poll_read(context) {
                    Poll::Ready(read) => Poll::Ready(Ok(read)),
                    Poll::Pending => self.heartbeat.poll_due(context).map(Err),
                },
            });
            match next.await {
                Ok(Read::Silence) => self.review(self.upstream.last_frame_at.elapsed()).await?,
                Ok(read) => self.accept(read).map_err(Pause::Broken)?,
                Err(withheld) => self.send(self.substitute(withheld)),
            }
        }
    }

    /// The bytes that the client gets in place of what is withheld.
    fn substitute(&self, withheld: Withheld) -> Bytes {
        let proxy = &self.upstream.proxy;
        if self.transcript.is_overflowing() || proxy.gateway.configured(GatewayConfig::keep_alive).is_zero() {
            return Bytes::new();
        }
        // An SSE comment becomes part of the next event, which some clients then skip. So follow the comment with an
        // empty event where possible.
        let comment = keep_alive::text(Route::Chat, &proxy.caller.headers);
        match (self.transcript.empty_event(), withheld) {
            (Some(event), Withheld::Bytes) => event.into(),
            (Some(event), Withheld::Event) => format!("{comment}{event}").into(),
            (None, _) => comment.into(),
        }
    }

    /// Passes on what the engine has sent.
    fn accept(&mut self, read: Read) -> Result<(), Breakage> {
        let result = match read {
            Read::Frame(frame) => {
                let data = frame.into_data().unwrap_or_default();
                // Cap the allocation, because most of a large frame is the prompt's token ids, which the client does
                // not get.
                let mut events = Vec::with_capacity(data.len().min(4_096));
                let result = self.transcript.relay(&data, &mut events);
                self.count_tokens();
                if events.is_empty() {
                    let is_held = self.transcript.held_bytes().is_some() && !keep_alive::is_comment(&data);
                    self.heartbeat.record_withheld(if is_held { Withheld::Event } else { Withheld::Bytes });
                }
                self.send(events);
                self.account_memory();
                result.map_err(breakage_of)
            }
            Read::Silence => Ok(()),
            Read::End => {
                let rest = self.transcript.end().map_err(|why| Breakage::new(Ending::EngineDisconnected, why))?;
                self.send(rest);
                self.close(Ending::Complete);
                Ok(())
            }
            Read::Broken(breakage) => Err(breakage),
        };
        if self.transcript.is_finished() {
            self.abandon_warm_up("the response ended first");
        }
        if self.transcript.is_done() {
            // End the request now, without waiting for the end of the engine's body. Clients disconnect as soon as they
            // have read the last event, which may be before the body ends.
            self.upstream.proxy.end(Ending::Complete);
        }
        result
    }

    fn count_tokens(&mut self) {
        let tokens = &mut self.upstream.proxy.tokens;
        tokens.count_prompt(self.transcript.prompt_tokens() as u64);
        tokens.set_output(self.transcript.output_tokens() as u64, !self.transcript.has_token_counts());
    }

    fn send(&mut self, events: impl Into<Bytes>) {
        let events = events.into();
        if !events.is_empty() {
            self.heartbeat.record_sent(&events);
            self.ready.push_back(Ok(self.buffered.release(events)));
        }
    }

    fn close(&mut self, ending: Ending<'_>) {
        self.upstream.proxy.end(ending);
        self.is_closed = true;
    }

    /// Releases the held events to the client if they exceed a memory limit.
    fn limit_held_events(&mut self) {
        let proxy = &self.upstream.proxy;
        let bytes = self.transcript.buffered_bytes();
        let why = if bytes > MAX_HELD_EVENT_BYTES {
            proxy.gateway.cores.metrics.dropped("gateway_held_events");
            "its events were too long to be held back"
        } else if self.buffered.resize(&proxy.gateway, proxy.caller.client, bytes).is_err() {
            "the gateway's memory for responses was full (gateway.max_buffered)"
        } else {
            return;
        };
        let mut events = Vec::new();
        self.transcript.overflow(why, &mut events);
        self.send(events);
    }

    fn account_memory(&mut self) {
        self.limit_held_events();
        let Some(memory) = &mut self.memory else { return };
        let kib = |transcript: &Transcript| (transcript.memory() + self.plan.memory()).div_ceil(1_024);
        if kib(&self.transcript) > memory.amount() && memory.pool().free() < COMPACT_BELOW_FREE_KIB {
            self.transcript.compact();
            drop(memory.split_off(memory.amount().saturating_sub(kib(&self.transcript))));
        }
        if memory.grow_to(kib(&self.transcript)).is_err() {
            self.upstream.proxy.gateway.cores.metrics.dropped("gateway_token_ids");
            self.transcript.give_up("the gateway's memory for token ids was full");
        }
        if self.transcript.memory() == 0 && self.transcript.obstacle().is_some() && self.transcript.output_tokens() > 0
        {
            self.plan.shrink_for(&self.transcript);
            self.memory = None;
        }
    }

    /// Pauses the stream if the router wants it to move.
    async fn review(&mut self, silence: Duration) -> Result<(), Pause> {
        let proxy = &self.upstream.proxy;
        self.next_review = Instant::now() + REVIEW_INTERVAL;
        if let Some(warm_up) = self.warm_up.take_if(|warm_up| warm_up.is_over()) {
            return Box::pin(self.finish_warm_up(*warm_up)).await;
        }
        let can_move = !self.is_pinned
            && self.warm_up.is_none()
            && self.transcript.obstacle().is_none()
            && !self.transcript.is_finished();
        let silent_ms = silence.as_millis() as u64;
        let is_worthwhile = |router: &Router| {
            router.needs_review(proxy.id, silent_ms)
                && (!self.transcript.is_changed_by_move() || router.has_failed(proxy.id, silent_ms))
        };
        if can_move && proxy.gateway.cores.router.read_router(is_worthwhile) {
            match self.ask_router(silent_ms) {
                Verdict::Move(granted) => return Err(Pause::Move(granted)),
                Verdict::Wait => self.next_review = Instant::now() + WAITING_REVIEW_INTERVAL,
                Verdict::Stay | Verdict::Refuse(_) => {}
            }
        }
        Ok(())
    }

    fn ask_router(&self, silent_ms: u64) -> Verdict {
        let proxy = &self.upstream.proxy;
        let output_tokens = self.transcript.output_tokens();
        let progress = Progress {
            tokens: (self.transcript.prompt_tokens() + output_tokens) as u64,
            output_tokens: output_tokens as u64,
            remaining_tokens: self.plan.remaining_tokens(output_tokens),
            silent_ms,
        };
        match proxy.gateway.cores.router.step(Input::Review(proxy.id, progress)) {
            Some(Output::Reviewed(_, verdict)) => verdict,
            _ => Verdict::Refuse("the request has ended"),
        }
    }

    /// Decides whether to retry a mismatched continuation as a text completion, and remembers that choice.
    fn falls_back_to_text(&mut self, why: Mismatch) -> bool {
        matches!(why, Mismatch::Parser | Mismatch::Prompt)
            && self.transcript.is_plain_chat()
            && !std::mem::replace(&mut self.prefers_text, true)
    }

    /// From now on the client gets the events of `continuation`.
    fn switch_to(&mut self, continuation: Continuation, cause: MoveCause, why: &str) {
        let Continuation { upstream, transcript, events, cut_tokens, .. } = continuation;
        let old = &self.upstream.proxy;
        let request_id = old.attempt();
        let from = old.responder_name();
        let to = upstream.proxy.responder_name();
        tracing::info!(request_id, %from, %to, after_tokens = cut_tokens, why, "stream moved to another engine");
        old.record_moved(cause, cut_tokens, why);
        self.replace_upstream(upstream);
        self.transcript = transcript;
        self.count_tokens();
        self.send(events);
        self.account_memory();
        if self.transcript.is_done() {
            self.upstream.proxy.end(Ending::Complete);
        }
    }

    fn replace_upstream(&mut self, mut upstream: Upstream) {
        self.upstream.proxy.hand_over(&mut upstream.proxy);
        self.upstream = upstream;
        self.held.clear();
    }
}

fn breakage_of(interruption: Interruption) -> Breakage {
    match interruption {
        Interruption::Aborted(events) => {
            Breakage { event: Some(events), ..Breakage::new(Ending::EngineAborted, ABORTED) }
        }
        Interruption::Error(event) => {
            Breakage { event: Some(event), ..Breakage::new(Ending::EngineFailed, "the engine sent an error event") }
        }
        Interruption::TooLarge => Breakage::new(Ending::EngineFailed, "the engine sent an event of more than 64 MiB"),
        Interruption::Mismatch(why) => Breakage::new(Ending::EngineFailed, why.to_string()),
    }
}
