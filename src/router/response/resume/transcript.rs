//! Follows a stream on its way to the client: records its token ids, and hides them unless the client asked for them.

mod continuation;

use std::borrow::Cow;

use bytes::Bytes;
use seam_types::sse;
use serde_json::{Value, json};

use super::cut::{Cut, MATCHED_CHARS, Tail, last_chars};
use super::event::{Channel, Edits, Event, Head, unquote};
use super::shape::Shape;
use super::splice::{Mismatch, Prompt, Splice};
use super::text::Text;
use super::token_ids::TokenIds;
use crate::request::{Extras, Route};

/// The transcript keeps the end of the response's text (the tail). Once the tail exceeds this many bytes, it is
/// shortened to its last few characters.
const MAX_TAIL_BYTES: usize = 256;
/// The size limit for one event. It is large because the first event holds the prompt's token ids.
const MAX_EVENT_BYTES: usize = 64 << 20;
/// An event up to this size is held until it is complete, even when memory is short.
const MAX_USUAL_EVENT_BYTES: usize = 4 << 10;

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

    /// Takes the next bytes from the engine, and appends the bytes that the client should get to `out`.
    ///
    /// # Errors
    /// Fails if the stream is interrupted. `out` then holds the events before the interruption, and any further bytes
    /// from this engine are of no use.
    pub fn relay(&mut self, bytes: &[u8], out: &mut Vec<u8>) -> Result<(), Interruption> {
        let known = self.partial.len();
        let bytes = self.ids.extract_prompt(&mut self.partial, bytes);
        if self.ids.extracted_bytes() > MAX_EVENT_BYTES {
            return Err(Interruption::TooLarge);
        }
        self.relay_after(known, bytes, out)
    }

    /// Relays the buffered bytes in `partial`, followed by `bytes`. The first `known` bytes of `partial` are already
    /// known to contain no end of an event.
    fn relay_after(&mut self, known: usize, bytes: &[u8], out: &mut Vec<u8>) -> Result<(), Interruption> {
        if self.partial.is_empty() && sse::ends_event(bytes) {
            return self.relay_events(bytes, out);
        }
        self.partial.extend_from_slice(bytes);
        if self.is_overflowing {
            return self.relay_overflow(out);
        }
        let Some(events) = sse::take_events(&mut self.partial, known) else {
            return if self.partial.len() > MAX_EVENT_BYTES { Err(Interruption::TooLarge) } else { Ok(()) };
        };
        self.relay_events(&events, out)
    }

    /// Appends all that is held back to `out`. The stream cannot be resumed afterwards, and `why` is recorded as the
    /// reason.
    pub fn overflow(&mut self, why: &'static str, out: &mut Vec<u8>) {
        self.give_up(why);
        if let Some(held) = self.held.take() {
            out.extend(held.events);
        }
        if self.partial.len() > MAX_USUAL_EVENT_BYTES {
            self.is_overflowing = true;
            self.pass_partial(out);
        }
    }

    fn relay_overflow(&mut self, out: &mut Vec<u8>) -> Result<(), Interruption> {
        let Some(end) = sse::end_of_first_event(&self.partial) else {
            self.pass_partial(out);
            return Ok(());
        };
        let rest = self.partial.split_off(end);
        out.extend(std::mem::take(&mut self.partial));
        self.is_overflowing = false;
        self.relay_after(0, &rest, out)
    }

    /// Passes on the incomplete event in `partial`. The last two bytes are kept, because they may be the start of the
    /// blank line that ends the event.
    fn pass_partial(&mut self, out: &mut Vec<u8>) {
        let kept = self.partial.split_off(self.partial.len().saturating_sub(2));
        out.extend(std::mem::replace(&mut self.partial, kept));
    }

    fn relay_events(&mut self, events: &[u8], out: &mut Vec<u8>) -> Result<(), Interruption> {
        let mut start = 0;
        let mut is_dropped = false;
        for line in sse::lines(events) {
            let rest = events.get(start..).unwrap_or_default();
            start += line.len();
            let sent = out.len();
            match sse::data(line) {
                Some(_) if self.relay_usual(line, out) => is_dropped = false,
                Some(_) => is_dropped = !self.relay_data((line, rest), out)?,
                // The blank line that ends a dropped event.
                None if std::mem::take(&mut is_dropped) => {}
                None => out.extend_from_slice(line),
            }
            self.hold_back(out, sent);
        }
        Ok(())
    }

    /// Passes on an event if it has the usual shape, and returns whether it did.
    fn relay_usual(&mut self, line: &[u8], out: &mut Vec<u8>) -> bool {
        let Some((channel, values)) = self.shape.as_ref().and_then(|it| Some((it.channel, it.read(line)?))) else {
            return false;
        };
        self.output_tokens += self.push_ids(values.ids);
        self.push_text(channel, values.text);
        let [before, after] = values.around_ids;
        let ids = if self.options.wants_token_ids { values.ids } else { b"null" };
        [before, ids, after].into_iter().for_each(|part| out.extend_from_slice(part));
        true
    }

    /// Passes the events held by [`Interruption::Aborted`] on to the client. Call this if the aborted stream could not
    /// be resumed.
    pub fn relay_abort(&mut self, events: &[u8], out: &mut Vec<u8>) -> Result<(), Interruption> {
        self.give_up("the engine has aborted it");
        self.passes_abort = true;
        self.relay_events(events, out)
    }

    /// Relays one data line, and returns false if its event is dropped. `rest` holds that line and the events after it.
    fn relay_data(&mut self, (line, rest): (&[u8], &[u8]), out: &mut Vec<u8>) -> Result<bool, Interruption> {
        let data = sse::data(line).unwrap_or_default().trim_ascii();
        let Ok(event) = serde_json::from_slice::<Event<'_>>(data) else {
            if self.splice.is_some() {
                return Err(Interruption::Mismatch(Mismatch::Prompt));
            }
            self.is_done |= sse::is_done(data);
            self.give_up("the stream has an event of an unknown form");
            out.extend_from_slice(line);
            return Ok(true);
        };
        if event.error.is_some() {
            return Err(Interruption::Error(Bytes::copy_from_slice(data)));
        }
        if event.finish_reason() == Some("\"abort\"") && !self.passes_abort {
            return Err(Interruption::Aborted(Bytes::copy_from_slice(rest)));
        }
        if self.is_converted
            && let Some(chat) = self.head.as_ref().and_then(|head| head.as_chat(&event))
        {
            let line = chat.strip_suffix('\n').unwrap_or_default().as_bytes();
            let event = serde_json::from_slice(sse::data(line).unwrap_or_default());
            return self.relay_event(&event.map_err(|_| Interruption::Mismatch(Mismatch::Parser))?, line, out);
        }
        self.relay_event(&event, line, out)
    }

    /// Relays an event that was parsed from `line`. Returns false if the event is dropped.
    fn relay_event(&mut self, event: &Event<'_>, line: &[u8], out: &mut Vec<u8>) -> Result<bool, Interruption> {
        let mut edits = Edits::new(line);
        self.record(event, &mut edits).map_err(Interruption::Mismatch)?;
        let is_final_usage = event.usage.is_some() && !event.has_choices();
        if self.inherited_tokens.is_some() && event.is_role() || is_final_usage && self.extras.final_usage {
            return Ok(false);
        }
        // When asked for token ids, vLLM sends an empty delta for each token that its parser swallows. Drop those.
        let is_empty = event.texts().next().is_none() && memchr::memmem::find(line, br#""delta":{}"#).is_some();
        if is_empty && event.finish_reason().is_none() && !self.options.wants_each_token() {
            return Ok(false);
        }
        let hides_prompt = !self.options.wants_token_ids || self.inherited_tokens.is_some();
        if hides_prompt && let Some(ids) = event.prompt_token_ids() {
            edits.replace(ids, "null");
        }
        if !self.options.wants_token_ids
            && let Some(ids) = event.token_ids()
        {
            edits.replace(ids, "null");
        }
        if self.inherited_tokens.is_some()
            && let Some(head) = self.head.as_ref()
        {
            head.adopt(event, &mut edits);
        }
        match (event.usage, self.inherited_tokens) {
            (Some(usage), _) if self.extras.running_usage && !is_final_usage => edits.remove("usage", usage),
            (Some(usage), Some(inherited)) => edits.replace(usage, self.whole_usage(usage.get(), inherited)),
            _ => {}
        }
        edits.write(out);
        if self.inherited_tokens.is_none() && !self.options.wants_logprobs && self.held.is_none() {
            self.shape = Shape::of(event, line).or(self.shape.take());
        }
        Ok(true)
    }

    fn record(&mut self, event: &Event<'_>, edits: &mut Edits<'_>) -> Result<(), Mismatch> {
        if let Some(splice) = &mut self.splice {
            let tokens = self.prompt_tokens + self.inherited_tokens.unwrap_or(0);
            let ids = self.ids.all().unwrap_or_default();
            splice.check(event, if self.text.is_some() { Prompt::Counted(tokens) } else { Prompt::Ids(&ids) })?;
        } else if self.head.is_none() {
            self.head = Some(Head::of(event));
            match event.prompt_token_ids() {
                Some(_) if self.ids.extracted_tokens() > 0 => self.prompt_tokens = self.ids.extracted_tokens(),
                Some(ids) if self.prompt_tokens == 0 => self.prompt_tokens = self.push_ids(ids.get().as_bytes()),
                None if self.text.is_none() => self.give_up(NO_IDS),
                _ => {}
            }
        }
        self.watch_for_unrepeatable(event);
        let is_counted = self.count(event);
        for (channel, json) in event.texts() {
            let text = match &mut self.splice {
                Some(splice) => Some(splice.trim(event, (channel, json), edits)?),
                None => unquote(json),
            };
            if is_counted && let Some(text) = text {
                if self.held.is_none() {
                    self.push_text(channel, &text);
                }
            } else {
                self.give_up(NO_IDS);
            }
        }
        if let Some(splice) = &mut self.splice {
            splice.conclude(event)?;
        }
        self.splice.take_if(|splice| splice.is_verified());
        self.is_finished |= event.finish_reason().is_some();
        self.has_final_usage |= event.usage.is_some() && !event.has_choices();
        Ok(())
    }

    /// Counts the event's output tokens. Returns whether the event has the token ids or counts that a continuation
    /// needs.
    fn count(&mut self, event: &Event<'_>) -> bool {
        if self.text.is_none()
            && let Some(ids) = event.token_ids()
        {
            self.output_tokens += self.push_ids(ids.get().as_bytes());
            return true;
        }
        let Some(counts) = event.counts() else {
            self.output_tokens += usize::from(event.texts().next().is_some() || event.has_tool_call());
            return false;
        };
        self.output_tokens = counts.completion_tokens.saturating_add(self.inherited_tokens.unwrap_or(0));
        if self.text.is_some() && self.prompt_tokens == 0 {
            self.prompt_tokens = counts.prompt_tokens;
        }
        self.text.is_some()
    }

    /// Once a tool call or structured output begins, holds its events back from the client, or else marks the stream as
    /// not resumable. Another engine could not continue from the middle of either, because its parser or grammar has to
    /// start at the beginning.
    fn watch_for_unrepeatable(&mut self, event: &Event<'_>) {
        let is_structured = self.options.has_grammar && event.texts().any(|(channel, _)| channel == Channel::Content);
        if self.held.is_some() || !is_structured && !event.has_tool_call() {
            return;
        }
        if !self.holds_calls || self.obstacle.is_some() {
            return self.give_up(if is_structured { STRUCTURED } else { "a tool call has begun" });
        }
        let last_text = self.tail.as_ref().map_or(0, |tail| tail.tokens);
        let after_tokens = if self.options.wants_each_token() { self.output_tokens } else { last_text };
        self.held = Some(Held { after_tokens, events: Vec::new() });
        self.shape = None;
    }

    /// While events are held, moves the bytes of `out` from `start` on into the held buffer. Releases the whole buffer
    /// to `out` once the response is finished or cannot be resumed.
    fn hold_back(&mut self, out: &mut Vec<u8>, start: usize) {
        let Some(held) = &mut self.held else { return };
        held.events.extend(out.drain(start..));
        if self.is_finished || self.obstacle.is_some() {
            out.append(&mut held.events);
            self.held = None;
        }
    }

    /// Records a list of token ids, and returns their number.
    fn push_ids(&mut self, list: &[u8]) -> usize {
        let (count, result) = self.ids.push(list);
        if result.is_err() {
            self.give_up(NO_IDS);
        }
        count
    }

    fn push_text(&mut self, channel: Channel, text: &str) {
        if channel == Channel::Reasoning {
            self.reasoning_tokens = self.output_tokens;
        }
        if self.obstacle.is_none()
            && let Some(all) = self.text.as_mut()
        {
            all.push(channel, text);
        }
        self.tail.take_if(|tail| tail.channel != channel);
        let tail = self.tail.get_or_insert_with(|| Tail { channel, text: String::new(), tokens: 0 });
        let kept = MATCHED_CHARS[0];
        if tail.text.len() > MAX_TAIL_BYTES {
            tail.text = last_chars(&tail.text, kept).to_owned();
        }
        tail.text.push_str(if text.len() > MAX_TAIL_BYTES { last_chars(text, kept) } else { text });
        tail.tokens = self.output_tokens;
    }

    /// The usage of the whole response, from that of a continuation.
    fn whole_usage(&self, json: &str, inherited: usize) -> String {
        let mut usage: Value = serde_json::from_str(json).unwrap_or_default();
        let prompt = self.prompt_tokens as u64;
        let inherited = inherited as u64;
        let mut change = |path: &str, change: &dyn Fn(u64) -> u64| {
            if let Some(count) = usage.pointer_mut(path).filter(|count| count.is_u64()) {
                *count = change(count.as_u64().unwrap_or(0)).into();
            }
        };
        change("/prompt_tokens", &|_| prompt);
        change("/completion_tokens", &|own| own.saturating_add(inherited));
        change("/prompt_tokens_details/cached_tokens", &|cached| cached.min(prompt));
        // Replace the count of reasoning tokens with the gateway's own. The continuing engine has not seen the
        // reasoning begin, so its count is wrong.
        for path in ["/completion_tokens_details/reasoning_tokens", "/reasoning_tokens"] {
            change(path, &|_| self.reasoning_tokens as u64);
        }
        usage.to_string()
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
