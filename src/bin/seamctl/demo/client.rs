//! A streaming chat client that times and checks each response. It never retries.
//!
//! It uses `hyper-util`'s client, because `reqwest` would add 29 crates to save five lines.

use std::time::Duration;

use anyhow::{Context, anyhow, bail, ensure};
use bytes::Bytes;
use http_body_util::{BodyExt, Full};
use hyper::Request;
use hyper::header::CONTENT_TYPE;
use hyper_util::client::legacy::Client;
use hyper_util::client::legacy::connect::HttpConnector;
use hyper_util::rt::TokioExecutor;
use seam_types::sse;
use serde_json::Value;
use tokio::time::Instant;

use super::chat::Chat;

const TIMEOUT: Duration = Duration::from_secs(20);
const MAX_LINE_BYTES: usize = 1 << 20;

/// What a client saw of one request.
pub(super) struct Outcome {
    pub(super) id: String,
    pub(super) sent: Instant,
    pub(super) result: Result<Response, String>,
    /// The client received text that differs from the expected text, whether or not the response was complete.
    pub(super) is_wrong: bool,
}

/// A complete response with the expected text.
pub(super) struct Response {
    /// The name of the mock on which the stream began, or `PREFILL>DECODE` for a split request.
    pub(super) engine: String,
    pub(super) first_token: Duration,
    pub(super) total: Duration,
    pub(super) tokens: usize,
}

#[derive(Clone)]
pub(super) struct ChatClient {
    http: Client<HttpConnector, Full<Bytes>>,
    url: String,
}

impl ChatClient {
    pub(super) fn new(base_url: &str) -> Self {
        let mut connector = HttpConnector::new();
        connector.set_nodelay(true);
        Self {
            http: Client::builder(TokioExecutor::new()).build(connector),
            url: format!("{base_url}/chat/completions"),
        }
    }

    pub(super) async fn send(&self, chat: &Chat) -> Outcome {
        let sent = Instant::now();
        let mut stream = ChatStream::default();
        let result = tokio::time::timeout(TIMEOUT, self.read(chat, sent, &mut stream)).await;
        let is_wrong = !chat.expected_text.starts_with(&stream.text);
        let result = result.unwrap_or_else(|_| Err(anyhow!("timeout after {} s", TIMEOUT.as_secs())));
        Outcome { id: chat.id.clone(), sent, is_wrong, result: result.map_err(|error| format!("{error:#}")) }
    }

    async fn read(&self, chat: &Chat, sent: Instant, stream: &mut ChatStream) -> anyhow::Result<Response> {
        let request = Request::post(&self.url)
            .header(CONTENT_TYPE, "application/json")
            .header("x-request-id", &chat.id)
            .header("x-seam-workload", chat.class);
        let (head, mut body) = self.http.request(request.body(Full::new(chat.body.clone()))?).await?.into_parts();
        if !head.status.is_success() {
            bail!("status {}: {:.200}", head.status, String::from_utf8_lossy(&body.collect().await?.to_bytes()));
        }
        let mut first_token = None;
        while let Some(frame) = body.frame().await {
            stream.push(&frame.context("failed to read the stream")?.into_data().unwrap_or_default())?;
            if !stream.text.is_empty() {
                first_token.get_or_insert_with(|| sent.elapsed());
            }
        }
        let total = sent.elapsed();
        ensure!(stream.is_done, "the stream ended without [DONE]");
        ensure!(stream.text == chat.expected_text, "the response has the wrong text");
        Ok(Response {
            engine: stream.engine.clone(),
            first_token: first_token.unwrap_or(total),
            total,
            tokens: chat.output_tokens,
        })
    }
}

/// Collects the server-sent events of a chat completion.
#[derive(Default)]
struct ChatStream {
    partial_line: Vec<u8>,
    engine: String,
    text: String,
    is_done: bool,
}

impl ChatStream {
    fn push(&mut self, bytes: &[u8]) -> anyhow::Result<()> {
        self.partial_line.extend_from_slice(bytes);
        let lines = sse::take_lines(&mut self.partial_line, 0).unwrap_or_default();
        ensure!(self.partial_line.len() <= MAX_LINE_BYTES, "a line of the stream exceeds {MAX_LINE_BYTES} bytes");
        for data in sse::lines(&lines).filter_map(sse::data) {
            if sse::is_done(data) {
                self.is_done = true;
            } else {
                self.push_event(&serde_json::from_slice(data).context("an event is not JSON")?)?;
            }
        }
        Ok(())
    }

    fn push_event(&mut self, event: &Value) -> anyhow::Result<()> {
        if let Some(error) = event.get("error") {
            bail!("error in the stream: {:.200}", error.to_string());
        }
        self.text.extend(event.pointer("/choices/0/delta/content").and_then(Value::as_str));
        if self.engine.is_empty() {
            self.engine.extend(event.get("system_fingerprint").and_then(Value::as_str));
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn events_may_be_split_anywhere() {
        let event = r#"data: {"system_fingerprint":"e1","choices":[{"delta":{"content":" foo"}}]}"#;
        let bytes = format!(": keep-alive\n\n{event}\n\n{event}\r\n\r\ndata: [DONE]\n\n");
        for size in [1, 7, bytes.len()] {
            let mut stream = ChatStream::default();
            bytes.as_bytes().chunks(size).for_each(|chunk| stream.push(chunk).unwrap());
            assert_eq!((&*stream.engine, &*stream.text, stream.is_done), ("e1", " foo foo", true));
        }
    }

    #[test]
    fn an_error_event_fails_the_request() {
        let error = ChatStream::default().push(b"data: {\"error\":{\"message\":\"engine died\"}}\n\n").unwrap_err();
        assert!(error.to_string().contains("engine died"));
    }
}
