//! What clients send, and how an engine answers.

use serde_json::{Value, json};

/// How much of two answers has to be the same.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Sameness {
    /// All but names and times.
    Whole,
    /// How many tokens there were: the text is drawn.
    Counts,
    /// The status alone: the words name the program that says them.
    Status,
}

#[derive(Clone, Debug)]
pub(crate) struct Case {
    pub(crate) name: &'static str,
    pub(crate) method: &'static str,
    pub(crate) route: &'static str,
    pub(crate) form: &'static str,
    /// `MODEL` stands for the model's name.
    pub(crate) body: String,
    /// What vLLM answers.
    pub(crate) status: u16,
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
            status,
            is_common: [CHAT, PLAIN, OTHER].contains(&route),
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
}

const CHAT: &str = "/v1/chat/completions";
const PLAIN: &str = "/v1/completions";
const OTHER: &str = "/v1/other";
const RESPONSES: &str = "/v1/responses";
const MESSAGES: &str = "/v1/messages";
const DOT: &str = "data:image/png;base64,iVBORw0KGgoAAAANSUhEUgAAAAEAAAABCAYAAAAfFcSJAAAADUlEQVR42mNkYPhfDwAChwGA60e6kgAAAABJRU5ErkJggg==";

/// Longer than what one engine is left to compute alone.
fn long(text: &str) -> String {
    format!("{text} {}", "ships that pass in the night ".repeat(60))
}

fn with(body: Value, more: Value) -> Value {
    let (Value::Object(mut body), Value::Object(more)) = (body, more) else { panic!("both have fields") };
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

/// A completion with more fields, or others.
fn plain(name: &'static str, more: Value, status: u16) -> Case {
    Case::new(name, PLAIN, &prompt(more), status)
}

/// A chat with more fields, or others.
fn chat(name: &'static str, more: Value, status: u16) -> Case {
    Case::new(name, CHAT, &messages(more), status)
}

/// A chat of these messages.
fn says(name: &'static str, messages: Value, status: u16) -> Case {
    chat(name, json!({"messages": messages}), status)
}

fn user(content: Value) -> Value {
    json!([{"role": "user", "content": content}])
}

pub(crate) fn cases() -> impl Iterator<Item = Case> {
    answered().into_iter().chain(drawn()).chain(refused()).chain(odd()).chain(of_other_routes())
}

/// With a text that follows from the prompt.
fn answered() -> Vec<Case> {
    let usage = json!({"include_usage": true});
    let tool = json!([{"type": "function", "function": {"name": "now", "parameters": {"type": "object"}}}]);
    let call = json!([{"id": "c1", "type": "function", "function": {"name": "now", "arguments": "{}"}}]);
    vec![
        chat("a chat", json!({}), 200),
        chat("a chat in pieces", json!({"stream": true}), 200),
        chat("pieces and a count", json!({"stream": true, "stream_options": usage}), 200),
        chat("tools that are not to be used", json!({"tools": tool, "tool_choice": "none"}), 200),
        chat("the newer word for a limit", json!({"max_completion_tokens": 5, "max_tokens": null}), 200),
        chat("the tokens of a chat too", json!({"return_token_ids": true}), 200),
        chat("how likely the words of a chat were", json!({"logprobs": true, "top_logprobs": 2}), 200),
        says("a short chat", user(json!("Why?")), 200),
        says("parts", user(json!([{"type": "text", "text": long("a")}, {"type": "text", "text": "b"}])), 200),
        says("signs beyond ASCII", user(json!(long("Grüße, 世界, 👩‍🚀 \u{1} \"quoted\" \\"))), 200),
        says("a newer role", json!([{"role": "developer", "content": long("a")}]), 200),
        says(
            "more beside a message",
            json!([{"role": "user", "name": "ann", "mood": "good", "content": long("a")}]),
            200,
        ),
        says(
            "a tool's answer",
            json!([
                {"role": "user", "content": long("a")},
                {"role": "assistant", "content": null, "tool_calls": call},
                {"role": "tool", "tool_call_id": "c1", "content": "noon"},
            ]),
            200,
        ),
        plain("a prompt", json!({}), 200),
        plain("a prompt in pieces", json!({"stream": true}), 200),
        plain("a prompt, pieces and a count", json!({"stream": true, "stream_options": usage}), 200),
        plain("one token", json!({"max_tokens": 1}), 200),
        plain("no limit", json!({"max_tokens": null}), 200),
        plain("two prompts", json!({"prompt": [long("one"), long("two")]}), 200),
        plain("two prompts in pieces", json!({"prompt": [long("one"), long("two")], "stream": true}), 200),
        plain("a list of one", json!({"prompt": [long("one")]}), 200),
        plain("tokens", json!({"prompt": (0..400).map(|n| 100 + n % 50).collect::<Vec<_>>()}), 200),
        plain("two lists of tokens", json!({"prompt": [vec![7; 300], vec![8; 300]]}), 200),
        plain("fields that nobody knows", json!({"future": {"nested": [1, 2.5, null]}, "x-y": true}), 200),
        plain(
            "a list of texts as a stream",
            json!({"prompt": [long("a"), long("b")], "stream": true, "stream_options": {"include_usage": true}}),
            200,
        ),
        plain("who asks", json!({"user": "ann", "metadata": {"a": "b"}}), 200),
        plain("an end to stop at", json!({"stop": ["\n"], "include_stop_str_in_output": true}), 200),
        plain("a seed", json!({"seed": 7, "temperature": 0.0, "top_p": 1}), 200),
        plain("no model named", json!({"model": null}), 200),
        plain("a cache of its own", json!({"cache_salt": "mine"}), 200),
        plain("a bias", json!({"logit_bias": {"50": -100}}), 200),
        plain("the tokens too", json!({"return_token_ids": true}), 200),
        plain("how likely it was", json!({"logprobs": 2}), 200),
        plain("how likely the prompt was", json!({"prompt_logprobs": 1}), 200),
        plain("numbers as words", json!({"max_tokens": "8", "temperature": "0"}), 200),
        plain("yes as a word", json!({"stream": "true"}), 200),
        chat("yes as a number", json!({"stream": 1}), 200),
        plain("a limit as a fraction", json!({"max_tokens": 8.0}), 200),
    ]
}

/// With a text that is drawn.
fn drawn() -> impl Iterator<Item = Case> {
    let several = |n: Value| json!({"n": n, "temperature": 1, "ignore_eos": true});
    let cases = [
        plain("two choices", several(json!(2)), 200),
        plain("two as a word", several(json!("2")), 200),
        plain("two as a fraction", several(json!(2.0)), 200),
        chat("two answers of a chat", several(json!(2)), 200),
    ];
    cases.into_iter().map(|case| case.same(Sameness::Counts))
}

/// By the engine, in its own words.
fn refused() -> Vec<Case> {
    let tool = json!([{"type": "function", "function": {"name": "now"}}]);
    vec![
        plain("no tokens", json!({"max_tokens": 0}), 400),
        plain("a limit below nothing", json!({"max_tokens": -1}), 400),
        plain("a fraction of a token", json!({"max_tokens": 8.5}), 400),
        plain("more than fits", json!({"max_tokens": 1_000_000_000}), 400),
        plain("a count without pieces", json!({"stream_options": {"include_usage": true}}), 400),
        plain("more at least than at most", json!({"min_tokens": 9}), 400),
        plain("two choices that are the same", json!({"n": 2}), 400),
        plain("no choices", json!({"n": 0}), 400),
        plain("an empty list of prompts", json!({"prompt": []}), 400),
        plain("no words", json!({"prompt": ""}), 400),
        plain("mixed prompts", json!({"prompt": ["a", [1, 2]]}), 400),
        plain("a negative temperature", json!({"temperature": -1}), 400),
        plain("a suffix", json!({"suffix": "the end"}), 400),
        chat("tools at will", json!({"tools": tool, "tool_choice": "auto"}), 400),
        chat("a template of its own", json!({"chat_template": "{{ messages[0]['content'] }}"}), 400),
        says("no messages at all", json!([]), 400),
        says("messages of no kind", json!("hello"), 400),
        says("a message without a role", json!([{"content": long("a")}]), 400),
        says(
            "a picture for a model without eyes",
            user(json!([{"type": "image_url", "image_url": {"url": DOT}}])),
            400,
        ),
    ]
}

/// What nobody should send, and some do.
fn odd() -> impl Iterator<Item = Case> {
    let body = || prompt(json!({})).to_string();
    let taken = [
        plain("a mark of the byte order", json!({}), 200).written(format!("\u{feff}{}", body())),
        plain("a field twice", json!({}), 200).written(body().replacen('{', "{\"max_tokens\": 2, ", 1)),
        plain("a form with its signs", json!({}), 200).of("application/json; charset=utf-8"),
        plain("another form", json!({}), 400).of("text/plain"),
    ];
    // The gateway knows it without an engine.
    let known = [
        plain("a model that nobody has", json!({"model": "else"}), 404),
        chat("a chat with a model that nobody has", json!({"model": "else"}), 404),
        plain("a model that is no name", json!({"model": 7}), 400),
        Case::new("no prompt", PLAIN, &json!({"model": "MODEL"}), 400),
        Case::new("no messages", CHAT, &json!({"model": "MODEL"}), 400),
        plain("half of a body", json!({}), 400).written("{\"model\": \"MODEL\", \"prompt\": "),
        plain("no body", json!({}), 400).written(""),
        plain("a list", json!({}), 400).written("[1, 2]"),
        plain("no number", json!({}), 400).written(body().replacen(":0", ":NaN", 1)),
        Case { method: "GET", ..chat("the wrong method", json!({}), 405).written("") },
        Case::new("a route that nobody has", OTHER, &json!({}), 404),
    ];
    taken.into_iter().chain(known.map(|case| case.same(Sameness::Status)))
}

/// Of vLLM alone, or with more of it than the mock engine has.
fn of_other_routes() -> impl Iterator<Item = Case> {
    let answer =
        |more| with(json!({"model": "MODEL", "input": long("Why?"), "max_output_tokens": 8, "temperature": 0}), more);
    let message = |more| with(json!({"model": "MODEL", "messages": user(json!(long("Why?"))), "temperature": 0}), more);
    let cases = [
        Case::new("an answer", RESPONSES, &answer(json!({})), 200),
        Case::new("an answer in pieces", RESPONSES, &answer(json!({"stream": true})), 200),
        Case::new("a message", MESSAGES, &message(json!({"max_tokens": 8})), 200),
        Case::new("a message in pieces", MESSAGES, &message(json!({"max_tokens": 8, "stream": true})), 200),
        Case::new("a message without a limit", MESSAGES, &message(json!({})), 400).same(Sameness::Status),
        Case::new("tokens counted", "/v1/messages/count_tokens", &message(json!({})), 200),
        Case::new("the tokens of a text", "/tokenize", &json!({"model": "MODEL", "prompt": "Why?"}), 200),
        Case::new("the text of tokens", "/detokenize", &json!({"model": "MODEL", "tokens": [5, 6]}), 200),
        Case::new(
            "embeddings of a model that has none",
            "/v1/embeddings",
            &json!({"model": "MODEL", "input": "a"}),
            404,
        ),
        Case::new(
            "ranks by a model that has none",
            "/rerank",
            &json!({"model": "MODEL", "query": "a", "documents": []}),
            404,
        ),
        plain("what came before is said again", json!({"echo": true}), 200),
        plain("an echo in pieces", json!({"echo": true, "stream": true}), 200),
        plain("an echo alone", json!({"echo": true, "max_tokens": 0, "logprobs": 1}), 200),
        plain("beam search", json!({"use_beam_search": true, "n": 2}), 200),
        plain("a prompt cut to its end", json!({"truncate_prompt_tokens": 20}), 200),
        plain("tokens beyond the model's", json!({"prompt": vec![99_999_999; 300]}), 400),
        plain("JSON wanted", json!({"response_format": {"type": "json_object"}}), 200),
        chat(
            "a chat that goes on",
            json!({
                "messages": [{"role": "user", "content": long("a")}, {"role": "assistant", "content": "Once"}],
                "continue_final_message": true, "add_generation_prompt": false,
            }),
            200,
        ),
    ];
    cases.into_iter().map(|case| Case { is_common: false, ..case })
}
