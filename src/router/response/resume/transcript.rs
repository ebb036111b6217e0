//! Follows a stream on its way to the client: records its token ids, and hides them unless the client asked for them.

mod continuation;
mod record;
mod relay;

use std::borrow::Cow;

use bytes::Bytes;
use seam_types::sse;
use serde_json::json;

use super::cut::{Cut, Tail};
use super::event::{Channel, Head};
use super::shape::Shape;
use super::splice::{Mismatch, Splice};
use super::text::Text;
use super::token_ids::TokenIds;
use crate::request::{Extras, Route};

const NO_IDS: &str = "the engine returned no token ids";
pub(crate) const STRUCTURED: &str = "it has structured output, whose grammar would start again";

/// What a client has asked to see in its stream.
#[derive(Clone, Debug)]
pub struct StreamOptions {
    pub route: Route,
    pub(crate) wants_token_ids: bool,
    pub(crate) wants_logprobs: bool,
    pub(crate) wants_usage: bool,
    pub(crate) has_tools: bool,
    /// The request asks for structured output, or forces a tool call.
    pub(crate) has_grammar: bool,
    /// The request has a sampling penalty that counts only output tokens. A move to another engine resets such a
    /// penalty, because the output so far becomes part of the prompt.
    pub(crate) has_penalty: bool,
    /// The request limits its output tokens. Otherwise the engine's default limit applies, which the gateway does not
    /// know, and which would start again after a move.
    pub has_limit: bool,
    pub(crate) stops: Vec<String>,
    /// The characters that the engine holds back in case they begin a stop string.
    pub(crate) lag_chars: usize,
    pub(crate) releases_partial_tokens: bool,
}

impl StreamOptions {
    fn wants_each_token(&self) -> bool {
        self.wants_token_ids || self.wants_logprobs
    }
}

/// The reason why the rest of a stream is not passed on.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Interruption {
    /// The engine has aborted the request. Holds the abort event and the events after it.
    Aborted(Bytes),
    /// The engine has sent an error event, with this JSON.
    Error(Bytes),
    /// An event is too large to be held until it is complete.
    TooLarge,
    /// The stream is a continuation that does not fit.
    Mismatch(Mismatch),
}

/// The events of a tool call or of structured output, which are held back from the client until they are complete.
#[derive(Clone, Debug)]
struct Held {
    /// The number of output tokens before the held events.
    after_tokens: usize,
    events: Vec<u8>,
}

/// The state of one stream, across all engines that have generated a part of it.
#[derive(Clone, Debug)]
pub struct Transcript {
    options: StreamOptions,
    extras: Extras,
    holds_calls: bool,
    held: Option<Held>,
    /// Takes the place of `ids` for an engine that streams none.
    text: Option<Text>,
    /// The client gets an abort as the engine sends it.
    passes_abort: bool,
    /// The start of an event whose end has not arrived. The client gets only whole events.
    partial: Vec<u8>,
    /// The current event was too large to hold, so it goes to the client unread.
    is_overflowing: bool,
    head: Option<Head>,
    /// The template from the last ordinary event, for the fast path. `None` for a continuation, whose events need more
    /// edits.
    shape: Option<Shape>,
    /// The prompt's token ids, then the output's. Empty once there is an `obstacle`.
    ids: TokenIds,
    prompt_tokens: usize,
    output_tokens: usize,
    /// The output tokens up to the last event with reasoning.
    reasoning_tokens: usize,
    tail: Option<Tail>,
    /// The reason why the stream cannot be resumed any more.
    obstacle: Option<&'static str>,
    /// Set only for a continuation: the number of earlier output tokens that were sent to the new engine as part of its
    /// prompt.
    inherited_tokens: Option<usize>,
    /// The engine continues a chat as a completion, so its events are converted.
    is_converted: bool,
    /// Set until a continuation is verified.
    splice: Option<Box<Splice>>,
    is_finished: bool,
    has_final_usage: bool,
    is_done: bool,
}

impl Transcript {
    /// Creates the transcript of a stream that has not begun. `marks` is set if the stream carries no token ids, and
    /// holds the tags that open and close the model's reasoning.
    pub fn new(options: StreamOptions, marks: Option<[&'static str; 2]>) -> Self {
        Self {
            ids: TokenIds::new(!options.wants_token_ids && marks.is_none()),
            options,
            extras: Extras::default(),
            holds_calls: false,
            held: None,
            text: marks.map(Text::new),
            passes_abort: false,
            partial: Vec::new(),
            is_overflowing: false,
            head: None,
            shape: None,
            prompt_tokens: 0,
            output_tokens: 0,
            reasoning_tokens: 0,
            tail: None,
            obstacle: None,
            inherited_tokens: None,
            is_converted: false,
            splice: None,
            is_finished: false,
            has_final_usage: false,
            is_done: false,
        }
    }

    /// Sets the `extras`, which the gateway asked the engine to add to the stream and which are hidden from the client.
    /// If `holds_calls` is set, tool calls and structured output are held back until they are complete.
    #[must_use]
    pub fn with(self, extras: Extras, holds_calls: bool) -> Self {
        Self { extras, holds_calls, ..self }
    }

    /// Marks the stream as not resumable, and frees what a continuation would need. Only the first reason is kept. Held
    /// events go to the client together with the next event.
    pub fn give_up(&mut self, why: &'static str) {
        self.obstacle.get_or_insert(why);
        self.ids.discard();
        self.text.iter_mut().for_each(Text::clear);
    }

    /// The reason why the stream cannot be resumed, if there is one.
    #[must_use]
    pub fn obstacle(&self) -> Option<&'static str> {
        self.obstacle.or(self.head.is_none().then_some(NO_IDS))
    }

    /// The token ids of the prompt and of the output so far. The list is empty if any id is invalid. A call may have to
    /// parse the prompt's ids first.
    #[must_use]
    pub fn ids(&self) -> Cow<'_, [u32]> {
        self.ids.all().unwrap_or_default()
    }

    /// Parses the prompt's token ids, which then take less memory, and are quicker to read.
    pub fn compact(&mut self) {
        if self.ids.compact().is_err() {
            self.give_up(NO_IDS);
        }
    }

    /// Whether a continuation is built from the request's messages, and not from token ids.
    #[must_use]
    pub fn needs_messages(&self) -> bool {
        self.text.is_some() && self.obstacle.is_none()
    }

    /// Whether moving the stream to another engine would change the rest of the response. Such a stream is moved only
    /// if its engine fails. An engine that continues from text may split it into other tokens than were generated.
    #[must_use]
    pub fn is_changed_by_move(&self) -> bool {
        self.options.has_penalty || !self.options.has_limit || self.text.is_some()
    }

    /// The bytes of the events that are held back; `None` while the client gets them as they come.
    #[must_use]
    pub fn held_bytes(&self) -> Option<usize> {
        self.held.as_ref().map(|held| held.events.len())
    }

    /// Like `held_bytes`, but also counts the start of an incomplete event.
    pub fn buffered_bytes(&self) -> usize {
        self.held_bytes().unwrap_or(0) + self.partial.len()
    }

    /// An event of this stream that adds nothing to the response. Returns `None` before the stream's first event, and
    /// once it has finished.
    pub fn empty_event(&self) -> Option<String> {
        if self.is_finished || self.is_done {
            return None;
        }
        let text = if self.options.route == Route::Chat { r#""delta":{}"# } else { r#""text":"""# };
        let ids = if self.options.wants_token_ids { r#","token_ids":[]"# } else { "" };
        let choices = format!(r#""choices":[{{"index":0,{text},"logprobs":null,"finish_reason":null{ids}}}]"#);
        Some(self.head.as_ref()?.event(&choices))
    }

    /// Whether the client is in the middle of an event that was too large to hold.
    pub fn is_overflowing(&self) -> bool {
        self.is_overflowing
    }

    /// Returns an approximate cut without searching for one. It is good enough for a warm-up continuation, whose only
    /// purpose is to fill the new engine's prefix cache.
    #[must_use]
    pub fn rough_cut(&self) -> Cut {
        Cut::after(if self.text.is_some() { 0 } else { self.sent_tokens() })
    }

    /// The output tokens before the events that are held back.
    fn sent_tokens(&self) -> usize {
        self.held.as_ref().map_or(self.output_tokens, |held| held.after_tokens)
    }

    /// The tokens of the prompt; 0 until the engine has sent their ids or their count.
    #[must_use]
    pub fn prompt_tokens(&self) -> usize {
        self.prompt_tokens
    }

    /// Whether the stream is a chat that can be continued as a completion. That is possible only if none of the
    /// engine's chat parsers would change the rest of the text.
    #[must_use]
    pub fn is_plain_chat(&self) -> bool {
        let StreamOptions { route, has_tools, wants_logprobs, .. } = self.options;
        let is_content = self.tail.as_ref().is_some_and(|tail| tail.channel == Channel::Content);
        route == Route::Chat && is_content && !has_tools && !wants_logprobs && self.text.is_none()
    }

    /// Makes this continuation of a plain chat convert the engine's completion events into chat events.
    pub fn convert_from_text(&mut self) {
        self.is_converted = true;
    }

    /// The tokens that all engines have generated for this stream.
    #[must_use]
    pub fn output_tokens(&self) -> usize {
        self.output_tokens
    }

    /// The memory of what is kept for a continuation, in bytes.
    #[must_use]
    pub fn memory(&self) -> usize {
        self.ids.memory() + self.text.as_ref().map_or(0, Text::memory)
    }

    /// Whether the events so far may go to the client. A continuation's events must be verified first.
    #[must_use]
    pub fn is_verified(&self) -> bool {
        self.splice.is_none()
    }

    /// Whether [`output_tokens`](Self::output_tokens) is the engines' own count, and not a count of events.
    pub fn has_token_counts(&self) -> bool {
        self.prompt_tokens > 0 || self.has_final_usage
    }

    /// Whether the last token has been generated.
    #[must_use]
    pub fn is_finished(&self) -> bool {
        self.is_finished
    }

    /// Whether the stream's last event has been passed on.
    #[must_use]
    pub fn is_done(&self) -> bool {
        self.is_done
    }

    /// Returns the bytes that are left after the last whole event. Call this when the engine's response body has ended.
    ///
    /// # Errors
    /// Fails if the stream lacks its last event. This is checked only if the engine has sent the prompt's token ids or
    /// their count, because only then is the stream's format known.
    pub fn end(&mut self) -> Result<Vec<u8>, &'static str> {
        let rest = std::mem::take(&mut self.partial);
        if self.is_done || self.prompt_tokens == 0 { Ok(rest) } else { Err("the stream ended before its last event") }
    }

    /// The events that a finished response still lacks, if its engine has failed just before sending them.
    #[must_use]
    pub fn closing_events(&self) -> Option<String> {
        if !self.is_finished || self.prompt_tokens == 0 {
            return None;
        }
        let head = self.head.as_ref()?;
        let prompt = self.prompt_tokens;
        let output = self.output_tokens;
        let usage = json!({"prompt_tokens": prompt, "completion_tokens": output, "total_tokens": prompt + output});
        let lacks_usage = self.options.wants_usage && !self.has_final_usage;
        let usage = lacks_usage.then(|| head.event(&format!(r#""choices":[],"usage":{usage}"#)));
        Some(usage.unwrap_or_default() + sse::DONE)
    }
}
