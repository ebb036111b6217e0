//! Sends one chat request, and checks that its response is complete.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use bytes::Bytes;
use http_body_util::BodyExt;

use crate::Result;
use crate::pool::Pool;

const PLAIN_TOKENS: usize = 16;
/// It has JSON escapes, as real prompts do.
const LINE: &str = r#"The quick brown fox asks the \"lazy\" dog for one more token, please.\n"#;
/// Every token of the mock engine begins with a space.
const TOKEN: &str = r#""content":" "#;
/// The `system_fingerprint` of a response whose KV came from the prefill engine.
const SPLIT: &str = "prefill>decode";

/// Chats of one message. All share its first half, as they would a system prompt, and then differ.
pub struct Chats {
    head: String,
    tail: String,
    sent: AtomicU64,
    chunks: usize,
}

pub struct Served {
    pub first_byte: Duration,
    pub is_split: bool,
}

impl Chats {
    /// With 0 `chunks`, responses are not streamed.
    pub fn new(prompt_bytes: usize, chunks: usize) -> Self {
        let half = LINE.repeat(prompt_bytes / 2 / LINE.len());
        let stream = chunks > 0;
        let tokens = if stream { chunks } else { PLAIN_TOKENS };
        let options = format!(r#""model":"mock","stream":{stream},"max_tokens":{tokens},"temperature":0.7"#);
        // The process id keeps a gateway from knowing the prompts of an earlier run.
        let head = format!(r#"{{{options},"messages":[{{"role":"user","content":"{half}{} "#, std::process::id());
        Self { head, tail: format!(r#" {half}"}}]}}"#), sent: AtomicU64::new(0), chunks }
    }

    pub async fn send(&self, pool: &Pool) -> Result<Served> {
        let request = self.next_body();
        let start = Instant::now();
        let (mut response, connection) = pool.post(request).await?;
        let mut first_byte = None;
        let mut body = Vec::new();
        while let Some(frame) = response.frame().await {
            if let Ok(data) = frame?.into_data() {
                first_byte.get_or_insert_with(|| start.elapsed());
                body.extend_from_slice(&data);
            }
        }
        pool.release(connection);
        let body = String::from_utf8(body)?;
        match first_byte {
            Some(first_byte) if response.status().is_success() && self.is_complete(&body) => {
                Ok(Served { first_byte, is_split: body.contains(SPLIT) })
            }
            _ => Err(format!("no complete response: {}: {body:.300}", response.status()).into()),
        }
    }

    fn next_body(&self) -> Bytes {
        let number = self.sent.fetch_add(1, Ordering::Relaxed);
        format!("{}{number:08}{}", self.head, self.tail).into()
    }

    fn is_complete(&self, body: &str) -> bool {
        match self.chunks {
            0 => body.contains(TOKEN) && body.contains(&format!(r#""completion_tokens":{PLAIN_TOKENS}"#)),
            chunks => body.matches(TOKEN).count() == chunks && body.ends_with("data: [DONE]\n\n"),
        }
    }
}
