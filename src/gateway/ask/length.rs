//! Whether a prompt is surely too long, without a tokenizer.

use serde_json::Value;

use super::Ask;
use crate::gateway::{BYTES_PER_TOKEN, Refusal};

/// Letters and digits of one token at most, on the mean of a long prompt.
const LETTERS: usize = 16;

impl Ask {
    /// The refusal of a prompt that cannot but have more than `limit` tokens.
    #[must_use]
    pub fn too_long(&self, limit: u64) -> Option<Refusal> {
        // A word and its space are two bytes at least.
        if self.tokens * BYTES_PER_TOKEN / 2 < limit || self.whole.is_some() {
            return None;
        }
        let (field, _) = self.route.prompt();
        let least = least_tokens(&serde_json::from_slice(self.value(field)?).ok()?) as u64;
        let message = format!("{field}: found at least {least} tokens, allowed at most {limit}");
        (least > limit).then_some(Refusal {
            status: 400,
            code: "context_length_exceeded",
            message,
            retry_after_s: None,
        })
    }
}

/// A number is a token, and a word one at least.
fn least_tokens(prompt: &Value) -> usize {
    let of_word = |word: &str| word.chars().filter(|letter| letter.is_alphanumeric()).count().div_ceil(LETTERS);
    match prompt {
        Value::Number(_) => 1,
        Value::String(text) => text.split_whitespace().map(of_word).sum(),
        Value::Array(items) => items.iter().map(least_tokens).sum(),
        Value::Object(message) => message.get("content").or(message.get("text")).map_or(0, least_tokens),
        Value::Null | Value::Bool(_) => 0,
    }
}
