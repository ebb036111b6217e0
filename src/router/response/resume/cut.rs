//! Finds the token after which another engine can continue a stream.
//!
//! An engine's text lags behind its tokens: it withholds half a character, the length of a stop string, and whatever
//! its parsers cannot classify yet. That state is lost with the engine. So the last tokens are detokenized, and
//! compared with the text that the client has, stepping back one token at a time until the cut depends on no withheld
//! state.

use super::event::Channel;
use super::text::TextSearch;

/// The number of tokens before the earliest possible cut that are detokenized as context. They are enough for
/// [`MATCHED_CHARS`] characters, even if each character has four bytes.
const CONTEXT_TOKENS: usize = 128;
/// The search goes back this many tokens, plus four for each character of the longest stop string.
const MAX_REWIND: usize = 8;
/// How many characters from the end of the client's text are searched for in the detokenized text. The longer length is
/// tried first. The shorter is a fallback for text from which the engine has removed a special token.
pub(super) const MATCHED_CHARS: [usize; 2] = [24, 3];

pub(super) const NO_CUT: &str = "its last tokens cannot be matched with its text";

/// The point at which a continuation takes over.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Cut {
    /// The output tokens that become part of the continuation's prompt.
    pub tokens: usize,
    /// Text of those tokens that the client does not have yet.
    pub(super) withheld: String,
    /// Text after those tokens that the client already has. The continuation must begin with it.
    pub(super) overlap: String,
    /// The text of those tokens, for an engine that continues from text.
    pub text: Option<String>,
}

impl Cut {
    /// The cut after this many output tokens, whatever text the client has.
    #[must_use]
    pub fn after(tokens: usize) -> Self {
        Self { tokens, ..Self::default() }
    }
}

/// The search for a cut, which needs an engine's tokenizer.
#[derive(Clone, Debug)]
pub enum Search {
    /// The stream has token ids.
    Tokens(CutSearch),
    /// The stream has only text.
    Text(TextSearch),
}

/// The end of the text that the client has.
#[derive(Clone, Debug)]
pub(super) struct Tail {
    pub(super) channel: Channel,
    pub(super) text: String,
    /// The output tokens up to the last event with text.
    pub(super) tokens: usize,
}

/// What the engine may have withheld.
#[derive(Clone, Debug)]
pub(super) struct Withholding {
    pub(super) stops: Vec<String>,
    /// The characters by which the engine's text always lags behind its tokens.
    pub(super) lag_chars: usize,
    /// No output parser would have changed the characters that the engine withholds, so the gateway may send them
    /// itself.
    pub(super) is_plain: bool,
    /// The engine may release the start of a token that ends in half a character.
    pub(super) releases_partial_tokens: bool,
}

/// A search in progress. Detokenize [`tokens`](Self::tokens), and pass the text to [`advance`](Self::advance), until it
/// returns a result.
#[derive(Clone, Debug)]
pub struct CutSearch {
    /// The last tokens, up to the candidate cut.
    window: Vec<u32>,
    /// The candidate cut, in output tokens.
    candidate: usize,
    earliest: usize,
    tail: String,
    withholding: Withholding,
    needs_overlap: bool,
    alignment: Option<Alignment>,
}

/// The position of the client's text within the detokenized window.
#[derive(Clone, Debug)]
struct Alignment {
    text: String,
    /// The bytes of `text` that the client has.
    delivered: usize,
    /// No cut lies beyond this many bytes.
    limit: usize,
}

impl CutSearch {
    /// Starts a search. `ids` holds the prompt's token ids, followed by `output` generated ones. If `must_keep_all`, no
    /// token may be generated again.
    pub(super) fn new(ids: &[u32], output: usize, tail: &Tail, withholding: Withholding, must_keep_all: bool) -> Self {
        let candidate = if withholding.lag_chars > 0 || must_keep_all { output } else { tail.tokens };
        let longest_stop = withholding.stops.iter().map(|stop| stop.chars().count()).max().unwrap_or(0);
        let rewind = if must_keep_all { 0 } else { MAX_REWIND + 4 * longest_stop };
        let end = ids.len() - (output - candidate);
        let start = end.saturating_sub(CONTEXT_TOKENS + rewind + 4 * withholding.lag_chars);
        Self {
            window: ids.get(start..end).unwrap_or_default().to_vec(),
            candidate,
            earliest: candidate.saturating_sub(rewind),
            tail: tail.text.clone(),
            withholding,
            needs_overlap: false,
            alignment: None,
        }
    }

    /// With `needs_overlap`, looks only for a cut after which the continuation has to repeat some of the client's text.
    pub(super) fn with_overlap(self, needs_overlap: bool) -> Self {
        Self { needs_overlap, ..self }
    }

    /// The tokens whose text is needed next.
    #[must_use]
    pub fn tokens(&self) -> &[u32] {
        &self.window
    }

    /// Takes the text of [`tokens`](Self::tokens). Returns `None` if the search goes on.
    pub fn advance(&mut self, text: &str) -> Option<Result<Cut, &'static str>> {
        let has_half_char = text.ends_with(char::REPLACEMENT_CHARACTER);
        // Align with the client's text only once the detokenized text ends in a whole character, unless the engine
        // releases partial tokens. Most engines send no text for a token that ends in half a character, and count the
        // characters that they withhold from before that token.
        if self.alignment.is_none() && (!has_half_char || self.withholding.releases_partial_tokens) {
            let Some(alignment) = self.align(text) else { return Some(Err(NO_CUT)) };
            self.alignment = Some(alignment);
        }
        // Do not cut inside a character, or inside what may be the start of a stop string. Engines look for stop
        // strings only in their own output, and so would miss one that began before the cut.
        let is_clean = !has_half_char && (self.candidate == 0 || !self.has_open_stop(text));
        let fits = |it: &&Alignment| is_clean && text.len() <= it.limit && it.text.starts_with(text);
        if let Some(Alignment { text: all, delivered, .. }) = self.alignment.as_ref().filter(fits) {
            let between = |from: usize, to: usize| all.get(from..to).unwrap_or_default().to_owned();
            let withheld = between(*delivered, text.len());
            let overlap = between(text.len(), *delivered);
            return Some(Ok(Cut { tokens: self.candidate, withheld, overlap, text: None }));
        }
        if self.candidate == self.earliest {
            return Some(Err(NO_CUT));
        }
        self.candidate -= 1;
        self.window.pop();
        None
    }

    fn align(&self, text: &str) -> Option<Alignment> {
        let Withholding { lag_chars, is_plain, .. } = self.withholding;
        let released = text.strip_suffix(last_chars(text, lag_chars))?;
        let [long, short] = MATCHED_CHARS.map(|count| last_chars(&self.tail, count));
        // Find how much of `text` the client already has. That is all of it if the engine withholds nothing. Otherwise
        // search for the end of the client's text, first by the long match and then by the short one. The long match
        // may fail, or be found too early, because the detokenized text includes special tokens that the stream omits.
        let is_complete = is_plain && lag_chars == 0 && text.ends_with(last_chars(&self.tail, 1));
        let unique = || released.rfind(short).filter(|at| released.find(short) == Some(*at)).map(|at| at + short.len());
        let delivered =
            if is_complete { text.len() } else { released.rfind(long).map(|at| at + long.len()).or_else(unique)? };
        let limit = match is_plain && delivered == released.len() {
            _ if self.needs_overlap => delivered.saturating_sub(1),
            true => text.len(),
            false => delivered,
        };
        Some(Alignment { text: text.to_owned(), delivered, limit })
    }

    /// Whether `text` ends with the beginning of a stop string.
    fn has_open_stop(&self, text: &str) -> bool {
        self.withholding.stops.iter().any(|stop| {
            stop.char_indices().skip(1).filter_map(|(end, _)| stop.get(..end)).any(|start| text.ends_with(start))
        })
    }
}

/// The last `count` characters, or all if there are fewer.
pub(super) fn last_chars(text: &str, count: usize) -> &str {
    let start = text.char_indices().rev().take(count).last().map_or(text.len(), |(at, _)| at);
    text.get(start..).unwrap_or_default()
}
