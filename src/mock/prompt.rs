//! The mock's tokenizer, chat template and model.
//!
//! A token is four bytes of text. Each output token is a function of everything before it, as with greedy sampling,
//! so a prompt followed by the start of its output yields the rest of that output. Like a real model, it can copy the
//! list of the output check.

use seam_engines::copy_prompt::LIST;
use serde_json::Value;

use super::field;

const TOKEN_BYTES: usize = 4;
const FNV_OFFSET: u64 = 0xcbf2_9ce4_8422_2325;
const FNV_PRIME: u64 = 0x0100_0000_01b3;

/// A tokenized prompt, never empty.
pub(super) struct Prompt {
    pub(super) tokens: Vec<u32>,
    /// Identifies the prompt's KV: a hash of the model name and all tokens.
    pub(super) hash: u64,
    /// For each full block, the hash of the prompt up to the end of that block.
    pub(super) blocks: Vec<u64>,
}

/// Turns the JSON forms of a prompt into tokens. Its methods return `None` for an empty or malformed prompt.
pub(super) struct Tokenizer<'a> {
    pub(super) model: &'a str,
    pub(super) block_tokens: usize,
}

impl Tokenizer<'_> {
    /// Tokenizes a text, a list of token ids, or a list of either.
    pub(super) fn batch(&self, prompts: &Value) -> Option<Vec<Prompt>> {
        match prompts {
            Value::String(text) => Some(vec![self.text(text)?]),
            Value::Array(list) => match list.first()? {
                Value::String(_) => list.iter().map(|text| self.text(text.as_str()?)).collect(),
                Value::Array(_) => list.iter().map(|ids| self.ids(ids)).collect(),
                _ => Some(vec![self.ids(prompts)?]),
            },
            _ => None,
        }
    }

    pub(super) fn ids(&self, ids: &Value) -> Option<Prompt> {
        self.prompt(ids.as_array()?.iter().map(|id| u32::try_from(id.as_u64()?).ok()).collect::<Option<_>>()?)
    }

    /// Applies the chat template to `messages` and to the fields of `body` that a real template reads.
    pub(super) fn chat(&self, body: &Value, messages: &[Value]) -> Option<Prompt> {
        const END: &str = "<|end|>";
        let mut text = String::new();
        for name in ["instructions", "tools", "chat_template_kwargs"] {
            push_json(&mut text, field(body, name));
        }
        // Tokenize the start of the assistant's turn separately, so that it gets the same tokens as when the model
        // generated it.
        let (last, earlier) = messages.split_last()?;
        let is_continued = field(body, "continue_final_message") == true;
        if is_continued
            && field(last, "role") == "assistant"
            && let Some(start) = field(last, "content").as_str()
        {
            let turn = self.chat(&without_continuation(body), earlier).into_iter().chain(self.text(start));
            return self.prompt(turn.flat_map(|part| part.tokens).collect());
        }
        for message in messages {
            text.extend(["<|", field(message, "role").as_str().unwrap_or_default(), "|>"]);
            push_json(&mut text, field(message, "content"));
            let others = message.as_object()?.iter().filter(|(name, _)| !matches!(name.as_str(), "role" | "content"));
            let others: serde_json::Map<_, _> = others.map(|(name, value)| (name.clone(), value.clone())).collect();
            if !others.is_empty() {
                push_json(&mut text, &others.into());
            }
            text += END;
        }
        if is_continued {
            text.truncate(text.len() - END.len());
        } else {
            text += "<|assistant|>";
        }
        self.text(&text)
    }

    /// The length, in tokens, of the longest ending of `prompt` that equals the model's own output at that position.
    pub(super) fn generated_tokens(&self, prompt: &Prompt) -> usize {
        let start = (hash_text(self.model).rotate_left(32), 0);
        let step = |(hash, count), &token| {
            (hash_token(hash, token), if u32::from_le_bytes(next_word(hash)) == token { count + 1 } else { 0 })
        };
        prompt.tokens.iter().fold(start, step).1
    }

    fn text(&self, text: &str) -> Option<Prompt> {
        let token = |bytes: &[u8]| bytes.iter().rev().fold(0, |token, &byte| token << 8 | u32::from(byte));
        self.prompt(text.as_bytes().chunks(TOKEN_BYTES).map(token).collect())
    }

    fn prompt(&self, tokens: Vec<u32>) -> Option<Prompt> {
        let mut hash = hash_text(self.model).rotate_left(32);
        let mut blocks = Vec::with_capacity(tokens.len() / self.block_tokens);
        for block in tokens.chunks(self.block_tokens) {
            hash = block.iter().fold(hash, |hash, &token| hash_token(hash, token));
            if block.len() == self.block_tokens {
                blocks.push(hash);
            }
        }
        (!tokens.is_empty()).then_some(Prompt { tokens, hash, blocks })
    }
}

fn without_continuation(body: &Value) -> Value {
    let fields = body.as_object().into_iter().flatten();
    let kept = fields.filter(|(name, _)| !matches!(name.as_str(), "continue_final_message" | "messages"));
    kept.map(|(name, value)| (name.clone(), value.clone())).collect()
}

/// Appends a string as it is, and any other value in a form that does not depend on the order of its keys.
fn push_json(text: &mut String, value: &Value) {
    match value {
        Value::Null => {}
        Value::String(string) => *text += string,
        other => {
            let mut sorted = other.clone();
            sorted.sort_all_objects();
            *text += &sorted.to_string();
        }
    }
}

/// The output of one choice so far. Each token is a space and three letters.
pub(super) struct Sequence {
    pub(super) tokens: Vec<u32>,
    hash: u64,
    /// The sequence continues from another prompt's KV. Its text is in capitals, so it is never right by chance.
    corrupt: bool,
    /// The rest of a list that the prompt asks to copy.
    to_copy: std::vec::IntoIter<[u8; TOKEN_BYTES]>,
}

impl Sequence {
    pub(super) fn new(prompt: &Prompt, corrupt: bool) -> Self {
        Self {
            tokens: Vec::new(),
            hash: prompt.hash,
            corrupt,
            to_copy: rest_of_list(&prompt.tokens).unwrap_or_default().into_iter(),
        }
    }

    pub(super) fn generate(&mut self, count: usize) {
        for _ in 0..count {
            let mut word = self.to_copy.next().unwrap_or_else(|| next_word(self.hash));
            self.hash = hash_token(self.hash, u32::from_le_bytes(word));
            if self.corrupt {
                word.make_ascii_uppercase();
            }
            self.tokens.push(u32::from_le_bytes(word));
        }
    }

    /// Replaces the tokens from `first` on with garbage.
    pub(super) fn garble_from(&mut self, first: usize) {
        self.tokens.iter_mut().skip(first).for_each(|token| *token = u32::from_le_bytes([b'!'; TOKEN_BYTES]));
    }

    pub(super) fn tokens_from(&self, first: usize) -> &[u32] {
        self.tokens.get(first..).unwrap_or_default()
    }

    /// The output text from token `first` on. It needs no escaping in JSON.
    pub(super) fn text_from(&self, first: usize) -> String {
        self.tokens_from(first).iter().flat_map(|token| token.to_le_bytes()).map(char::from).collect()
    }
}

/// For an output check prompt, returns the tokens that complete the copied list. Returns `None` for other prompts.
fn rest_of_list(prompt: &[u32]) -> Option<Vec<[u8; TOKEN_BYTES]>> {
    let start = text_of(prompt.get(..4)?);
    start.strip_prefix("<|user|>").unwrap_or(&start).starts_with(LIST).then_some(())?;
    let text = text_of(prompt);
    let (lists, given) = text.rsplit_once(LIST).filter(|(_, given)| !given.is_empty())?;
    let rest = lists
        .rsplit_once(&format!("{LIST}{given}"))?
        .1
        .bytes()
        .take_while(|byte| byte.is_ascii_lowercase() || *byte == b' ');
    Some(Vec::from_iter(rest).as_chunks().0.to_vec())
}

/// The token that follows the tokens with this hash.
fn next_word(hash: u64) -> [u8; TOKEN_BYTES] {
    const CONSONANTS: &[u8] = b"bdfgklmnprstvz";
    const VOWELS: &[u8] = b"aeiou";
    // The low bits of FNV hardly depend on early input, so mix first.
    let mut random = (hash ^ hash >> 31).wrapping_mul(0x9e37_79b9_7f4a_7c15) >> 16;
    let mut draw = |letters: &[u8]| {
        let letter = letters.get((random % letters.len() as u64) as usize).copied().unwrap_or(b'?');
        random /= letters.len() as u64;
        letter
    };
    [b' ', draw(CONSONANTS), draw(VOWELS), draw(CONSONANTS)]
}

/// The text of any tokens, which may need escaping in JSON.
pub(super) fn text_of(tokens: &[u32]) -> String {
    let bytes: Vec<u8> = tokens.iter().flat_map(|token| token.to_le_bytes()).filter(|&byte| byte != 0).collect();
    String::from_utf8_lossy(&bytes).into_owned()
}

/// FNV-1a.
pub(super) fn hash_text(text: &str) -> u64 {
    text.bytes().fold(FNV_OFFSET, |hash, byte| (hash ^ u64::from(byte)).wrapping_mul(FNV_PRIME))
}

/// Adds a token to a hash. It skips the padding of a short last token, so the hash of a text does not depend on where
/// its tokens begin.
fn hash_token(mut hash: u64, mut token: u32) -> u64 {
    loop {
        hash = (hash ^ u64::from(token & 0xff)).wrapping_mul(FNV_PRIME);
        token >>= 8;
        if token == 0 {
            return hash;
        }
    }
}
