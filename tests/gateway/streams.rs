//! A client that reads a stream step by step, and compares it with the stream of one engine without faults.

use std::collections::{BTreeMap, BTreeSet};
use std::io;

use serde_json::Value;

use crate::direct::aggregated;
use crate::engines::{Engine, Options};
use crate::mesh::{Host, route};
use crate::support::http::{Reply, StreamingResponse, json_request, open};

/// The output length of a request without a limit.
pub(crate) const OUTPUT_TOKENS: usize = 400;
const DONE: &str = "[DONE]";

/// A response, and the part of its body that has been read. Dropping it disconnects the client.
pub(crate) struct Stream {
    request: Value,
    response: StreamingResponse,
    received: Vec<u8>,
}

/// What a stream must have in common with the unbroken one.
#[derive(Debug, Default, PartialEq)]
struct Summary {
    choices: BTreeMap<u64, Choice>,
    /// The number of distinct pairs of `id` and `created`.
    identities: usize,
    usages: Vec<Value>,
    prompt_token_ids: Vec<Value>,
    errors: Vec<Value>,
}

#[derive(Debug, Default, PartialEq)]
struct Choice {
    text: String,
    roles: Vec<Value>,
    token_ids: Vec<Value>,
    finish_reasons: Vec<Value>,
}

impl Stream {
    /// Sends a request, and returns when the response head arrives.
    pub(crate) async fn open(url: &str, request: &Value) -> io::Result<Self> {
        let response = open(url, json_request(route(request), request)).await?;
        Ok(Self { request: request.clone(), response, received: Vec::new() })
    }

    /// Sends a request, and reads until each choice has at least three tokens.
    pub(crate) async fn begin(gateway: &Host, request: &Value) -> Self {
        let mut stream = Self::open(&gateway.url(), request).await.unwrap();
        let choices = request["n"].as_u64().unwrap_or(1) as usize;
        while stream.summary().choices.values().filter(|it| it.text.split_whitespace().count() >= 3).count() < choices {
            let part = stream.response.part().await.unwrap();
            let part = part.unwrap_or_else(|| panic!("the stream ended early: {}", stream.reply().text()));
            stream.received.extend_from_slice(&part);
        }
        stream
    }

    pub(crate) async fn read_until(&mut self, text: &str) {
        while !self.reply().text().contains(text) {
            self.received.extend_from_slice(&self.response.part().await.unwrap().unwrap());
        }
    }

    /// Reads until the body ends or breaks.
    pub(crate) async fn read_rest(&mut self) -> io::Result<()> {
        while let Some(part) = self.response.part().await? {
            self.received.extend_from_slice(&part);
        }
        Ok(())
    }

    /// The response so far.
    pub(crate) fn reply(&self) -> Reply {
        let (status, headers) = (self.response.status().as_u16(), self.response.headers().clone());
        Reply { status, headers, body: self.received.clone().into() }
    }

    /// The data of each complete event so far, without keep-alives. As in OpenAI's Go SDK, each blank line ends an event
    /// that must have data.
    fn data(&self) -> Vec<&str> {
        let events = std::str::from_utf8(&self.received).unwrap().split_inclusive("\n\n");
        let events = events.filter_map(|event| Some(event.strip_suffix("\n\n")?.trim_start_matches(": keep-alive\n")));
        events.map(|event| event.strip_prefix("data: ").unwrap_or_else(|| panic!("not an event: {event:?}"))).collect()
    }

    /// The events so far, without a final `[DONE]`.
    pub(crate) fn events(&self) -> Vec<Value> {
        let mut data = self.data();
        data.truncate(data.len() - usize::from(self.is_done()));
        data.into_iter().map(|it| serde_json::from_str(it).unwrap_or_else(|error| panic!("{error}: {it}"))).collect()
    }

    /// Whether the last event so far is `[DONE]`.
    pub(crate) fn is_done(&self) -> bool {
        self.data().last() == Some(&DONE)
    }

    /// Whether an engine has generated the first event.
    pub(crate) fn has_begun(&self) -> bool {
        self.events().first().is_some_and(|event| event["choices"].is_array())
    }

    /// The text of the first choice so far.
    pub(crate) fn text(&self) -> String {
        self.summary().choices.remove(&0).unwrap_or_default().text
    }

    fn summary(&self) -> Summary {
        let (mut summary, mut identities) = (Summary::default(), BTreeSet::new());
        let non_null = |value: &Value| (!value.is_null()).then(|| value.clone());
        for event in self.events() {
            identities.insert(format!("{} {}", event["id"], event["created"]));
            summary.usages.extend(non_null(&event["usage"]));
            summary.prompt_token_ids.extend(non_null(&event["prompt_token_ids"]));
            summary.errors.extend(non_null(&event["error"]));
            for part in event["choices"].as_array().into_iter().flatten() {
                summary.prompt_token_ids.extend(non_null(&part["prompt_token_ids"]));
                let choice = summary.choices.entry(part["index"].as_u64().unwrap()).or_default();
                choice.text.push_str(part["text"].as_str().or(part["delta"]["content"].as_str()).unwrap_or(""));
                choice.roles.extend(non_null(&part["delta"]["role"]));
                choice.token_ids.extend(part["token_ids"].as_array().into_iter().flatten().cloned());
                choice.finish_reasons.extend(non_null(&part["finish_reason"]));
            }
        }
        Summary { identities: identities.len(), ..summary }
    }

    /// Reads the rest, and checks that the client cannot tell the stream from that of one engine without faults.
    pub(crate) async fn assert_unbroken(&mut self) {
        let read = self.read_rest().await;
        assert!(read.is_ok() && self.is_done(), "the stream is incomplete: {read:?} after {:?}", self.data().last());
        let engine = Engine::start(Options { output_tokens: OUTPUT_TOKENS, ..aggregated().scale_time(0.0) }).unwrap();
        let mut unbroken = Self::open(&engine.url(), &self.request).await.unwrap();
        unbroken.read_rest().await.unwrap();
        assert_eq!(self.summary(), unbroken.summary(), "{}", self.request);
    }
}

/// The sum of the series of `seam_gateway_moves_total` whose labels contain this text.
pub(crate) async fn moves(gateway: &Host, labels: &str) -> usize {
    let metrics = gateway.client.text("/metrics").await.unwrap();
    let count = |line: &str| {
        let (own, count) = line.strip_prefix("seam_gateway_moves_total{")?.split_once("} ")?;
        own.contains(labels).then(|| count.parse::<usize>().unwrap())
    };
    metrics.lines().filter_map(count).sum()
}
