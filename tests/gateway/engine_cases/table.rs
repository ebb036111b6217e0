//! The request cases, and an engine's expected response to each.

use serde_json::{Value, json};

/// The parts of two responses that must match.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Sameness {
    /// Everything except ids and timestamps.
    Whole,
    /// Only the token counts, because the text is sampled.
    Counts,
    /// The status, and both bodies must contain this text. The rest of the error depends on the request's field count.
    Mentions(&'static str),
    /// Only the status, because the error body names the program that sent it.
    Status,
}

/// A gateway response that deliberately differs from the engine's.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Deviation {
    pub(crate) status: u16,
    /// A part of the body.
    pub(crate) text: &'static str,
}

/// The request needs an engine in mode `null`.
const CANNOT_SPLIT: Deviation = Deviation { status: 400, text: "cannot_split" };
/// More than 128 logprobs for a token crash a prefill engine of SGLang 0.5.23.
const TOO_MANY_LOGPROBS: Deviation = Deviation { status: 400, text: "128" };
/// SGLang reports its limit, so the gateway refuses a prompt that cannot fit.
const PROMPT_TOO_LONG: Deviation = Deviation { status: 400, text: "context_length_exceeded" };
/// The gateway re-serializes the body for each leg, which drops the bytes that SGLang's parser rejects.
const ACCEPTED: Deviation = Deviation { status: 200, text: "choices" };
/// SGLang reports an exceeded context as an event in a stream with status 200. The gateway reads that event before it
/// sends its own status.
const CONTEXT_EXCEEDED: Deviation = Deviation { status: 400, text: "context length" };

#[derive(Clone, Debug)]
pub(crate) struct Case {
    pub(crate) name: &'static str,
    pub(crate) method: &'static str,
    pub(crate) route: &'static str,
    pub(crate) form: &'static str,
    /// `MODEL` stands for the model's name.
    pub(crate) body: String,
    /// vLLM's status, or `None` if the case is not sent to vLLM.
    pub(crate) vllm: Option<u16>,
    /// The status of one SGLang engine in mode `null`, or `None` if the case is not sent to SGLang.
    pub(crate) sglang: Option<u16>,
    /// The response of a gateway with only SGLang prefill and decode engines, if it deliberately differs.
    pub(crate) sglang_deviation: Option<Deviation>,
    /// The mock engine supports this case too.
    pub(crate) is_common: bool,
    pub(crate) sameness: Sameness,
}

impl Case {
    fn new(name: &'static str, route: &'static str, body: &Value, status: u16) -> Self {
        Self {
            name,
            method: "POST",
            route,
            form: "application/json",
            body: body.to_string(),
            vllm: Some(status),
            sglang: Some(status),
            sglang_deviation: None,
            is_common: [CHAT, PLAIN, GENERATE, OTHER].contains(&route),
            sameness: Sameness::Whole,
        }
    }

    fn of(self, form: &'static str) -> Self {
        Self { form, ..self }
    }

    fn written(self, body: impl Into<String>) -> Self {
        Self { body: body.into(), ..self }
    }

    fn same(self, sameness: Sameness) -> Self {
        Self { sameness, ..self }
    }

    fn sglang(self, status: u16) -> Self {
        Self { sglang: Some(status), ..self }
    }

    fn sglang_deviation(self, deviation: Deviation) -> Self {
        Self { sglang_deviation: Some(deviation), ..self }
    }

    fn real_only(self) -> Self {
        Self { is_common: false, ..self }
    }
}

const CHAT: &str = "/v1/chat/completions";
const PLAIN: &str = "/v1/completions";
const OTHER: &str = "/v1/other";
const RESPONSES: &str = "/v1/responses";
const MESSAGES: &str = "/v1/messages";
const GENERATE: &str = "/generate";
const DOT: &str = "data:image/png;base64,iVBORw0KGgoAAAANSUhEUgAAAAEAAAABCAYAAAAfFcSJAAAADUlEQVR42mNkYPhfDwAChwGA60e6kgAAAABJRU5ErkJggg==";

/// About 100 tokens. The gateways of these tests split prompts of 64 and more.
fn long(text: &str) -> String {
    format!("{text} {}", "ships that pass in the night ".repeat(16))
}

fn with(body: Value, more: Value) -> Value {
    let (Value::Object(mut body), Value::Object(more)) = (body, more) else {
        panic!("both values must be JSON objects")
    };
    body.extend(more);
    body.into()
}

fn prompt(more: Value) -> Value {
    with(json!({"model": "MODEL", "prompt": long("Once upon a time"), "max_tokens": 8, "temperature": 0}), more)
}

fn messages(more: Value) -> Value {
    let messages = json!([{"role": "system", "content": "Be brief."}, {"role": "user", "content": long("Why?")}]);
    with(json!({"model": "MODEL", "messages": messages, "max_tokens": 8, "temperature": 0}), more)
}

/// A completion case with added or overridden fields.
fn plain(name: &'static str, more: Value, status: u16) -> Case {
    Case::new(name, PLAIN, &prompt(more), status)
}

/// A chat case with added or overridden fields.
fn chat(name: &'static str, more: Value, status: u16) -> Case {
    Case::new(name, CHAT, &messages(more), status)
}

/// A chat case with these messages.
fn chat_with(name: &'static str, messages: Value, status: u16) -> Case {
    chat(name, json!({"messages": messages}), status)
}

fn user(content: Value) -> Value {
    json!([{"role": "user", "content": content}])
}

pub(crate) fn cases() -> impl Iterator<Item = Case> {
    let common = deterministic().into_iter().chain(sampled()).chain(refused()).chain(odd());
    common.chain(logprobs()).chain(first_token_ends()).chain(sglang_native()).chain(of_other_routes())
}

/// Cases whose output is determined by the prompt.
fn deterministic() -> Vec<Case> {
    let usage = json!({"include_usage": true});
    let tool = json!([{"type": "function", "function": {"name": "now", "parameters": {"type": "object"}}}]);
    let call = json!([{"id": "c1", "type": "function", "function": {"name": "now", "arguments": "{}"}}]);
    vec![
        chat("a chat", json!({}), 200),
        chat("a chat, streamed", json!({"stream": true}), 200),
        chat("a chat, streamed with usage", json!({"stream": true, "stream_options": usage}), 200),
        chat("tools with tool_choice none", json!({"tools": tool, "tool_choice": "none"}), 200),
        chat("max_completion_tokens", json!({"max_completion_tokens": 5, "max_tokens": null}), 200),
        chat("return_token_ids in a chat", json!({"return_token_ids": true}), 200),
        chat("logprobs in a chat", json!({"logprobs": true, "top_logprobs": 2}), 200),
        chat_with("a short chat", user(json!("Why?")), 200),
        chat_with(
            "content parts",
            user(json!([{"type": "text", "text": long("a")}, {"type": "text", "text": "b"}])),
            200,
        ),
        chat_with("non-ASCII characters", user(json!(long("Grüße, 世界, 👩‍🚀 \u{1} \"quoted\" \\"))), 200),
        chat_with("the developer role", json!([{"role": "developer", "content": long("a")}]), 200),
        chat_with(
            "extra fields in a message",
            json!([{"role": "user", "name": "ann", "mood": "good", "content": long("a")}]),
            200,
        ),
        chat_with(
            "a tool result",
            json!([
                {"role": "user", "content": long("a")},
                {"role": "assistant", "content": null, "tool_calls": call},
                {"role": "tool", "tool_call_id": "c1", "content": "noon"},
            ]),
            200,
        ),
        plain("a prompt", json!({}), 200),
        plain("a prompt, streamed", json!({"stream": true}), 200),
        plain("a prompt, streamed with usage", json!({"stream": true, "stream_options": usage}), 200),
        plain("one token", json!({"max_tokens": 1}), 200),
        plain("max_tokens null", json!({"max_tokens": null}), 200).sglang(400),
        plain("two prompts", json!({"prompt": [long("one"), long("two")]}), 200),
        plain("two prompts, streamed", json!({"prompt": [long("one"), long("two")], "stream": true}), 200),
        plain("a list of one prompt", json!({"prompt": [long("one")]}), 200),
        plain("a prompt of token ids", json!({"prompt": (0..120).map(|n| 100 + n % 50).collect::<Vec<_>>()}), 200),
        plain("two lists of tokens", json!({"prompt": [vec![7; 100], vec![8; 100]]}), 200),
        plain("unknown fields", json!({"future": {"nested": [1, 2.5, null]}, "x-y": true}), 200),
        plain(
            "two prompts, streamed with usage",
            json!({"prompt": [long("a"), long("b")], "stream": true, "stream_options": {"include_usage": true}}),
            200,
        ),
        plain("user and metadata", json!({"user": "ann", "metadata": {"a": "b"}}), 200),
        plain("a stop string", json!({"stop": ["\n"], "include_stop_str_in_output": true}), 200),
        plain("a seed", json!({"seed": 7, "temperature": 0.0, "top_p": 1}), 200),
        plain("no model named", json!({"model": null}), 200).sglang(400),
        plain("cache_salt", json!({"cache_salt": "mine"}), 200),
        plain("a logit_bias", json!({"logit_bias": {"50": -100}}), 200),
        plain("return_token_ids", json!({"return_token_ids": true}), 200),
        plain("logprobs 2", json!({"logprobs": 2}), 200),
        plain("ignore_eos", json!({"ignore_eos": true}), 200),
        plain("best_of", json!({"best_of": 2}), 200),
        plain("echo", json!({"echo": true}), 200),
        plain("echo, streamed", json!({"echo": true, "stream": true}), 200),
        plain("numbers as strings", json!({"max_tokens": "8", "temperature": "0"}), 200),
        plain("stream as a string", json!({"stream": "true"}), 200),
        chat("stream as a number", json!({"stream": 1}), 200),
        plain("max_tokens as a float", json!({"max_tokens": 8.0}), 200),
    ]
}

/// Cases whose output is sampled.
fn sampled() -> impl Iterator<Item = Case> {
    let several = |n: Value| json!({"n": n, "temperature": 1, "ignore_eos": true});
    let cases = [
        plain("two choices", several(json!(2)), 200),
        plain("n as a string", several(json!("2")), 200),
        plain("n as a float", several(json!(2.0)), 200),
        chat("two choices in a chat", several(json!(2)), 200),
    ];
    cases.into_iter().map(|case| case.same(Sameness::Counts))
}

/// Cases that the engine rejects with its own error body.
fn refused() -> Vec<Case> {
    let tool = json!([{"type": "function", "function": {"name": "now"}}]);
    vec![
        plain("max_tokens 0", json!({"max_tokens": 0}), 400),
        plain("negative max_tokens", json!({"max_tokens": -1}), 400),
        plain("fractional max_tokens", json!({"max_tokens": 8.5}), 400),
        plain("max_tokens beyond the context", json!({"max_tokens": 1_000_000_000}), 400),
        plain("stream_options without stream", json!({"stream_options": {"include_usage": true}}), 400).sglang(200),
        plain("min_tokens above max_tokens", json!({"min_tokens": 9}), 400),
        plain("two choices at temperature 0", json!({"n": 2}), 400).sglang(200),
        plain("no choices", json!({"n": 0}), 400),
        plain("an empty list of prompts", json!({"prompt": []}), 400),
        plain("an empty prompt", json!({"prompt": ""}), 400),
        plain("mixed prompts", json!({"prompt": ["a", [1, 2]]}), 400).sglang_deviation(CANNOT_SPLIT),
        plain("a negative temperature", json!({"temperature": -1}), 400),
        plain("a suffix", json!({"suffix": "the end"}), 400).sglang(200),
        chat("tools with tool_choice auto", json!({"tools": tool, "tool_choice": "auto"}), 400).sglang(200),
        chat("a custom chat_template", json!({"chat_template": "{{ messages[0]['content'] }}"}), 400).sglang(200),
        chat_with("no messages at all", json!([]), 400),
        chat_with("messages as a string", json!("hello"), 400),
        chat_with("a message without a role", json!([{"content": long("a")}]), 400),
        chat_with(
            "an image for a text-only model",
            user(json!([{"type": "image_url", "image_url": {"url": DOT}}])),
            400,
        ),
    ]
}

/// Malformed or unusual requests that some clients send.
fn odd() -> impl Iterator<Item = Case> {
    let body = || prompt(json!({})).to_string();
    let forwarded = [
        plain("a byte order mark", json!({}), 200)
            .sglang(400)
            .sglang_deviation(ACCEPTED)
            .written(format!("\u{feff}{}", body())),
        plain("a duplicate field", json!({}), 200).written(body().replacen('{', "{\"max_tokens\": 2, ", 1)),
        plain("a content type with a charset", json!({}), 200).of("application/json; charset=utf-8"),
        plain("content type text/plain", json!({}), 400).of("text/plain"),
    ];
    // The gateway can respond to these without an engine.
    let known = [
        plain("an unknown model", json!({"model": "else"}), 404).sglang(200),
        plain("the model name default", json!({"model": "default"}), 404).sglang(200),
        chat("a chat with an unknown model", json!({"model": "else"}), 404).sglang(200),
        plain("model as a number", json!({"model": 7}), 400),
        Case::new("no prompt", PLAIN, &json!({"model": "MODEL"}), 400),
        Case::new("no messages", CHAT, &json!({"model": "MODEL"}), 400),
        plain("a truncated body", json!({}), 400).written("{\"model\": \"MODEL\", \"prompt\": "),
        plain("no body", json!({}), 400).written(""),
        plain("a JSON array as the body", json!({}), 400).written("[1, 2]"),
        plain("NaN in the body", json!({}), 400).written(body().replacen(":0", ":NaN", 1)),
        Case { method: "GET", ..chat("the wrong method", json!({}), 405).written("") },
        Case::new("an unknown route", OTHER, &json!({}), 404),
    ];
    forwarded.into_iter().chain(known.map(|case| case.same(Sameness::Status)))
}

/// Logprobs of the prompt, which only the engine that computes it has, and more logprobs than a KV transfer carries.
fn logprobs() -> Vec<Case> {
    let ids = |first: u32| (first..first + 80).collect::<Vec<_>>();
    let echo = |name, more| plain(name, with(json!({"echo": true, "logprobs": 1, "max_tokens": 3}), more), 200);
    let top = |count: u32| json!({"logprobs": true, "top_logprobs": count, "max_tokens": 2});
    let too_many = |case: Case| case.sglang(200).sglang_deviation(TOO_MANY_LOGPROBS);
    vec![
        echo("echo with logprobs", json!({})),
        echo("echo with logprobs, streamed", json!({"stream": true})),
        echo("echo with logprobs, token ids", json!({"prompt": ids(300), "max_tokens": 1})),
        echo("echo with logprobs, two prompts", json!({"prompt": [long("one"), long("two more")]})),
        echo("echo with logprobs, two prompts, streamed", json!({"prompt": [long("a"), long("b c")], "stream": true})),
        echo("echo with logprobs, two lists of token ids", json!({"prompt": [ids(400), ids(500)], "max_tokens": 1})),
        echo("echo with logprobs 0", json!({"logprobs": 0})),
        plain("prompt_logprobs", json!({"prompt_logprobs": 1}), 200),
        chat("prompt_logprobs of a chat", json!({"prompt_logprobs": 1}), 200),
        plain("logprobs, streamed", json!({"logprobs": 2, "stream": true}), 200),
        chat("top_logprobs 128", top(128), 400).sglang(200).same(Sameness::Counts),
        too_many(chat("top_logprobs 129", top(129), 400)),
        Case {
            vllm: None,
            ..too_many(chat("top_logprobs 129, streamed", with(top(129), json!({"stream": true})), 400))
        },
        too_many(plain("logprobs 200", json!({"logprobs": 200, "max_tokens": 2}), 400)),
        too_many(plain("logprobs 200 as a string", json!({"logprobs": "200", "max_tokens": 2}), 400)),
    ]
}

/// Cases in which the prefill engine's token ends the response. vLLM's connectors then offer no KV.
fn first_token_ends() -> impl Iterator<Item = Case> {
    // Each has its own prompt, so that no decode engine finds all of it in its cache.
    let forced = |start: &str, more| {
        let messages = user(json!(long(start)));
        with(json!({"prompt": long(start), "messages": messages, "logit_bias": {"50": 100}}), more)
    };
    let cases = [
        plain("a stop token first", forced("A", json!({"stop_token_ids": [50]})), 200),
        chat("a stop token first, streamed", forced("B", json!({"stop_token_ids": [50], "stream": true})), 200),
        // Token 50 is `S` in GPT-2's vocabulary, and `B` in SmolLM2's.
        plain("a stop string first", forced("C", json!({"stop": ["S", "B"]})), 200),
        plain("a stop token before min_tokens", forced("D", json!({"stop_token_ids": [50], "min_tokens": 2})), 200),
    ];
    cases.into_iter().map(Case::real_only)
}

/// SGLang's `/generate`.
fn sglang_native() -> impl Iterator<Item = Case> {
    let generate = |name, more| {
        let sampling = json!({"max_new_tokens": 3, "temperature": 0});
        Case::new(name, GENERATE, &with(json!({"text": long("Then"), "sampling_params": sampling}), more), 200)
    };
    let from = |start: i32, more| with(json!({"return_logprob": true, "logprob_start_len": start}), more);
    let cases = [
        generate("generate", json!({})),
        generate("generate, streamed", json!({"stream": true})),
        generate("generate with output logprobs", json!({"return_logprob": true})),
        generate("generate with prompt logprobs", from(0, json!({}))),
        generate("generate with prompt logprobs, streamed", from(0, json!({"stream": true})))
            .sglang_deviation(CANNOT_SPLIT),
        generate("generate with top logprobs from token 60", from(60, json!({"top_logprobs_num": 2}))),
        generate(
            "generate with prompt logprobs, two prompts",
            from(0, json!({"text": ["one ship", "two more ships"]})),
        ),
        generate("generate with top_logprobs_num 129", from(-1, json!({"top_logprobs_num": 129})))
            .sglang_deviation(TOO_MANY_LOGPROBS),
    ];
    cases.into_iter().map(|case| Case { vllm: None, ..case })
}

/// Routes and options that the mock engine lacks.
fn of_other_routes() -> impl Iterator<Item = Case> {
    let answer =
        |more| with(json!({"model": "MODEL", "input": long("Why?"), "max_output_tokens": 8, "temperature": 0}), more);
    let message = |more| with(json!({"model": "MODEL", "messages": user(json!(long("Why?"))), "temperature": 0}), more);
    let tool = json!({"name": "now", "description": "The time", "input_schema": {"type": "object"}});
    let named_tool = json!({"max_tokens": 8, "tools": [tool], "tool_choice": {"type": "tool", "name": "now"}});
    // Each engine refuses it: vLLM for a budget above the limit, and SGLang because it has no reasoning parser.
    let thinking = json!({"max_tokens": 8, "thinking": {"type": "enabled", "budget_tokens": 1_024}});
    // The real engines have a context of 1,024 tokens.
    let too_long =
        |stream| message(json!({"messages": user(json!(long("").repeat(11))), "max_tokens": 8, "stream": stream}));
    let high_limit = message(json!({"max_tokens": 1_000, "stream": true}));
    let custom_tool = json!({"tools": [{"type": "custom", "name": "patch", "description": "Edits a file"}]});
    let cases = [
        Case::new("a message with a named tool", MESSAGES, &message(named_tool), 400).sglang(200),
        Case::new("a message with a thinking budget", MESSAGES, &message(thinking), 400)
            .same(Sameness::Mentions("thinking")),
        Case::new("a message beyond the context", MESSAGES, &too_long(false), 400).sglang_deviation(PROMPT_TOO_LONG),
        Case::new("a message beyond the context, streamed", MESSAGES, &too_long(true), 400)
            .sglang(200)
            .sglang_deviation(PROMPT_TOO_LONG),
        // vLLM lowers the limit instead.
        Case {
            vllm: None,
            ..Case::new("a message with a limit beyond the context, streamed", MESSAGES, &high_limit, 200)
        }
        .sglang_deviation(CONTEXT_EXCEEDED),
        Case::new("the Responses API with a custom tool", RESPONSES, &answer(custom_tool), 200),
        Case::new("the Responses API", RESPONSES, &answer(json!({})), 200),
        Case::new("the Responses API, streamed", RESPONSES, &answer(json!({"stream": true})), 200),
        Case::new("a message", MESSAGES, &message(json!({"max_tokens": 8})), 200),
        Case::new("a message, streamed", MESSAGES, &message(json!({"max_tokens": 8, "stream": true})), 200),
        Case::new("a message without a limit", MESSAGES, &message(json!({})), 400).same(Sameness::Status),
        Case::new("count_tokens", "/v1/messages/count_tokens", &message(json!({})), 200),
        Case::new("tokenize", "/tokenize", &json!({"model": "MODEL", "prompt": "Why?"}), 200),
        Case::new("detokenize", "/detokenize", &json!({"model": "MODEL", "tokens": [500, 600]}), 200),
        Case::new(
            "embeddings of a model that has none",
            "/v1/embeddings",
            &json!({"model": "MODEL", "input": "a"}),
            404,
        )
        .sglang(400)
        .sglang_deviation(CANNOT_SPLIT),
        Case::new(
            "rerank with a model that does not support it",
            "/rerank",
            &json!({"model": "MODEL", "query": "a", "documents": []}),
            404,
        )
        .sglang_deviation(CANNOT_SPLIT),
        plain("echo with max_tokens 0", json!({"echo": true, "max_tokens": 0, "logprobs": 1}), 200).sglang(400),
        plain("beam search", json!({"use_beam_search": true, "n": 2}), 200),
        plain("truncate_prompt_tokens", json!({"truncate_prompt_tokens": 20}), 200),
        // SGLang 0.5.23 does not check token ids, in any mode, so they would reach its model.
        Case {
            sglang: None,
            ..plain("token ids outside the vocabulary", json!({"prompt": vec![99_999_999; 300]}), 400)
        },
        plain("response_format json_object", json!({"response_format": {"type": "json_object"}}), 200),
        chat(
            "continue_final_message",
            json!({
                "messages": [{"role": "user", "content": long("a")}, {"role": "assistant", "content": "Once"}],
                "continue_final_message": true, "add_generation_prompt": false,
            }),
            200,
        ),
    ];
    cases.into_iter().map(Case::real_only)
}
