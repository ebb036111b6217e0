//! Continues a chat from its text, for an engine that streams no token ids.
//!
//! The text becomes the start of the assistant's turn. The continuation is verified by token counts: the new engine's
//! prompt must have exactly as many tokens as the original prompt plus that text. The markers around reasoning are not
//! streamed, so the usual markers are tried, and the result must have as many tokens as the first engine generated.

use super::cut::{Cut, NO_CUT};
use super::event::Channel;

/// The maximum length of the overlap, which is the end of the client's text that a continuation must generate again. A
/// longer text is unlikely to be sampled a second time.
const MAX_OVERLAP_CHARS: usize = 12;

/// All the text that the client has.
#[derive(Clone, Debug)]
pub(super) struct Text {
    /// The marks before and after the reasoning.
    marks: [&'static str; 2],
    reasoning: String,
    content: String,
}

impl Text {
    pub(super) fn new(marks: [&'static str; 2]) -> Self {
        Self { marks, reasoning: String::new(), content: String::new() }
    }

    pub(super) fn push(&mut self, channel: Channel, text: &str) {
        // The order of reasoning and content is not recorded. If they were interleaved, the token count will not match,
        // and the stream is not resumed.
        match channel {
            Channel::Reasoning => self.reasoning += text,
            Channel::Content => self.content += text,
        }
    }

    pub(super) fn clear(&mut self) {
        *self = Self::new(self.marks);
    }

    pub(super) fn memory(&self) -> usize {
        self.reasoning.capacity() + self.content.capacity()
    }

    /// Begins the search for a cut. `tokens` is the number of tokens that the engine had generated when it sent the
    /// last piece of the text.
    pub(super) fn search(&self, tokens: usize, needs_overlap: bool) -> TextSearch {
        let Self { marks: [open, close], reasoning, content } = self;
        let mut overlap = "";
        let mut texts = match (reasoning.is_empty(), content.is_empty()) {
            (true, _) => vec![content.clone()],
            // The opening marker may be part of the chat template or of the model's output, so try both forms.
            (false, true) => vec![reasoning.clone(), [open, reasoning.as_str()].concat()],
            (false, false) => ["", open].map(|open| [open, reasoning, close, content].concat()).into(),
        };
        let candidates = texts.len();
        if needs_overlap {
            overlap = last_word(if content.is_empty() { reasoning } else { content });
            texts.extend_from_within(..);
            texts.iter_mut().skip(candidates).for_each(|text| text.truncate(text.len() - overlap.len()));
        }
        // Allow some tolerance, because re-tokenizing does not always give the sampled tokens. With reasoning the count
        // must be exact, because the candidates differ by only one marker token.
        let tolerance = if reasoning.is_empty() { 2 + tokens / 32 } else { 0 };
        TextSearch { texts, candidates, tokens, tolerance, overlap: overlap.to_owned() }
    }
}

/// Returns the end of `text`, starting at the last white space. If there is no white space within the last
/// `MAX_OVERLAP_CHARS` characters, returns only the last character.
fn last_word(text: &str) -> &str {
    let mut ends = text.char_indices().rev().take(MAX_OVERLAP_CHARS);
    let start = ends.clone().find(|(_, letter)| letter.is_whitespace()).or_else(|| ends.next());
    start.and_then(|(at, _)| text.get(at..)).unwrap_or_default()
}

/// A search in progress. The caller counts the tokens of each of [`texts`](Self::texts), and passes the counts to
/// [`finish`](Self::finish).
#[derive(Clone, Debug)]
pub struct TextSearch {
    /// The candidates for what the model wrote. If there is an overlap, the list then repeats each candidate with the
    /// overlap removed from its end.
    texts: Vec<String>,
    candidates: usize,
    /// The token count that the right candidate must have, give or take `tolerance`.
    tokens: usize,
    tolerance: usize,
    overlap: String,
}

impl TextSearch {
    /// The texts whose tokens are to be counted.
    #[must_use]
    pub fn texts(&self) -> &[String] {
        &self.texts
    }

    /// Chooses the cut, given the token count of each text.
    ///
    /// # Errors
    /// Fails if no candidate text has a token count that matches, within the tolerance, the number of tokens that the
    /// engine has generated.
    pub fn finish(self, counts: &[usize]) -> Result<Cut, &'static str> {
        let fits = |count: &usize| self.tokens.abs_diff(*count) <= self.tolerance;
        let found = counts.iter().take(self.candidates).position(fits).ok_or(NO_CUT)?;
        let used = found + self.texts.len() - self.candidates;
        let (text, tokens) = self.texts.into_iter().zip(counts).nth(used).ok_or(NO_CUT)?;
        Ok(Cut { tokens: *tokens, withheld: String::new(), overlap: self.overlap, text: Some(text) })
    }
}
