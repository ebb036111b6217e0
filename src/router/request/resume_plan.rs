//! Decides whether another engine could continue a request's stream, and keeps what the continuation needs. The
//! prompt's text is kept only if the engine streams no token ids, because the ids otherwise replace it.

use std::borrow::Cow;
use std::fmt::Write as _;

use bytes::Bytes;
use seam_engines::{EngineKind, Feature, Features};
use serde_json::value::RawValue;

use super::legs::members_without;
use super::profile::{RequestProfile, hash_of};
use super::route::Route;
use super::{BadBody, Request, member, string};
use crate::cache::{Blocks, tokens_of};
use crate::response::{STRUCTURED, StreamOptions, Transcript};

/// The fields that give the output a grammar, beside `response_format` and `tool_choice`.
const GRAMMARS: [&str; 9] = [
    "structured_outputs",
    "structural_tag",
    "json_schema",
    "regex",
    "ebnf",
    "guided_json",
    "guided_regex",
    "guided_choice",
    "guided_grammar",
];
/// The options that prevent a stream from being resumed, each group with the reason. With any of them, a continuation
/// would differ from the rest of an unbroken response.
const OBSTACLES: [(&[&str], &str); 2] = [
    (
        &["bad_words", "stop_regex", "repetition_detection", "thinking_token_budget", "thinking"],
        "it has a limit that is checked against the output so far",
    ),
    (
        &["logits_processors", "custom_logit_processor", "custom_params", "vllm_xargs", "session_params"],
        "it has custom options, which may depend on the output so far",
    ),
];
/// The fields that a continuation sets itself, or whose effect its token ids already include.
const REPLACED_FIELDS: [&str; 9] = [
    "messages",
    "prompt",
    "documents",
    "suffix",
    "input_ids",
    "truncate_prompt_tokens",
    "max_tokens",
    "max_completion_tokens",
    "min_tokens",
];
/// The fields of a chat that a completion lacks or interprets differently. None affects a chat that is plain text.
const CHAT_FIELDS: [&str; 6] =
    ["logprobs", "top_logprobs", "tools", "tool_choice", "response_format", "add_special_tokens"];
/// OpenAI's default `max_tokens` for a completion. vLLM and SGLang follow it.
const DEFAULT_COMPLETION_TOKENS: u64 = 16;
/// The maximum number of stop strings in a request whose stream can be resumed.
const MAX_STOPS: usize = 64;
/// The maximum length of a stop string in such a request, in characters. The search for the token at which to continue
/// may take four detokenizer calls for each character of the longest stop string.
const MAX_STOP_CHARS: usize = 128;

/// What the continuations of a streamed request are built from.
#[derive(Clone, Debug)]
pub struct ResumePlan {
    /// The body's other fields, as JSON members that each end with a comma.
    members: Box<str>,
    /// The messages of a chat that can be continued from its text.
    messages: Option<Bytes>,
    demand: RequestProfile,
    max_tokens: Option<u64>,
    min_tokens: u64,
    has_repetition_penalty: bool,
    options: StreamOptions,
}

impl Request {
    /// What a continuation of this streamed request would need.
    ///
    /// # Errors
    /// The reason why no continuation would be faithful to the request.
    pub fn resume_plan(&self) -> Result<ResumePlan, &'static str> {
        self.resume_obstacle().map_or(Ok(()), Err)?;
        let count = |name| {
            let count = |text| number(text).filter(|it| *it >= 0.0 && it.fract() == 0.0).map(|it| it as u64);
            self.text(name).map(|text| count(text).ok_or("its token limits are not whole numbers")).transpose()
        };
        let max_completion_tokens = count("max_completion_tokens")?;
        let chat_limit = if self.demand.route == Route::Chat { max_completion_tokens } else { None };
        let stops = self.stops().ok_or("it has too many or too long stop strings")?;
        let longest_stop = stops.iter().map(|stop| stop.chars().count()).max().unwrap_or(0);
        let usage = self.text("stream_options").and_then(|options| member(options, "include_usage"));
        let mut members = String::new();
        for field in self.fields.iter().filter(|field| !REPLACED_FIELDS.contains(&&*field.name)) {
            let name = serde_json::Value::from(&*field.name);
            // Writing to a string cannot fail.
            let _ = write!(members, "{name}:{},", String::from_utf8_lossy(&field.value));
        }
        let messages = self.fields.iter().rfind(|field| &*field.name == "messages").map(|field| field.value.clone());
        let is_new_turn = !["continue_final_message", "input_ids", "documents"].iter().any(|name| self.is_set(name));
        let max_tokens = chat_limit.or(count("max_tokens")?);
        Ok(ResumePlan {
            members: members.into(),
            messages: if is_new_turn { messages } else { None },
            demand: self.demand.clone(),
            max_tokens,
            min_tokens: count("min_tokens")?.unwrap_or(0),
            has_repetition_penalty: self.text("repetition_penalty").is_some_and(|it| number(it) != Some(1.0)),
            options: StreamOptions {
                route: self.demand.route,
                wants_token_ids: self.is_set("return_token_ids"),
                wants_logprobs: self.is_set("logprobs"),
                wants_usage: usage.is_some_and(is_set),
                has_tools: self.is_set("tools"),
                has_grammar: self.has_grammar(),
                has_penalty: self.is_set("frequency_penalty") || self.is_set("presence_penalty"),
                has_limit: max_tokens.is_some(),
                lag_chars: if self.is_set("include_stop_str_in_output") { 0 } else { longest_stop.saturating_sub(1) },
                releases_partial_tokens: false,
                stops,
            },
        })
    }

    fn resume_obstacle(&self) -> Option<&'static str> {
        const FEATURES: Features =
            Features::of(&[Feature::PromptLogprobs, Feature::PromptOutputs, Feature::BestOf, Feature::BeamSearch]);
        let RequestProfile { route, unsplittable, features, .. } = self.demand;
        let is_greedy = self.text("temperature").and_then(number) == Some(0.0);
        let has_seed = self.text("seed").is_some_and(|seed| number(seed) != Some(-1.0));
        let reasons = [
            (!route.forwards_token_ids(), "engines stream no token ids on its route"),
            (self.is_set("echo") || self.text("return_prompt_text").is_some(), "it asks for its prompt to be returned"),
            (!self.is_only_tokens || self.is_set("mm_payload"), "its prompt has media"),
            (route != Route::Chat && self.has_grammar(), STRUCTURED),
            (has_seed && !is_greedy, "it has a seed, whose random numbers would start again"),
            (self.text("include_reasoning").is_some_and(|it| !is_set(it)), "it hides the tokens of its reasoning"),
            (route == Route::Completions && self.text("logprobs").is_some(), "its logprobs have text offsets"),
        ];
        let options = OBSTACLES.iter().map(|(names, why)| (names.iter().any(|name| self.has_value(name)), *why));
        let found = reasons.into_iter().chain(options).find_map(|(applies, why)| applies.then_some(why));
        let feature = || features.intersection(FEATURES).first().map(Feature::as_str);
        found.or(unsplittable.map(|why| why.as_str())).or_else(feature)
    }

    /// Whether the output has a grammar, which begins after the reasoning.
    fn has_grammar(&self) -> bool {
        let kind = |name| self.text(name).and_then(|object| member(object, "type")).map(string);
        kind("response_format").is_some_and(|kind| kind != "text")
            || kind("tool_choice").is_some()
            || self.demand.features.contains(Feature::RequiredTool)
            || GRAMMARS.iter().any(|name| self.has_value(name))
    }

    /// The stop strings; `None` if they are invalid or exceed the limits.
    fn stops(&self) -> Option<Vec<String>> {
        let stops = match self.text("stop") {
            None => Vec::new(),
            Some(list) if list.starts_with('[') => super::list(list)?,
            Some(one) => vec![serde_json::from_str::<String>(one).ok()?],
        };
        (stops.len() <= MAX_STOPS && stops.iter().all(|stop| stop.chars().count() <= MAX_STOP_CHARS)).then_some(stops)
    }

    /// A top-level field as JSON text, unless it is null.
    pub(super) fn text(&self, name: &str) -> Option<&str> {
        std::str::from_utf8(self.value(name)?).ok().filter(|text| *text != "null")
    }

    /// Whether a field is there, and is not an empty string, list or object.
    pub(super) fn has_value(&self, name: &str) -> bool {
        let is_empty = |json: &str| {
            json.starts_with(['"', '[', '{']) && json.get(1..json.len() - 1).is_some_and(|it| it.trim().is_empty())
        };
        self.text(name).is_some_and(|json| !is_empty(json))
    }

    fn is_set(&self, name: &str) -> bool {
        self.text(name).is_some_and(is_set)
    }
}

/// Parses a number, which may be quoted because engines also accept numbers as strings.
fn number(json: &str) -> Option<f64> {
    json.trim_matches('"').trim().parse().ok()
}

/// Whether a JSON value is anything but null, false, zero or empty, in any spelling that engines accept.
pub(super) fn is_set(json: &str) -> bool {
    let inner = json.trim_matches(|letter: char| "\"[]{}".contains(letter) || letter.is_whitespace());
    let is_off = ["", "null", "false", "no", "off", "f", "n"].iter().any(|off| inner.eq_ignore_ascii_case(off));
    !is_off && number(inner) != Some(0.0)
}

impl ResumePlan {
    /// The transcript for the request's stream from an engine of this kind.
    ///
    /// # Errors
    /// That kind of engine streams no token ids on the request's route.
    pub fn transcript(&self, kind: Option<EngineKind>) -> Result<Transcript, &'static str> {
        const NO_IDS: &str = "this kind of engine streams no token ids on its route";
        let streams = &kind.ok_or(NO_IDS)?.adapter().token_streams;
        let has_ids = streams.routes.contains(&self.demand.route.path());
        let marks = if has_ids { None } else { Some(streams.continues_text.ok_or(NO_IDS)?) };
        let options = StreamOptions {
            lag_chars: if streams.lags_by_stop_length { self.options.lag_chars } else { 0 },
            releases_partial_tokens: streams.releases_partial_tokens,
            has_penalty: self.options.has_penalty || self.has_repetition_penalty && !streams.penalizes_prompt_tokens,
            ..self.options.clone()
        };
        let mut transcript = Transcript::new(options, marks);
        // Return a transcript even if the stream cannot be resumed, because the extra data requested from the engine
        // still has to be hidden from the client.
        if !has_ids && self.options.wants_logprobs {
            transcript.give_up("its logprobs need token ids, which this kind of engine does not stream");
        } else if !has_ids && self.messages.is_none() {
            transcript.give_up("its prompt does not begin a new turn");
        }
        Ok(transcript)
    }

    /// Frees the prompt, unless `transcript` needs it.
    pub fn shrink_for(&mut self, transcript: &Transcript) {
        self.messages.take_if(|_| !transcript.needs_messages());
    }

    /// The tokens that the client still allows after `output_tokens`, if it has a limit.
    #[must_use]
    pub fn remaining_tokens(&self, output_tokens: usize) -> Option<u64> {
        let output = output_tokens as u64;
        // Assume the usual default limit of a completion only while the output is below it. If the output has already
        // reached that limit, the engine must have a different default.
        let has_default = self.demand.route == Route::Completions && output < DEFAULT_COMPLETION_TOKENS;
        Some(self.max_tokens.or(has_default.then_some(DEFAULT_COMPLETION_TOKENS))?.saturating_sub(output))
    }

    /// The memory of the kept fields, in bytes.
    #[must_use]
    pub fn memory(&self) -> usize {
        self.members.len() + self.messages.as_ref().map_or(0, Bytes::len) + size_of_val(&*self.demand.blocks)
    }

    /// The request that continues from `ids`, of which the last `output_tokens` are output.
    ///
    /// # Errors
    /// The body has too many fields.
    pub fn continuation(&self, ids: &[u32], output_tokens: usize) -> Result<Request, BadBody> {
        self.request((self.demand.route, &self.members), ids, output_tokens, self.remaining_tokens(output_tokens))
    }

    /// Like [`continuation`](Self::continuation), but continues a chat as a completion. A completion needs a token
    /// limit, so a chat without one gets the rest of the engine's `context`.
    ///
    /// # Errors
    /// The body has too many fields.
    pub fn continuation_as_text(&self, ids: &[u32], output_tokens: usize, context: u64) -> Result<Request, BadBody> {
        let own = format!("{{{}}}", self.members.trim_end_matches(','));
        let members = members_without(own.as_bytes(), |name| CHAT_FIELDS.contains(&name)).unwrap_or_default();
        let members = if members.is_empty() { members } else { members + "," };
        let remaining = self.remaining_tokens(output_tokens).unwrap_or(context.saturating_sub(ids.len() as u64));
        self.request((Route::Completions, &members), ids, output_tokens, Some(remaining))
    }

    /// Builds the request that continues a chat from `text`, the output so far. `output_tokens` is the number of tokens
    /// in `text`, and `prompt_tokens` is the number in the original prompt.
    ///
    /// # Errors
    /// The reason why the chat's messages cannot be continued.
    pub fn continuation_from(&self, text: &str, prompt_tokens: usize, output_tokens: usize) -> Result<Request, String> {
        let list = self.messages.as_deref().and_then(|list| serde_json::from_slice::<Vec<&RawValue>>(list).ok());
        let mut messages: Vec<&str> = list.iter().flatten().map(|message| message.get()).collect();
        // Refuse a chat whose last message is the assistant's. SGLang treats such a final message as the user's. Once
        // the generated text is appended, that message is no longer the last, so the continuation would get a different
        // prompt.
        if messages.last().and_then(|last| member(last, "role")).is_none_or(|role| string(role) == "assistant") {
            return Err("its last message is the assistant's".to_owned());
        }
        let turn = serde_json::json!({"role": "assistant", "content": text}).to_string();
        messages.extend((!text.is_empty()).then_some(turn.as_str()));
        let remaining = self.remaining_tokens(output_tokens);
        let messages = messages.join(",");
        let members = &self.members;
        let limits = self.limits(output_tokens, remaining);
        let continues = !text.is_empty();
        let body = format!(r#"{{{members}{limits}"continue_final_message":{continues},"messages":[{messages}]}}"#);
        let mut request = Request::parse(Route::Chat, body.into()).map_err(|error| error.to_string())?;
        request.demand = RequestProfile {
            tokens: ((prompt_tokens + output_tokens) as u64).max(self.demand.tokens),
            is_text: false,
            max_output_tokens: remaining,
            blocks: request.demand.blocks.clone(),
            block_tokens: request.demand.block_tokens,
            ..self.demand.clone()
        };
        Ok(request)
    }

    /// The limits on the further tokens, as JSON members that each end with a comma.
    fn limits(&self, output_tokens: usize, remaining: Option<u64>) -> String {
        let min_tokens = Some(self.min_tokens.saturating_sub(output_tokens as u64)).filter(|tokens| *tokens > 0);
        let limits = [("max_tokens", remaining), ("min_tokens", min_tokens)].into_iter();
        limits.filter_map(|(name, tokens)| Some(format!(r#""{name}":{},"#, tokens?))).collect()
    }

    /// The properties of the client's request.
    pub fn demand(&self) -> &RequestProfile {
        &self.demand
    }

    fn request(
        &self,
        (route, members): (Route, &str),
        ids: &[u32],
        output_tokens: usize,
        remaining: Option<u64>,
    ) -> Result<Request, BadBody> {
        let list = serde_json::to_string(ids).unwrap_or_default();
        let limits = self.limits(output_tokens, remaining);
        let prompt = match route {
            // A chat needs messages even though its token ids replace them.
            Route::Chat => Cow::Borrowed(r#""messages":[{"role":"user","content":"(continued)"}]"#),
            _ => format!(r#""prompt":{list}"#).into(),
        };
        let mut request = Request::parse(route, Bytes::from(format!("{{{members}{limits}{prompt}}}")))?;
        let tokens = ids.len() as u64;
        let prompt_tokens = ids.len().saturating_sub(output_tokens) as u64;
        request.demand = RequestProfile {
            route,
            tokens,
            block_tokens: self.demand.block_tokens * tokens / prompt_tokens.max(1),
            blocks: self.blocks(ids, prompt_tokens),
            is_text: false,
            max_output_tokens: self.remaining_tokens(output_tokens),
            ..self.demand.clone()
        };
        request.chat_token_ids = (route == Route::Chat).then(|| list.into());
        Ok(request)
    }

    /// The block hashes of a continuation. The original prompt's hashes come first, so that it is routed to an endpoint
    /// that has the prompt cached. Hashes of the remaining ids follow, so that a second continuation is routed to the
    /// same endpoint as the first.
    fn blocks(&self, ids: &[u32], prompt_tokens: u64) -> Blocks {
        let RequestProfile { blocks, block_tokens, fingerprint, .. } = &self.demand;
        let boundary = |count| (tokens_of(count) * prompt_tokens / (*block_tokens).max(1)) as usize;
        let mut last = *fingerprint;
        let further = (blocks.len()..).map_while(|at| {
            last = hash_of((last, ids.get(boundary(at)..boundary(at + 1)).filter(|block| !block.is_empty())?));
            Some(last)
        });
        blocks.iter().copied().chain(further).collect()
    }
}
