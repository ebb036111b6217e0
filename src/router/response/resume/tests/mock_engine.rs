//! An engine that streams as vLLM 0.32 does, from a model that follows a script.
//!
//! It mirrors `v1/engine/detokenizer.py` and the stream generators of chats and completions. The vocabulary is
//! byte-level: a token's id is its one to four bytes, so a token may begin or end within a character.

use serde_json::{Value, json};

use crate::request::Route;

pub(super) const PROMPT: &str = "User: tell me more\nAssistant:";

const THINK: &str = "<think>";
const END_THINK: &str = "</think>";
const TOOL_CALL: &str = "<tool_call>";
/// The texts of the tokens with the lowest ids.
const SPECIAL_TOKENS: [&str; 4] = ["", THINK, END_THINK, TOOL_CALL];
const END_OF_SEQUENCE: u32 = 0;

/// The id of the token with these bytes.
pub(super) fn token(bytes: &[u8]) -> u32 {
    bytes.iter().rev().fold(0, |id, byte| (id << 8) | u32::from(*byte))
}

/// The tokens of a text whose pieces are separated by `|`. A piece that is not ASCII has a token for each byte.
pub(super) fn tokens(text: &str) -> Vec<u32> {
    let mut ids = Vec::new();
    for piece in text.split('|') {
        match SPECIAL_TOKENS.iter().position(|special| *special == piece) {
            Some(id) => ids.push(id as u32),
            None => ids.extend(piece.as_bytes().chunks(if piece.is_ascii() { 4 } else { 1 }).map(token)),
        }
    }
    ids
}

/// The text that `POST /detokenize` returns.
pub(super) fn detokenize(ids: &[u32]) -> String {
    let mut bytes = Vec::new();
    for id in ids {
        match SPECIAL_TOKENS.get(*id as usize) {
            Some(special) => bytes.extend_from_slice(special.as_bytes()),
            None => bytes.extend(id.to_le_bytes().into_iter().filter(|byte| *byte != 0)),
        }
    }
    String::from_utf8_lossy(&bytes).into_owned()
}

/// The reasoning and tool parser of an engine's chats.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Parser {
    Off,
    /// The parser starts within the reasoning if the prompt ends there.
    ReadsPrompt,
    /// The parser treats all text as content until it sees the reasoning begin.
    Restarts,
}

#[derive(Clone, Debug)]
pub(super) struct Engine {
    /// Makes the `id` and `created` of its responses differ from those of other engines.
    pub(super) number: u64,
    /// The tokens that the model generates after [`PROMPT`]. Then it ends the sequence, or says `!` if it may not yet.
    pub(super) script: Vec<u32>,
    pub(super) tokens_per_event: usize,
    pub(super) parser: Parser,
    /// The engine uses the original prompt in place of any token ids that it is sent.
    pub(super) ignores_token_ids: bool,
}

/// What the engine has generated for one event.
struct Output {
    ids: Vec<u32>,
    text: String,
    finish_reason: Option<&'static str>,
}

impl Engine {
    pub(super) fn new(script: Vec<u32>) -> Self {
        Self { number: 1, script, tokens_per_event: 1, parser: Parser::Off, ignores_token_ids: false }
    }

    /// Another engine with the same model and settings.
    pub(super) fn peer(&self) -> Self {
        Self { number: self.number + 1, ..self.clone() }
    }

    /// The whole response to a streamed request.
    pub(super) fn stream(&self, route: Route, body: &Value) -> Vec<u8> {
        let is_chat = route == Route::Chat;
        let prompt = self.prompt(route, body);
        let object = if is_chat { "chat.completion.chunk" } else { "text_completion" };
        let returns_ids = body["return_token_ids"] == true;
        let ids_or_null = |ids: &[u32]| if returns_ids { json!(ids) } else { Value::Null };
        let event = |choices: Value, tokens: usize, has_usage: bool| {
            let id = format!("cmpl-{}", self.number);
            let mut event = json!({"id": id, "object": object, "created": self.number, "model": "m"});
            event["choices"] = choices;
            if has_usage {
                let prompt = prompt.len();
                let total = prompt + tokens;
                event["usage"] = json!({"prompt_tokens": prompt, "completion_tokens": tokens, "total_tokens": total});
            }
            event
        };
        let has_usage = body["stream_options"]["include_usage"] == true;
        let is_continuous = has_usage && body["stream_options"]["continuous_usage_stats"] == true;
        let mut events = Vec::new();
        let mut count = 0;
        if is_chat {
            let delta = json!({"role": "assistant", "content": ""});
            let choices = json!([{"index": 0, "delta": delta, "logprobs": null, "finish_reason": null}]);
            let mut role = event(choices, 0, is_continuous);
            role["prompt_token_ids"] = ids_or_null(&prompt);
            events.push(role);
        }
        let mut parser = ParserState::new(self.parser, &prompt);
        for Output { ids, text, finish_reason } in self.generate(&prompt, body) {
            let mut choice = json!({"index": 0, "logprobs": null, "finish_reason": finish_reason});
            choice["token_ids"] = ids_or_null(&ids);
            if !is_chat {
                choice["text"] = json!(text);
                choice["prompt_token_ids"] = if count == 0 { ids_or_null(&prompt) } else { Value::Null };
            } else if self.parser == Parser::Off {
                choice["delta"] = json!({"content": text});
            } else {
                choice["delta"] = parser.parse(&text, finish_reason.is_some());
            }
            if body["logprobs"] == true {
                choice["logprobs"] = json!({"content": ids});
            }
            if parser.field == "tool_calls" && finish_reason == Some("stop") {
                choice["finish_reason"] = json!("tool_calls");
            }
            count += ids.len();
            let is_empty = choice["delta"] == json!({}) && choice["logprobs"].is_null() && finish_reason.is_none();
            if returns_ids || !is_empty {
                events.push(event(json!([choice]), count, is_continuous));
            }
        }
        if has_usage {
            events.push(event(json!([]), count, true));
        }
        let mut lines: Vec<String> = events.iter().map(|event| format!("data: {event}\n\n")).collect();
        lines.push("data: [DONE]\n\n".to_owned());
        lines.concat().into_bytes()
    }

    fn prompt(&self, route: Route, body: &Value) -> Vec<u32> {
        let list = if route == Route::Chat { &body["kv_transfer_params"]["prompt_token_ids"] } else { &body["prompt"] };
        if self.ignores_token_ids {
            return tokens(PROMPT);
        }
        serde_json::from_value(list.clone()).unwrap_or_else(|_| tokens(PROMPT))
    }

    fn generate(&self, prompt: &[u32], body: &Value) -> Vec<Output> {
        let inherited = prompt.strip_prefix(tokens(PROMPT).as_slice()).expect("the prompt is intact");
        assert!(inherited.iter().zip(&self.script).all(|(sent, own)| sent == own), "the output is intact");
        let limit = |name: &str| body[name].as_u64().map(|tokens| tokens as usize);
        let min_tokens = limit("min_tokens").unwrap_or(0);
        let max_tokens = limit("max_tokens").unwrap_or(500);
        assert!(min_tokens.max(1) <= max_tokens, "vLLM rejects these limits: {body}");
        let mut detokenizer = Detokenizer::new(body);
        let mut outputs = Vec::new();
        let mut ids = Vec::new();
        for count in 1..=max_tokens {
            let may_stop = count > min_tokens;
            let unscripted = if may_stop { END_OF_SEQUENCE } else { token(b"!") };
            let id = self.script.get(inherited.len() + count - 1).copied().unwrap_or(unscripted);
            ids.push(id);
            let has_stopped = id == END_OF_SEQUENCE || detokenizer.push(id, may_stop);
            let finish_reason = if has_stopped { Some("stop") } else { (count == max_tokens).then_some("length") };
            if finish_reason.is_some() || ids.len() == self.tokens_per_event {
                let text = detokenizer.release(finish_reason.is_some());
                outputs.push(Output { ids: std::mem::take(&mut ids), text, finish_reason });
            }
            if has_stopped {
                break;
            }
        }
        outputs
    }
}

struct Detokenizer {
    stops: Vec<String>,
    includes_stop: bool,
    /// The tokens since the text last ended with a whole character.
    pending: Vec<u32>,
    text: String,
    released_bytes: usize,
}

impl Detokenizer {
    fn new(body: &Value) -> Self {
        Self {
            stops: serde_json::from_value::<Vec<String>>(body["stop"].clone()).unwrap_or_default(),
            includes_stop: body["include_stop_str_in_output"] == true,
            pending: Vec::new(),
            text: String::new(),
            released_bytes: 0,
        }
    }

    /// Adds a token, and returns whether it completes a stop string.
    fn push(&mut self, id: u32, may_stop: bool) -> bool {
        self.pending.push(id);
        let new = detokenize(&self.pending);
        if new.ends_with(char::REPLACEMENT_CHARACTER) {
            return false;
        }
        self.pending.clear();
        for letter in new.chars() {
            self.text.push(letter);
            let found = self.stops.iter().find(|stop| may_stop && self.text.ends_with(stop.as_str()));
            if let Some(bytes) = found.map(String::len) {
                let end = self.text.len() - if self.includes_stop { 0 } else { bytes };
                self.text.truncate(end);
                return true;
            }
        }
        false
    }

    /// The text for the next event. Until the last, it lags by one character less than the longest stop string.
    fn release(&mut self, is_finished: bool) -> String {
        let longest = self.stops.iter().map(|stop| stop.chars().count()).max().unwrap_or(1);
        let lag = if is_finished || self.includes_stop { 0 } else { longest - 1 };
        let unreleased = &self.text[self.released_bytes..];
        let text: String = unreleased.chars().take(unreleased.chars().count().saturating_sub(lag)).collect();
        self.released_bytes += text.len();
        text
    }
}

struct ParserState {
    /// The field of a delta that the text goes to.
    field: &'static str,
    /// Text that is withheld because it may be the start of a special token.
    withheld: String,
}

impl ParserState {
    fn new(parser: Parser, prompt: &[u32]) -> Self {
        let prompt = detokenize(prompt);
        let is_reasoning = parser == Parser::ReadsPrompt && prompt.contains(THINK) && !prompt.contains(END_THINK);
        Self { field: if is_reasoning { "reasoning" } else { "content" }, withheld: String::new() }
    }

    /// The delta for this text; empty if the parser has nothing to send.
    fn parse(&mut self, text: &str, is_finished: bool) -> Value {
        const FIELDS: [(&str, &str); 3] = [(THINK, "reasoning"), (END_THINK, "content"), (TOOL_CALL, "tool_calls")];
        let mut delta = json!({});
        for letter in text.chars() {
            self.withheld.push(letter);
            match FIELDS.into_iter().find(|(special, _)| special.starts_with(self.withheld.as_str())) {
                Some((special, field)) if special == self.withheld => {
                    self.field = field;
                    self.withheld.clear();
                }
                Some(_) => {}
                None => self.flush(&mut delta),
            }
        }
        if is_finished && !self.withheld.is_empty() {
            self.flush(&mut delta);
        }
        if let Some(arguments) = delta.get("tool_calls").cloned() {
            delta["tool_calls"] = json!([{"index": 0, "function": {"arguments": arguments}}]);
        }
        delta
    }

    fn flush(&mut self, delta: &mut Value) {
        let text = format!("{}{}", delta[self.field].as_str().unwrap_or(""), self.withheld);
        delta[self.field] = json!(text);
        self.withheld.clear();
    }
}
