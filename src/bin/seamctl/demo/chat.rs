//! A streaming chat request whose response is known in advance, because the mock's output depends only on its prompt.

use bytes::Bytes;
use rand::RngExt;
use rand_chacha::ChaCha8Rng;
use seam_mock::expected_text;
use serde_json::{Value, json};

/// The model that the mock engines serve.
pub(super) const MODEL: &str = "tiny";

#[derive(Clone, Debug, PartialEq)]
pub(super) struct Chat {
    /// The request's `x-request-id`.
    pub(super) id: String,
    pub(super) class: &'static str,
    pub(super) body: Bytes,
    pub(super) output_tokens: usize,
    pub(super) expected_text: String,
}

impl Chat {
    pub(super) fn new(id: String, class: &'static str, messages: &[Value], output_tokens: usize) -> Self {
        let body = json!({"model": MODEL, "messages": messages, "max_tokens": output_tokens, "stream": true});
        Self { id, class, body: body.to_string().into(), output_tokens, expected_text: expected_text(&body) }
    }
}

/// Generates random words of four bytes each, which the mock engine counts as one token.
pub(super) fn text(random: &mut ChaCha8Rng, tokens: usize) -> String {
    let word = |[a, b, c, _]: [u8; 4]| [b' ', b'a' + a % 26, b'a' + b % 26, b'a' + c % 26].map(char::from);
    (0..tokens).flat_map(|_| word(random.random::<u32>().to_le_bytes())).collect()
}
