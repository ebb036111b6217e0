//! Tests of streams that move between mock engines. This file has the fixture, which plays the gateway and the client.

mod continuations;
mod from_text;
mod held;
mod mock_engine;
mod properties;
mod relaying;

use std::collections::BTreeSet;

use seam_engines::EngineKind;
use serde_json::{Value, json};

use super::cut::{Cut, NO_CUT, Search};
use super::splice::Mismatch;
use super::transcript::{Interruption, Transcript};
use crate::request::{Additions, Leg, Request, ResumePlan, Route};
use mock_engine::{Engine, PROMPT, Parser, detokenize, token, tokens};

const ROUTES: [Route; 2] = [Route::Chat, Route::Completions];
const NO_IDS: &str = "the engine returned no token ids";

/// A client's streamed request with these options.
fn request_body(route: Route, options: &Value) -> Value {
    let mut body = json!({"model": "m", "stream": true, "stream_options": {"include_usage": true}, "max_tokens": 999});
    match route {
        Route::Chat => body["messages"] = json!([{"role": "user", "content": PROMPT}]),
        _ => body["prompt"] = json!(PROMPT),
    }
    body.as_object_mut().unwrap().extend(options.as_object().unwrap().clone());
    body
}

fn parse(route: Route, options: &Value) -> Request {
    Request::parse(route, request_body(route, options).to_string().into()).unwrap()
}

/// The transcript of a vLLM stream that has not begun.
fn new_transcript(route: Route, options: &Value) -> Transcript {
    parse(route, options).resume_plan().unwrap().transcript(Some(EngineKind::Vllm)).unwrap()
}

/// The stream with which `engine` responds to the gateway.
fn call(engine: &Engine, request: &Request) -> Vec<u8> {
    let body = request.body(Leg::Aggregated, Additions { returns_token_ids: true, ..Additions::default() }).joined();
    engine.stream(request.demand.route, &serde_json::from_slice::<Value>(&body).unwrap())
}

/// The response that a client gets directly from `engine`.
fn unbroken(route: Route, options: &Value, engine: &Engine) -> Response {
    Response::of(&engine.stream(route, &request_body(route, options)))
}

#[derive(Clone, Debug, PartialEq, Eq)]
enum NotResumed {
    Refused(&'static str),
    Mismatch(Mismatch),
}

/// One stream, relayed and moved in the same order of calls as in `daemon/gateway/resume.rs`.
#[derive(Clone)]
struct Stream {
    plan: ResumePlan,
    transcript: Transcript,
    /// The bytes that the present engine has yet to send.
    unread: Vec<u8>,
    /// The size of the frames in which they arrive.
    frame_bytes: usize,
    /// The bytes that the client has.
    received: Vec<u8>,
}

impl Stream {
    fn start(route: Route, options: &Value, engine: &Engine) -> Self {
        let request = parse(route, options);
        Self {
            plan: request.resume_plan().unwrap(),
            transcript: new_transcript(route, options),
            unread: call(engine, &request),
            frame_bytes: 64,
            received: Vec::new(),
        }
    }

    fn read_bytes(&mut self, count: usize) {
        let bytes: Vec<u8> = self.unread.drain(..count).collect();
        for frame in bytes.chunks(self.frame_bytes) {
            self.transcript.relay(frame, &mut self.received).unwrap();
        }
    }

    fn read_event(&mut self) {
        self.read_bytes(self.unread.windows(2).position(|pair| pair == b"\n\n").unwrap() + 2);
    }

    /// Reads events until the stream has at least this many output tokens.
    fn after_tokens(mut self, count: usize) -> Self {
        while self.transcript.output_tokens() < count {
            self.read_event();
        }
        self
    }

    fn find_cut(&self) -> Result<Cut, &'static str> {
        self.search(false)
    }

    fn search(&self, needs_overlap: bool) -> Result<Cut, &'static str> {
        let Some(search) = self.transcript.search(needs_overlap)? else { return Ok(Cut::default()) };
        let Search::Tokens(mut search) = search else { panic!("the stream has token ids") };
        loop {
            let text = detokenize(search.tokens());
            if let Some(result) = search.advance(&text) {
                return result;
            }
        }
    }

    /// Loses the rest of the present engine's stream, and continues on `engine`. An error changes nothing.
    fn move_to(&mut self, engine: &Engine) -> Result<(), NotResumed> {
        let closing = if self.transcript.is_done() { Some(String::new()) } else { self.transcript.closing_events() };
        if let Some(events) = closing {
            self.received.extend_from_slice(events.as_bytes());
            self.unread.clear();
            return Ok(());
        }
        match self.continue_on(engine, false) {
            Err(NotResumed::Mismatch(Mismatch::Channel)) => self.continue_on(engine, true),
            result => result,
        }
    }

    fn continue_on(&mut self, engine: &Engine, needs_overlap: bool) -> Result<(), NotResumed> {
        let cut = self.search(needs_overlap).map_err(NotResumed::Refused)?;
        let (mut transcript, mut events) = self.transcript.continuation(&cut);
        let mut unread = call(engine, &self.plan.continuation(&transcript.ids(), cut.tokens).unwrap());
        while !(transcript.is_verified() && (transcript.output_tokens() > cut.tokens || transcript.is_finished())) {
            assert!(!unread.is_empty(), "the continuation ended before it was verified");
            let frame: Vec<u8> = unread.drain(..self.frame_bytes.min(unread.len())).collect();
            match transcript.relay(&frame, &mut events) {
                Ok(()) => {}
                Err(Interruption::Mismatch(why)) => return Err(NotResumed::Mismatch(why)),
                Err(other) => panic!("the continuation was interrupted: {other:?}"),
            }
        }
        self.received.extend(events);
        self.transcript = transcript;
        self.unread = unread;
        Ok(())
    }

    /// Reads the rest of the stream.
    fn finish(mut self) -> Response {
        self.read_bytes(self.unread.len());
        Response::of(&self.received)
    }
}

/// Everything that a client can tell from a stream, except how it was divided into events.
#[derive(Debug, Default, PartialEq)]
struct Response {
    /// The distinct values of `id`, `object`, `created` and `model`.
    heads: BTreeSet<String>,
    roles: usize,
    reasoning: String,
    content: String,
    tool_arguments: String,
    finish_reasons: Vec<String>,
    prompt_token_ids: Vec<Value>,
    token_ids: Vec<Value>,
    logprobs: Vec<Value>,
    /// The usage of each event without choices.
    final_usages: Vec<Value>,
    /// The distinct counts of prompt tokens in the usage of any event.
    prompt_tokens: BTreeSet<u64>,
    is_done: bool,
}

impl Response {
    fn of(stream: &[u8]) -> Self {
        let stream = std::str::from_utf8(stream).unwrap();
        let mut response = Self::default();
        assert!(stream.is_empty() || stream.ends_with("\n\n"), "the last event is incomplete: {stream}");
        for event in stream.split_terminator("\n\n") {
            assert!(!response.is_done, "an event follows [DONE]: {stream}");
            match event.strip_prefix("data: ").unwrap() {
                "[DONE]" => response.is_done = true,
                data => response.add(&serde_json::from_str::<Value>(data).unwrap()),
            }
        }
        response
    }

    fn add(&mut self, event: &Value) {
        let choice = &event["choices"][0];
        let usage = &event["usage"];
        let delta = &choice["delta"];
        let items = |list: &Value| list.as_array().cloned().unwrap_or_default();
        self.heads.insert(format!("{} {} {} {}", event["id"], event["object"], event["created"], event["model"]));
        self.roles += usize::from(!delta["role"].is_null());
        self.reasoning.extend(delta["reasoning"].as_str());
        self.content.extend(delta["content"].as_str().or(choice["text"].as_str()));
        self.tool_arguments.extend(delta["tool_calls"][0]["function"]["arguments"].as_str());
        self.finish_reasons.extend(choice["finish_reason"].as_str().map(str::to_owned));
        self.prompt_token_ids.extend(items(&event["prompt_token_ids"]));
        self.prompt_token_ids.extend(items(&choice["prompt_token_ids"]));
        self.token_ids.extend(items(&choice["token_ids"]));
        self.logprobs.extend(items(&choice["logprobs"]["content"]));
        if !usage.is_null() {
            let count = |name: &str| usage[name].as_u64().unwrap();
            assert_eq!(count("prompt_tokens") + count("completion_tokens"), count("total_tokens"), "{event}");
            self.prompt_tokens.insert(count("prompt_tokens"));
            self.final_usages.extend(choice.is_null().then(|| usage.clone()));
        }
    }
}
