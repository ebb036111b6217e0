//! The response bodies of each generation route, plain and as server-sent events.
//!
//! They are written as text, without a JSON tree, because a stream writes one for every token.

use seam_types::sse::DONE;
use serde_json::Value;

use super::error::ApiError;
use super::generation::Generation;
use super::prompt::{Sequence, text_of};
use super::request::{MAX_ECHOED_BYTES, Route};
use super::{Kind, unix_time};

/// Runs a request and writes its response.
pub(super) struct Responder {
    generation: Generation,
    id: String,
    /// The JSON members that every object of this response starts with.
    head: String,
    /// Whether a Responses stream has sent `response.created`.
    announced: bool,
}

impl Responder {
    /// `request_id` is the client's id for the request, if it sent one.
    pub(super) fn new(generation: Generation, request_id: Option<&str>) -> Self {
        let prefix = match generation.request.route {
            Route::Chat | Route::Completions if generation.connection.shared.options.kind == Kind::Sglang => "",
            Route::Chat => "chatcmpl-",
            Route::Completions => "cmpl-",
            Route::Responses => "resp_",
            Route::VllmGenerate => "generate-tokens-",
            Route::SglangGenerate => "",
        };
        let process = &generation.connection.process;
        let id = match request_id.filter(|id| id.len() <= MAX_ECHOED_BYTES) {
            Some(id) => format!("{prefix}{id}"),
            None => format!("{prefix}{}-{:08x}", process.id, process.next_number()),
        };
        Self { generation, id, head: String::new(), announced: false }
    }

    /// The whole body of a response that is not streamed.
    pub(super) async fn plain(mut self) -> Result<String, ApiError> {
        self.start().await?;
        while !self.generation.is_finished() {
            self.generation.advance().await;
        }
        let params = self.generation.hold_kv(&self.id)?;
        let request = &self.generation.request;
        let head = &self.head;
        let choices = || self.choices(0).collect::<Vec<_>>().join(",");
        Ok(match request.route {
            Route::SglangGenerate if request.is_batch => format!("[{}]", choices()),
            Route::SglangGenerate => choices(),
            Route::Responses => format!(r#"{{{},"kv_transfer_params":{params}}}"#, self.response_members()),
            Route::Chat | Route::Completions | Route::VllmGenerate => {
                let ids = if request.route == Route::Completions { String::new() } else { self.prompt_ids(0) };
                let choices = choices();
                let usage = self.usage();
                format!(r#"{{{head},"choices":[{choices}],"usage":{usage}{ids},"kv_transfer_params":{params}}}"#)
            }
        })
    }

    /// The next events of a stream, and the responder if more will follow.
    pub(super) async fn next_events(mut self) -> (String, Option<Self>) {
        let route = self.generation.request.route;
        if route == Route::Responses && !std::mem::replace(&mut self.announced, true) {
            let members = format!(r#""response":{{{},"status":"in_progress","output":[]}}"#, self.write_head());
            return (named_event("response.created", &members), Some(self));
        }
        match self.try_next_events().await {
            Ok(events) => (events, (!self.generation.is_finished()).then_some(self)),
            Err(error) => (error_events(route, &error), None),
        }
    }

    async fn try_next_events(&mut self) -> Result<String, ApiError> {
        let route = self.generation.request.route;
        let first = self.generation.generated;
        let mut events = String::new();
        if first == 0 {
            self.start().await?;
            if route == Route::Chat {
                for index in 0..self.generation.sequences.len() {
                    let delta = r#""delta":{"role":"assistant","content":""},"logprobs":null,"finish_reason":null"#;
                    events += &self.chunk(&format!(r#"{{"index":{index},{delta}}}"#), &self.prompt_ids(0));
                }
            }
        }
        self.generation.advance().await;
        for choice in self.choices(first) {
            events += &match route {
                Route::Chat if self.generation.request.has_running_usage => {
                    self.chunk(&choice, &format!(r#","usage":{}"#, self.usage()))
                }
                Route::Chat | Route::Completions | Route::VllmGenerate => self.chunk(&choice, ""),
                Route::Responses => named_event("response.output_text.delta", &choice),
                Route::SglangGenerate => format!("data: {choice}\n\n"),
            };
        }
        if self.generation.is_finished() {
            // A stream cannot return `kv_transfer_params`, so no decode engine learns of the KV. With NIXL, the KV is
            // therefore held until it expires.
            self.generation.hold_kv(&self.id)?;
            if route == Route::Responses {
                return Ok(events
                    + &named_event("response.completed", &format!(r#""response":{{{}}}"#, self.response_members())));
            }
            if self.generation.request.include_usage && route != Route::SglangGenerate {
                events += &self.chunk("", &format!(r#","usage":{}"#, self.usage()));
            }
            events += DONE;
        }
        Ok(events)
    }

    async fn start(&mut self) -> Result<(), ApiError> {
        self.generation.start().await?;
        self.head = self.write_head();
        Ok(())
    }

    fn write_head(&self) -> String {
        let request = &self.generation.request;
        let name = &self.generation.connection.shared.name;
        let id = Value::from(self.id.as_str());
        let model = Value::from(request.model.as_str());
        let now = unix_time().as_secs();
        let engines = Value::from(match &self.generation.prefilled_by {
            Some(prefill) => format!("{prefill}>{name}"),
            None => name.clone(),
        });
        let object = match request.route {
            Route::SglangGenerate => return format!(r#""id":{id}"#),
            Route::VllmGenerate => return format!(r#""request_id":{id},"output_mode":"tokens""#),
            Route::Responses => return format!(r#""id":{id},"object":"response","created_at":{now},"model":{model}"#),
            Route::Chat if request.stream => "chat.completion.chunk",
            Route::Chat => "chat.completion",
            Route::Completions => "text_completion",
        };
        format!(r#""id":{id},"object":"{object}","created":{now},"model":{model},"system_fingerprint":{engines}"#)
    }

    fn chunk(&self, choice: &str, more: &str) -> String {
        let has_time = self.generation.connection.shared.options.timestamps;
        let time = if has_time { format!(r#","sent_us":{}"#, unix_time().as_micros()) } else { String::new() };
        format!("data: {{{},\"choices\":[{choice}]{more}{time}}}\n\n", self.head)
    }

    /// The JSON of each sequence, with its tokens from `first` on.
    fn choices(&self, first: usize) -> impl Iterator<Item = String> {
        self.generation.sequences.iter().enumerate().map(move |(index, sequence)| self.choice(index, sequence, first))
    }

    fn choice(&self, index: usize, sequence: &Sequence, first: usize) -> String {
        let request = &self.generation.request;
        let mut text = sequence.text_from(first);
        let mut logprobs = Value::Null;
        if request.route == Route::Completions {
            // Only the first event of a stream has the prompt.
            let prompt = if first == 0 { self.prompt(index) } else { &[] };
            if let Some(wanted) = request.logprobs {
                logprobs = wanted.completion(prompt, sequence.tokens_from(first));
            }
            if request.echo {
                let quoted = Value::from(text_of(prompt)).to_string();
                text.insert_str(0, quoted.get(1..quoted.len() - 1).unwrap_or_default());
            }
        }
        let token_ids = || {
            if request.return_token_ids {
                format!(r#","token_ids":{}"#, id_list(sequence.tokens_from(first)))
            } else {
                String::new()
            }
        };
        let content = match request.route {
            Route::SglangGenerate => return self.sglang_output(index, sequence),
            Route::Responses => return format!(r#""output_index":0,"content_index":0,"delta":"{text}""#),
            Route::VllmGenerate => format!(r#""token_ids":{}"#, id_list(sequence.tokens_from(first))),
            Route::Chat if request.stream => format!(r#""delta":{{"content":"{text}"}}{}"#, token_ids()),
            Route::Chat => format!(r#""message":{{"role":"assistant","content":"{text}","tool_calls":[]}}"#),
            Route::Completions if request.stream && first > 0 => format!(r#""text":"{text}"{}"#, token_ids()),
            Route::Completions if request.stream => {
                format!(r#""text":"{text}"{}{}"#, self.prompt_ids(index / request.choices), token_ids())
            }
            Route::Completions => format!(r#""text":"{text}"{}"#, self.prompt_ids(index / request.choices)),
        };
        let finish = match (self.generation.is_finished(), request.is_capped) {
            (false, _) => "null",
            (true, true) => r#""length""#,
            (true, false) => r#""stop""#,
        };
        format!(r#"{{"index":{index},{content},"logprobs":{logprobs},"finish_reason":{finish},"stop_reason":null}}"#)
    }

    /// The prompt tokens of a sequence.
    fn prompt(&self, index: usize) -> &[u32] {
        let request = &self.generation.request;
        request.prompts.get(index / request.choices).map_or(&[], |prompt| &prompt.tokens)
    }

    /// SGLang's native form. Each event of a stream repeats all output so far.
    fn sglang_output(&self, index: usize, sequence: &Sequence) -> String {
        let Generation { request, generated, cached_tokens, rank, .. } = &self.generation;
        let finish = match (self.generation.is_finished(), request.is_capped) {
            (false, _) => "null".to_owned(),
            (true, true) => format!(r#"{{"type":"length","length":{generated}}}"#),
            (true, false) => r#"{"type":"stop","matched":0}"#.to_owned(),
        };
        let prompt = self.prompt(index).len();
        let cached = cached_tokens.get(index / request.choices).unwrap_or(&0);
        let counts = format!(r#""prompt_tokens":{prompt},"completion_tokens":{generated},"cached_tokens":{cached}"#);
        let logprobs = request.logprobs.map(|wanted| wanted.meta_info(self.prompt(index), &sequence.tokens));
        let head = &self.head;
        let logprobs = logprobs.unwrap_or_default();
        let rank = rank.index;
        let meta = format!(r#"{{{head},"finish_reason":{finish},{counts}{logprobs},"dp_rank":{rank}}}"#);
        let index = if request.is_batch && request.stream { format!(r#","index":{index}"#) } else { String::new() };
        let text = sequence.text_from(0);
        let ids = id_list(&sequence.tokens);
        format!(r#"{{"text":"{text}","output_ids":{ids},"meta_info":{meta}{index}}}"#)
    }

    /// The members of the Responses API's object for a finished request.
    fn response_members(&self) -> String {
        let text = self.generation.sequences.first().map(|sequence| sequence.text_from(0)).unwrap_or_default();
        let status = if self.generation.request.is_capped {
            r#""status":"incomplete","incomplete_details":{"reason":"max_output_tokens"}"#
        } else {
            r#""status":"completed","incomplete_details":null"#
        };
        let content = format!(r#"[{{"type":"output_text","text":"{text}","annotations":[]}}]"#);
        let message =
            format!(r#"{{"type":"message","id":"msg_0","role":"assistant","status":"completed","content":{content}}}"#);
        format!(r#"{},{status},"output":[{message}],"usage":{}"#, self.head, self.usage())
    }

    /// The member `prompt_token_ids` with a leading comma, if the request asked for it.
    fn prompt_ids(&self, index: usize) -> String {
        let request = &self.generation.request;
        if request.return_token_ids
            && let Some(prompt) = request.prompts.get(index)
        {
            format!(r#","prompt_token_ids":{}"#, id_list(&prompt.tokens))
        } else {
            String::new()
        }
    }

    fn usage(&self) -> String {
        let Generation { request, cached_tokens, connection, .. } = &self.generation;
        let input = request.prompt_tokens();
        let output = self.generation.generated * request.sequence_count();
        let (input_name, output_name) =
            if request.route == Route::Responses { ("input", "output") } else { ("prompt", "completion") };
        let details = if connection.shared.options.prefix_cache {
            format!(r#","{input_name}_tokens_details":{{"cached_tokens":{}}}"#, cached_tokens.iter().sum::<usize>())
        } else {
            String::new()
        };
        let total = input + output;
        format!(r#"{{"{input_name}_tokens":{input},"{output_name}_tokens":{output},"total_tokens":{total}{details}}}"#)
    }
}

/// The end of a stream that fails after its status 200.
pub(super) fn error_events(route: Route, error: &ApiError) -> String {
    match route {
        Route::Responses => named_event("error", &format!(r#""error":{}"#, error.object())),
        _ => format!("data: {}\n\n{DONE}", error.nested()),
    }
}

fn named_event(name: &str, members: &str) -> String {
    format!("event: {name}\ndata: {{\"type\":\"{name}\",{members}}}\n\n")
}

fn id_list(tokens: &[u32]) -> String {
    serde_json::to_string(tokens).unwrap_or_default()
}
