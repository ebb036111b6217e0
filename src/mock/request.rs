//! Parses and validates generation requests.

use hyper::StatusCode;
use serde_json::{Value, json};

use super::error::ApiError;
use super::logprobs::{self, Logprobs};
use super::options::{DEFAULT_MODEL, DEFAULT_OUTPUT_TOKENS};
use super::prompt::{Prompt, Sequence, Tokenizer, hash_text};
use super::{Kind, Options, Role, field};

const MAX_CHOICES: usize = 64;
/// The size limit of a model name or a request id, which every event of a stream repeats.
pub(super) const MAX_ECHOED_BYTES: usize = 1_024;

/// The text with which a mock engine answers this request body, on whichever route the body belongs to.
///
/// Where the body names no model or no limit, this assumes the default [`Options`]. Empty for an invalid body.
#[must_use]
pub fn expected_text(body: &Value) -> String {
    expected_texts(body).into_iter().next().unwrap_or_default()
}

/// Like [`expected_text`], for each choice of each prompt.
#[must_use]
pub fn expected_texts(body: &Value) -> Vec<String> {
    let model = field(body, "model").as_str().unwrap_or(DEFAULT_MODEL);
    let tokenizer = Tokenizer { model, block_tokens: usize::MAX };
    let texts = |route: Route| {
        let prompts = route.prompts(body, &tokenizer)?;
        let max_tokens = route.max_tokens(body).ok()?.unwrap_or(DEFAULT_OUTPUT_TOKENS);
        let choices = count(route.sampling(body), "n", 1).ok()?.unwrap_or(1);
        let texts = prompts.iter().flat_map(|prompt| {
            let mut sequence = Sequence::new(prompt, false);
            sequence.generate(max_tokens);
            vec![sequence.text_from(0); choices]
        });
        Some(texts.collect())
    };
    let routes = [Route::Chat, Route::Completions, Route::Responses, Route::VllmGenerate, Route::SglangGenerate];
    routes.into_iter().find_map(texts).unwrap_or_default()
}

/// A route that generates tokens.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Route {
    Chat,
    Completions,
    Responses,
    VllmGenerate,
    SglangGenerate,
}

impl Route {
    pub(super) fn from_path(kind: Kind, path: &str) -> Option<Self> {
        match (path, kind) {
            ("/v1/chat/completions", _) => Some(Self::Chat),
            ("/v1/completions", _) => Some(Self::Completions),
            ("/v1/responses", _) => Some(Self::Responses),
            ("/inference/v1/generate", Kind::Vllm) => Some(Self::VllmGenerate),
            ("/generate", Kind::Sglang) => Some(Self::SglangGenerate),
            _ => None,
        }
    }

    fn prompt_field(self) -> &'static str {
        match self {
            Self::Chat => "messages",
            Self::Completions => "prompt",
            Self::Responses => "input",
            Self::VllmGenerate => "token_ids",
            Self::SglangGenerate => "text",
        }
    }

    pub(super) fn prompts(self, body: &Value, tokenizer: &Tokenizer<'_>) -> Option<Vec<Prompt>> {
        let prompt = match (self, field(body, self.prompt_field())) {
            (Self::SglangGenerate, Value::Null) => return tokenizer.batch(field(body, "input_ids")),
            (Self::Completions | Self::SglangGenerate, prompts) => return tokenizer.batch(prompts),
            (Self::VllmGenerate, ids) => tokenizer.ids(ids),
            (Self::Responses, Value::String(text)) => tokenizer.chat(body, &[json!({"role": "user", "content": text})]),
            (Self::Chat | Self::Responses, messages) => tokenizer.chat(body, messages.as_array()?),
        };
        Some(vec![prompt?])
    }

    /// The object that holds the sampling parameters.
    fn sampling(self, body: &Value) -> &Value {
        match self {
            Self::Chat | Self::Completions | Self::Responses => body,
            Self::VllmGenerate | Self::SglangGenerate => field(body, "sampling_params"),
        }
    }

    fn max_tokens(self, body: &Value) -> Result<Option<usize>, ApiError> {
        let limit = |name| count(self.sampling(body), name, 1);
        match self {
            Self::Chat | Self::Completions => Ok(limit("max_completion_tokens")?.or(limit("max_tokens")?)),
            Self::Responses => limit("max_output_tokens"),
            Self::VllmGenerate => limit("max_tokens"),
            Self::SglangGenerate => limit("max_new_tokens"),
        }
    }

    fn logprobs(self, body: &Value, options: &Options) -> Result<Option<Logprobs>, ApiError> {
        let (top, prompt_from) = match self {
            Self::Completions => {
                let top = count(body, "logprobs", 0)?;
                let has_prompt = flag(body, "echo")? && (options.kind == Kind::Vllm || top != Some(0));
                (top, has_prompt.then_some(0))
            }
            Self::Chat if flag(body, "logprobs")? => (count(body, "top_logprobs", 0)?, None),
            Self::SglangGenerate if flag(body, "return_logprob")? => {
                // A negative start means that no prompt logprobs are requested.
                let start = count(body, "logprob_start_len", 0).unwrap_or_default();
                (count(body, "top_logprobs_num", 0)?.or(Some(0)), start)
            }
            _ => return Ok(None),
        };
        // SGLang's decode engine never sees the logits of the prompt.
        let prompt_from = if (options.kind, options.role) == (Kind::Sglang, Role::Decode) { None } else { prompt_from };
        Ok(top.map(|top| Logprobs { top, prompt_from }))
    }
}

/// A valid generation request.
pub(super) struct Request {
    pub(super) route: Route,
    pub(super) model: String,
    pub(super) prompts: Vec<Prompt>,
    /// Choices for each prompt.
    pub(super) choices: usize,
    /// Output tokens of each choice.
    pub(super) output_tokens: usize,
    /// Whether the output ends at the request's own limit, with finish reason `length`.
    pub(super) is_capped: bool,
    pub(super) stream: bool,
    pub(super) include_usage: bool,
    /// Whether SGLang adds the usage so far to each event of a chat that has text.
    pub(super) has_running_usage: bool,
    pub(super) return_token_ids: bool,
    /// Whether a completion's text begins with its prompt.
    pub(super) echo: bool,
    /// The requested logprobs. Chat responses omit them.
    pub(super) logprobs: Option<Logprobs>,
    /// Whether SGLang's `/generate` responds with a list.
    pub(super) is_batch: bool,
    /// The prompt's place in the queue, lowest first.
    pub(super) priority: i64,
}

impl Request {
    pub(super) fn parse(route: Route, body: &Value, options: &Options) -> Result<Self, ApiError> {
        let model = match field(body, "model") {
            Value::Null => options.model(),
            Value::String(model) if model.len() <= MAX_ECHOED_BYTES => model,
            _ => {
                return Err(ApiError::bad_request(format!(
                    "model: allowed a string of at most {MAX_ECHOED_BYTES} bytes"
                )));
            }
        };
        // SGLang accepts any model name.
        if options.kind == Kind::Vllm && !options.models.iter().chain(&options.adapters).any(|known| known == model) {
            return Err(ApiError::new(StatusCode::NOT_FOUND, format!("The model `{model}` does not exist.")));
        }
        let tokenizer = Tokenizer { model, block_tokens: options.block_tokens };
        // Use the prompt's token ids from the transfer parameters, if there are any. vLLM's decode leg can take these
        // ids from the prefill leg instead of rendering the messages again.
        let rendered = tokenizer.ids(field(field(body, "kv_transfer_params"), "prompt_token_ids"));
        let rendered = if options.takes_chat_ids() { rendered } else { None };
        let is_rendered = rendered.is_some()
            || flag(body, "continue_final_message")?
            || body.pointer("/prompt/0").is_some_and(Value::is_number);
        let mut prompts = match rendered {
            Some(prompt) if route == Route::Chat && options.kind == Kind::Vllm => vec![prompt],
            _ => route.prompts(body, &tokenizer).ok_or_else(|| {
                ApiError::bad_request(format!("{}: missing, empty or of the wrong type", route.prompt_field()))
            })?,
        };
        if let Some(salt) = field(body, "cache_salt").as_str().map(hash_text) {
            prompts.iter_mut().flat_map(|prompt| &mut prompt.blocks).for_each(|block| *block ^= salt);
        }
        let max_tokens = route.max_tokens(body)?;
        let choices = count(route.sampling(body), "n", 1)?.unwrap_or(1);
        // If the prompt ends with the model's own earlier output, generate only the remainder, so that a resumed
        // response ends at the same point.
        let own_length = || {
            let generated =
                if is_rendered { prompts.first().map_or(0, |it| tokenizer.generated_tokens(it)) } else { 0 };
            options.output_tokens.saturating_sub(generated).max(1)
        };
        let output_tokens = max_tokens.unwrap_or_else(own_length);
        // vLLM serves the lowest number first, and SGLang the highest.
        let priority = field(body, "priority").as_i64().unwrap_or(0);
        let request = Self {
            route,
            priority: if options.kind == Kind::Sglang { priority.saturating_neg() } else { priority },
            model: model.to_owned(),
            prompts,
            choices,
            output_tokens,
            is_capped: max_tokens.is_some(),
            stream: flag(body, "stream")?,
            include_usage: flag(field(body, "stream_options"), "include_usage")?,
            has_running_usage: flag(field(body, "stream_options"), "continuous_usage_stats")?
                && (options.kind, route) == (Kind::Sglang, Route::Chat),
            return_token_ids: flag(body, "return_token_ids")?,
            echo: flag(body, "echo")?,
            logprobs: route.logprobs(body, options)?,
            is_batch: choices > 1 || field(body, "text").is_array() || body.pointer("/input_ids/0/0").is_some(),
        };
        request.check_rules(options.kind, body)?;
        request.check_size(options)?;
        Ok(request)
    }

    /// The prompt of each sequence, in the order of the response's choices.
    pub(super) fn sequences(&self) -> impl Iterator<Item = &Prompt> {
        self.prompts.iter().flat_map(|prompt| std::iter::repeat_n(prompt, self.choices))
    }

    pub(super) fn sequence_count(&self) -> usize {
        self.prompts.len() * self.choices
    }

    pub(super) fn prompt_tokens(&self) -> usize {
        self.prompts.iter().map(|prompt| prompt.tokens.len()).sum()
    }

    /// The KV blocks that the request occupies while it runs.
    pub(super) fn blocks(&self, block_tokens: usize) -> usize {
        self.sequences().map(|prompt| (prompt.tokens.len() + self.output_tokens).div_ceil(block_tokens)).sum()
    }

    fn check_size(&self, options: &Options) -> Result<(), ApiError> {
        let longest = self.prompts.iter().map(|prompt| prompt.tokens.len()).max().unwrap_or_default();
        let context = options.context_tokens();
        let output = self.output_tokens;
        let message = if self.choices > MAX_CHOICES {
            format!("n: found {}, allowed 1 to {MAX_CHOICES}", self.choices)
        } else if longest.saturating_add(output) > context {
            format!("{longest} prompt and {output} output tokens exceed the maximum context length of {context}")
        } else if self.blocks(options.block_tokens) > options.blocks() {
            format!("the request's sequences together exceed the KV cache of {} tokens", options.kv_tokens)
        } else {
            return Ok(());
        };
        Err(ApiError::bad_request(message))
    }

    /// Rejects what the real engines reject when they serve a text-only model with default flags.
    fn check_rules(&self, kind: Kind, body: &Value) -> Result<(), ApiError> {
        flag(body, "use_beam_search")?;
        let sampling = self.route.sampling(body);
        let temperature = number(field(sampling, "temperature")).unwrap_or(1.0);
        let has = |name| !field(body, name).is_null();
        let items = |list| Value::as_array(list).into_iter().flatten();
        let messages = || items(field(body, "messages"));
        let message = if count(sampling, "min_tokens", 0)?.is_some_and(|min| min > self.output_tokens) {
            "min_tokens must not exceed max_tokens"
        } else if temperature < 0.0 {
            "temperature must not be negative"
        } else if messages().any(|message| field(message, "role").is_null()) {
            "every message needs a role"
        } else if messages().flat_map(|one| items(field(one, "content"))).any(|part| field(part, "type") != "text") {
            "the model accepts only text"
        } else if kind == Kind::Sglang && self.route == Route::Chat && self.stream && self.return_token_ids {
            "return_token_ids is not supported with streaming on /v1/chat/completions"
        } else if kind == Kind::Sglang {
            let is_null = |name| body.get(name).is_some_and(Value::is_null);
            if self.route != Route::Completions || !(is_null("model") || is_null("max_tokens")) {
                return Ok(());
            }
            "model and max_tokens must not be null"
        } else if !self.stream && has("stream_options") {
            "1 validation error: stream_options requires stream to be true"
        } else if temperature == 0.0 && self.choices > 1 {
            "n must be 1 with greedy sampling"
        } else if self.logprobs.is_some_and(|wanted| wanted.top > logprobs::VLLM_MAX) {
            "more logprobs were requested than --max-logprobs allows"
        } else if has("suffix") || has("chat_template") {
            "suffix and chat_template are not supported"
        } else if has("tools") && field(body, "tool_choice") == "auto" {
            "tool_choice auto needs a tool call parser"
        } else if self.route == Route::VllmGenerate && !sampling.is_object() {
            "sampling_params is missing"
        } else {
            return Ok(());
        };
        Err(ApiError::bad_request(message))
    }
}

/// Reads a number leniently. Both engines parse with pydantic, which accepts `"8"` and `8.0` as 8.
fn number(value: &Value) -> Option<f64> {
    value.as_f64().or_else(|| value.as_str()?.trim().parse().ok())
}

/// An optional whole number of at least `min`.
pub(super) fn count(object: &Value, name: &str, min: u8) -> Result<Option<usize>, ApiError> {
    let value = field(object, name);
    match number(value) {
        None if value.is_null() => Ok(None),
        Some(number) if number.fract() == 0.0 && number >= f64::from(min) => Ok(Some(number as usize)),
        _ => Err(ApiError::bad_request(format!("{name}: found {value}, allowed a whole number of at least {min}"))),
    }
}

/// An optional boolean, in any of pydantic's spellings.
pub(super) fn flag(object: &Value, name: &str) -> Result<bool, ApiError> {
    match field(object, name) {
        Value::Null => Ok(false),
        Value::Bool(flag) => Ok(*flag),
        other => match other.to_string().trim_matches('"').to_ascii_lowercase().as_str() {
            "false" | "0" | "no" | "off" => Ok(false),
            "true" | "1" | "yes" | "on" => Ok(true),
            _ => Err(ApiError::bad_request(format!("{name}: found {other}, allowed true or false"))),
        },
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn numbers_and_booleans_are_coerced_as_by_pydantic() {
        let parse = |body| Request::parse(Route::Completions, &body, &Options::default());
        let request = parse(json!({"prompt": "a", "n": "2", "max_tokens": 8.0, "stream": "true"})).unwrap();
        assert_eq!((request.choices, request.output_tokens, request.stream), (2, 8, true));
        assert!(parse(json!({"prompt": "a", "max_tokens": 8.5})).is_err());
        assert!(parse(json!({"prompt": "a", "n": 0})).is_err());
    }
}
