//! Rejects a prompt that is certainly too long, without a tokenizer.

use serde_json::Value;

use super::Request;
use super::rejection::{RejectReason, Rejection};
use crate::BYTES_PER_TOKEN;

/// An upper bound on the mean number of letters and digits per token in a long prompt.
const MAX_LETTERS_PER_TOKEN: usize = 16;

impl Request {
    /// Returns a rejection if the prompt certainly has more than `limit` tokens.
    pub fn reject_if_longer_than(&self, limit: u64) -> Option<Rejection> {
        // Skip short prompts: a word and its space take at least two bytes.
        if self.demand.block_tokens * BYTES_PER_TOKEN / 2 < limit || self.demand.unsplittable.is_some() {
            return None;
        }
        let (field, prompt) = self.prompt()?;
        // Parsing a long prompt takes milliseconds, so a quick count comes first.
        if ((max_words(prompt) + prompt.len() / MAX_LETTERS_PER_TOKEN) as u64) < limit {
            return None;
        }
        let tokens = min_tokens(&serde_json::from_slice(prompt).ok()?) as u64;
        let message = format!("{field}: found at least {tokens} tokens, allowed at most {limit}");
        (tokens > limit).then_some(Rejection { reason: RejectReason::PromptTooLong, message })
    }
}

/// An upper bound on the words and numbers in a JSON text.
fn max_words(json: &[u8]) -> usize {
    // The non-ASCII bytes are the first bytes of Unicode white space characters in UTF-8.
    let ends_word = |(before, byte): (&u8, &u8)| {
        usize::from((*before != b' ') & matches!(byte, b' ' | b'\\' | b',' | 0xc2 | 0xe1..=0xe3))
    };
    json.iter().zip(json.get(1..).unwrap_or_default()).map(ends_word).sum::<usize>() + 1
}

/// A lower bound on a prompt's tokens: a number is one token id, and a word has at least one token.
fn min_tokens(prompt: &Value) -> usize {
    let word_tokens = |word: &str| word.chars().filter(|c| c.is_alphanumeric()).count().div_ceil(MAX_LETTERS_PER_TOKEN);
    match prompt {
        Value::Number(_) => 1,
        Value::String(text) => text.split_whitespace().map(word_tokens).sum(),
        Value::Array(items) => items.iter().map(min_tokens).sum(),
        Value::Object(message) => message.get("content").or(message.get("text")).map_or(0, min_tokens),
        Value::Null | Value::Bool(_) => 0,
    }
}
