//! Follows a stream on its way to the client: records its token ids, and hides them unless the client asked for them.

use std::sync::LazyLock;

use bytes::Bytes;
use memchr::memmem::Finder;
use serde_json::{Value, json};

use super::cut::{Cut, CutSearch, MATCHED_CHARS, NO_CUT, Tail, Withholding, last_chars};
use super::event::{Channel, Edits, Event, Head, ids_in, unquote, without_prompt_ids};
use super::shape::Shape;
use super::splice::{Mismatch, Splice};
use crate::cores::routing::Route;

/// The list of ids grows by this many at a time, so that little of its memory is unused.
const GROWTH_TOKENS: usize = 512;
/// The recorded end of the text is cut back when it has this many bytes.
const MAX_TAIL_BYTES: usize = 256;
/// The limit on one event. The first has the token ids of the prompt.
const MAX_EVENT_BYTES: usize = 64 << 20;
const DONE: &str = "data: [DONE]\n\n";

const NO_IDS: &str = "the engine returned no token ids";

/// What a client has asked to see in its stream.
#[derive(Clone, Debug)]
pub(crate) struct StreamOptions {
    pub(crate) route: Route,
    pub(crate) wants_token_ids: bool,
    pub(crate) wants_logprobs: bool,
    pub(crate) wants_usage: bool,
    pub(crate) has_tools: bool,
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
    /// The engine has aborted the request. Holds the events from the one that says so.
    Aborted(Bytes),
    /// The engine has sent an error event, with this JSON.
    Error(Bytes),
    /// An event is too large to be held until it is complete.
    TooLarge,
    /// The stream is a continuation that does not fit.
    Mismatch(Mismatch),
}

/// The state of one stream, across all engines that have generated a part of it.
#[derive(Clone, Debug)]
pub struct Transcript {
    options: StreamOptions,
    /// The start of an event whose end has not arrived. The client gets only whole events.
    partial: Vec<u8>,
    head: Option<Head>,
    /// The shape of the last event that had a usual one. A continuation's events need more edits, so it has none.
    shape: Option<Shape>,
    /// The prompt's token ids, then the output's. Empty once there is an `obstacle`.
    ids: Vec<u32>,
    prompt_tokens: usize,
    output_tokens: usize,
    /// The output tokens up to the last event with reasoning.
    reasoning_tokens: usize,
    tail: Option<Tail>,
    /// The reason why the stream cannot be resumed any more.
    obstacle: Option<&'static str>,
    /// For a continuation: the output tokens that its engine counts as prompt.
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
    /// The transcript of a stream that has not begun.
    pub(crate) fn new(options: StreamOptions) -> Self {
        Self {
            options,
            partial: Vec::new(),
            head: None,
            shape: None,
            ids: Vec::new(),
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

    /// Takes the next bytes from the engine, and appends those for the client to `out`.
    ///
    /// # Errors
    /// The stream has failed. `out` has the events before that, and this engine's further bytes are of no use.
    pub fn relay(&mut self, bytes: &[u8], out: &mut Vec<u8>) -> Result<(), Interruption> {
        if self.partial.is_empty() && end_of_events(bytes, 0) == Some(bytes.len()) {
            return self.relay_events(bytes, out);
        }
        let known = self.partial.len();
        self.partial.extend_from_slice(bytes);
        let Some(end) = end_of_events(&self.partial, known) else {
            return if self.partial.len() > MAX_EVENT_BYTES { Err(Interruption::TooLarge) } else { Ok(()) };
        };
        let rest = self.partial.split_off(end);
        let events = std::mem::replace(&mut self.partial, rest);
        self.relay_events(&events, out)
    }

    fn relay_events(&mut self, events: &[u8], out: &mut Vec<u8>) -> Result<(), Interruption> {
        let (mut start, mut is_dropped) = (0, false);
        for end in memchr::memchr_iter(b'\n', events) {
            let line = events.get(std::mem::replace(&mut start, end + 1)..=end).unwrap_or_default();
            let rest = events.get(start - line.len()..).unwrap_or_default();
            match line.strip_prefix(b"data:") {
                Some(_) if self.relay_usual(line, out) => is_dropped = false,
                Some(_) => {
                    let short = self.take_prompt_ids(line);
                    is_dropped = !self.relay_data((short.as_deref().unwrap_or(line), rest), out)?;
                }
                // The blank line that ends a dropped event.
                None if std::mem::take(&mut is_dropped) => {}
                None => out.extend_from_slice(line),
            }
        }
        Ok(())
    }

    /// Records the prompt's ids from the first event, if its client does not get them, and returns the line without.
    fn take_prompt_ids(&mut self, line: &[u8]) -> Option<Vec<u8>> {
        let is_first = self.head.is_none() && self.splice.is_none() && self.prompt_tokens == 0;
        let (ids, short) = (is_first && !self.options.wants_token_ids).then(|| without_prompt_ids(line))??;
        self.prompt_tokens = self.push_ids(ids);
        Some(short)
    }

    /// Passes on an event that has the usual shape. Returns whether it has.
    fn relay_usual(&mut self, line: &[u8], out: &mut Vec<u8>) -> bool {
        let Some((channel, values)) = self.shape.as_ref().and_then(|it| Some((it.channel, it.read(line)?))) else {
            return false;
        };
        self.output_tokens += self.push_ids(values.ids);
        self.push_text(channel, values.text);
        let ([before, after], ids) =
            (values.around_ids, if self.options.wants_token_ids { values.ids } else { b"null" });
        [before, ids, after].into_iter().for_each(|part| out.extend_from_slice(part));
        true
    }

    /// Passes on the events of [`Interruption::Aborted`], after the stream was not resumed.
    pub(crate) fn relay_abort(&mut self, events: &[u8], out: &mut Vec<u8>) -> Result<(), Interruption> {
        self.give_up("the engine has aborted it");
        self.relay_events(events, out)
    }

    /// Returns whether the event is passed on. `rest` has its line and the events after it.
    fn relay_data(&mut self, (line, rest): (&[u8], &[u8]), out: &mut Vec<u8>) -> Result<bool, Interruption> {
        let data = line.strip_prefix(b"data:").unwrap_or_default().trim_ascii();
        let Ok(event) = serde_json::from_slice::<Event<'_>>(data) else {
            if self.splice.is_some() {
                return Err(Interruption::Mismatch(Mismatch::Prompt));
            }
            self.is_done |= data == b"[DONE]";
            self.give_up("the stream has an event of an unknown form");
            out.extend_from_slice(line);
            return Ok(true);
        };
        if event.error.is_some() {
            return Err(Interruption::Error(Bytes::copy_from_slice(data)));
        }
        if event.finish_reason() == Some("\"abort\"") && self.obstacle.is_none() {
            return Err(Interruption::Aborted(Bytes::copy_from_slice(rest)));
        }
        if let Some(chat) = self.head.as_ref().filter(|_| self.is_converted).and_then(|head| head.as_chat(&event)) {
            let line = chat.strip_suffix('\n').unwrap_or_default().as_bytes();
            let event = serde_json::from_slice(line.strip_prefix(b"data:").unwrap_or_default());
            return self.relay_event(&event.map_err(|_| Interruption::Mismatch(Mismatch::Parser))?, line, out);
        }
        self.relay_event(&event, line, out)
    }

    /// Returns whether the event, which was parsed from `line`, is passed on.
    fn relay_event(&mut self, event: &Event<'_>, line: &[u8], out: &mut Vec<u8>) -> Result<bool, Interruption> {
        let mut edits = Edits::new(line);
        self.record(event, &mut edits).map_err(Interruption::Mismatch)?;
        if self.inherited_tokens.is_some() && event.is_role() {
            return Ok(false);
        }
        // When asked for token ids, vLLM sends an empty delta for each token that its parser swallows. Drop those.
        let is_empty = event.texts().next().is_none() && memchr::memmem::find(line, br#""delta":{}"#).is_some();
        if is_empty && event.finish_reason().is_none() && !self.options.wants_each_token() {
            return Ok(false);
        }
        let hides_prompt = !self.options.wants_token_ids || self.inherited_tokens.is_some();
        let prompt_ids = event.prompt_token_ids().filter(|_| hides_prompt);
        for ids in prompt_ids.into_iter().chain(event.token_ids().filter(|_| !self.options.wants_token_ids)) {
            edits.replace(ids, "null");
        }
        if let Some((head, inherited)) = self.head.as_ref().zip(self.inherited_tokens) {
            head.adopt(event, &mut edits);
            if let Some(usage) = event.usage {
                edits.replace(usage, self.whole_usage(usage.get(), inherited));
            }
        }
        edits.write(out);
        if self.inherited_tokens.is_none() && !self.options.wants_logprobs {
            self.shape = Shape::of(event, line).or(self.shape.take());
        }
        Ok(true)
    }

    fn record(&mut self, event: &Event<'_>, edits: &mut Edits<'_>) -> Result<(), Mismatch> {
        if let Some(splice) = &mut self.splice {
            splice.check(event, &self.ids)?;
        } else if self.head.is_none() {
            self.head = Some(Head::of(event));
            match event.prompt_token_ids() {
                Some(ids) if self.prompt_tokens == 0 => self.prompt_tokens = self.push_ids(ids.get().as_bytes()),
                Some(_) => {}
                None => self.give_up(NO_IDS),
            }
        }
        self.output_tokens += event.token_ids().map_or(0, |ids| self.push_ids(ids.get().as_bytes()));
        for (channel, json) in event.texts() {
            let text = match &mut self.splice {
                Some(splice) => Some(splice.trim(event, (channel, json), edits)?),
                None => unquote(json),
            };
            match text.filter(|_| event.token_ids().is_some()) {
                Some(text) => self.push_text(channel, &text),
                None => self.give_up(NO_IDS),
            }
        }
        if event.has_tool_call() {
            self.give_up("a tool call has begun");
        }
        if let Some(splice) = &mut self.splice {
            splice.conclude(event)?;
        }
        self.splice.take_if(|splice| splice.is_verified());
        self.is_finished |= event.finish_reason().is_some();
        self.has_final_usage |= event.usage.is_some() && !event.has_choices();
        Ok(())
    }

    /// Returns the number of ids in the list.
    fn push_ids(&mut self, list: &[u8]) -> usize {
        let count = memchr::memchr_iter(b',', list).count() + 1;
        if self.obstacle.is_some() {
            return ids_in(list).count();
        }
        if self.ids.capacity() - self.ids.len() < count {
            self.ids.reserve_exact(count + GROWTH_TOKENS);
        }
        let (known, mut are_numbers) = (self.ids.len(), true);
        self.ids.extend(ids_in(list).map(|id| {
            are_numbers &= id.is_some();
            id.unwrap_or(0)
        }));
        let count = self.ids.len() - known;
        if !are_numbers {
            self.give_up(NO_IDS);
        }
        count
    }

    fn push_text(&mut self, channel: Channel, text: &str) {
        if channel == Channel::Reasoning {
            self.reasoning_tokens = self.output_tokens;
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
        let (prompt, inherited) = (self.prompt_tokens as u64, inherited as u64);
        let mut change = |path: &str, change: &dyn Fn(u64) -> u64| {
            if let Some(count) = usage.pointer_mut(path).filter(|count| count.is_u64()) {
                *count = change(count.as_u64().unwrap_or(0)).into();
            }
        };
        change("/prompt_tokens", &|_| prompt);
        change("/completion_tokens", &|own| own.saturating_add(inherited));
        change("/prompt_tokens_details/cached_tokens", &|cached| cached.min(prompt));
        // The engine has not seen the reasoning begin, so its own count is of no use.
        change("/completion_tokens_details/reasoning_tokens", &|_| self.reasoning_tokens as u64);
        usage.to_string()
    }

    /// Frees the token ids, because the stream cannot be resumed for this reason. The first reason stays.
    pub fn give_up(&mut self, why: &'static str) {
        self.obstacle.get_or_insert(why);
        self.ids = Vec::new();
    }

    /// The reason why the stream cannot be resumed, if there is one.
    #[must_use]
    pub fn obstacle(&self) -> Option<&'static str> {
        self.obstacle.or(self.head.is_none().then_some(NO_IDS))
    }

    /// The token ids of the prompt and of the output so far.
    #[must_use]
    pub fn ids(&self) -> &[u32] {
        &self.ids
    }

    /// The tokens of the prompt; 0 until the engine has sent their ids.
    #[must_use]
    pub fn prompt_tokens(&self) -> usize {
        self.prompt_tokens
    }

    /// Whether the stream is a chat whose further text no parser would change, so that a completion can continue it.
    #[must_use]
    pub fn is_plain_chat(&self) -> bool {
        let StreamOptions { route, has_tools, wants_logprobs, .. } = self.options;
        let is_content = self.tail.as_ref().is_some_and(|tail| tail.channel == Channel::Content);
        route == Route::Chat && is_content && !has_tools && !wants_logprobs
    }

    /// Has this continuation of a plain chat take the events of a completion.
    pub fn convert_from_text(&mut self) {
        self.is_converted = true;
    }

    /// The tokens that all engines have generated for this stream.
    #[must_use]
    pub fn output_tokens(&self) -> usize {
        self.output_tokens
    }

    /// The memory of the token ids, in bytes.
    #[must_use]
    pub fn memory(&self) -> usize {
        self.ids.capacity() * size_of::<u32>()
    }

    /// Whether the events so far may go to the client. Those of a continuation may not at first.
    #[must_use]
    pub fn is_verified(&self) -> bool {
        self.splice.is_none()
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

    /// Takes the bytes after the last whole event, when the engine's body has ended.
    ///
    /// # Errors
    /// The stream has token ids, and so is of a known form, but lacks its last event.
    pub fn end(&mut self) -> Result<Vec<u8>, &'static str> {
        let rest = std::mem::take(&mut self.partial);
        if self.is_done || self.prompt_tokens == 0 { Ok(rest) } else { Err("the stream ended before its last event") }
    }

    /// The events that a finished response still lacks, if its engine has failed just before sending them.
    #[must_use]
    pub fn closing_events(&self) -> Option<String> {
        let head = self.head.as_ref().filter(|_| self.is_finished && self.prompt_tokens > 0)?;
        let (prompt, output) = (self.prompt_tokens, self.output_tokens);
        let usage = json!({"prompt_tokens": prompt, "completion_tokens": output, "total_tokens": prompt + output});
        let lacks_usage = self.options.wants_usage && !self.has_final_usage;
        let usage = lacks_usage.then(|| head.event(&format!(r#""choices":[],"usage":{usage}"#)));
        Some(usage.unwrap_or_default() + DONE)
    }

    /// Begins the search for a cut; `None` if the client has no text yet, so that the cut is [`Cut::default`].
    ///
    /// # Errors
    /// The stream cannot be resumed, at least not at its present position.
    pub fn search(&self) -> Result<Option<CutSearch>, &'static str> {
        self.obstacle().map_or(Ok(()), Err)?;
        let options = &self.options;
        // These clients would see a token twice if it were generated again.
        let must_keep_all = options.wants_each_token() && self.output_tokens > 0;
        let Some(tail) = &self.tail else { return if must_keep_all { Err(NO_CUT) } else { Ok(None) } };
        let is_plain = tail.channel == Channel::Content && !options.has_tools;
        let withholding = Withholding {
            stops: options.stops.clone(),
            lag_chars: options.lag_chars,
            is_plain,
            releases_partial_tokens: options.releases_partial_tokens,
        };
        Ok(Some(CutSearch::new(&self.ids, self.output_tokens, tail, withholding, must_keep_all)))
    }

    /// The transcript of a continuation from `cut`, and the events that the client needs before those of its engine.
    #[must_use]
    pub fn continuation(&self, cut: &Cut) -> (Self, Vec<u8>) {
        let splice = Splice::new(cut, self.tail.as_ref().map(|tail| tail.channel), self.options.lag_chars);
        let mut next = Self {
            partial: Vec::new(),
            shape: None,
            output_tokens: cut.tokens,
            reasoning_tokens: self.reasoning_tokens.min(cut.tokens),
            inherited_tokens: Some(cut.tokens),
            is_converted: false,
            splice: Some(Box::new(splice)),
            ..self.clone()
        };
        next.ids.truncate(self.prompt_tokens + cut.tokens);
        if let Some(tail) = &mut next.tail {
            tail.tokens = tail.tokens.min(cut.tokens);
        }
        let Some(head) = self.head.as_ref().filter(|_| !cut.withheld.is_empty()) else { return (next, Vec::new()) };
        next.push_text(Channel::Content, &cut.withheld);
        let text = Value::from(cut.withheld.as_str());
        let text = match self.options.route {
            Route::Chat => format!(r#""delta":{{"content":{text}}}"#),
            _ => format!(r#""text":{text}"#),
        };
        let choices = format!(r#""choices":[{{"index":0,{text},"logprobs":null,"finish_reason":null}}]"#);
        (next, head.event(&choices).into_bytes())
    }
}

/// The length of the whole events at the start of `bytes`, if one ends after the first `known` bytes.
fn end_of_events(bytes: &[u8], known: usize) -> Option<usize> {
    let mut line_ends = memchr::memrchr_iter(b'\n', bytes.get(known..)?).map(|at| known + at + 1);
    let is_blank = |end: &usize| bytes.get(..*end).is_some_and(|it| it.ends_with(b"\n\n") || it.ends_with(b"\n\r\n"));
    line_ends.find(is_blank)
}

/// The tokens in a frame that is not passed on yet, and whether it has the response's last. This only searches, so it
/// may miss what a frame boundary cuts in two.
#[must_use]
pub fn glance(frame: &[u8]) -> (usize, bool) {
    static NAMES: LazyLock<[Finder<'_>; 3]> =
        LazyLock::new(|| [r#""token_ids":["#, r#""finish_reason":""#, r#""finish_reason":"abort""#].map(Finder::new));
    let [ids, finish, abort] = &*NAMES;
    let count = |at| frame.iter().skip(at).take_while(|byte| **byte != b']').filter(|byte| **byte == b',').count() + 1;
    (ids.find_iter(frame).map(count).sum(), finish.find(frame).is_some() && abort.find(frame).is_none())
}
