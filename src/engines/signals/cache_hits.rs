//! Replaces the cache hits in a decode response's usage with those of the prefill engine. This is needed because a vLLM
//! decode engine may count every token that it has fetched as a cache hit, and operators bill by that figure.

use bytes::Bytes;
use memchr::memchr;

use super::{Count, PromptCounts, Scanner, State};

/// Edits a response frame by frame, and holds nothing back.
#[derive(Debug)]
pub struct CacheHitEditor {
    scanner: Scanner,
    prefill: PromptCounts,
    /// Whether the prompt token count excludes cache hits, as in Anthropic's API. If so, that count is rewritten too.
    excludes_hits: bool,
}

impl CacheHitEditor {
    pub fn new(prefill: PromptCounts, excludes_hits: bool) -> Self {
        Self { scanner: Scanner::default(), prefill, excludes_hits }
    }

    pub fn edit(&mut self, frame: Bytes) -> Bytes {
        if self.scanner.has_no_counts(&frame) {
            return frame;
        }
        let mut edited = Vec::with_capacity(frame.len());
        let mut rest = &frame[..];
        while let Some(byte) = rest.first() {
            let (length, replacement) = match self.scanner.state {
                State::InCount(count, _) if byte.is_ascii_digit() => (1, self.true_value(count)),
                State::InCount(..) => (1, None),
                // A count begins only after a colon.
                _ => (memchr(b':', rest).map_or(rest.len(), |at| at + 1), None),
            };
            let (part, later) = rest.split_at(length);
            match (replacement, self.scanner.state) {
                (None, _) => edited.extend_from_slice(part),
                (Some(value), State::InCount(_, None)) => edited.extend_from_slice(value.to_string().as_bytes()),
                (Some(_), _) => {}
            }
            self.scanner.read(part);
            rest = later;
        }
        edited.into()
    }

    /// The prefill engine's value for a count; `None` if the count needs no change. A missing count of cache hits means
    /// 0, because engines omit it in that case.
    fn true_value(&self, count: Count) -> Option<u32> {
        match count {
            Count::Cached => Some(self.prefill.cached.unwrap_or(0)),
            Count::CacheRead => Some(self.prefill.cache_read.unwrap_or(0)),
            Count::CacheWritten => Some(self.prefill.cache_written),
            Count::Prompt if self.excludes_hits => Some(self.prefill.tokens),
            Count::Prompt | Count::Output | Count::QueueMs => None,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_usage_changes_wherever_the_frames_are_cut() {
        let prefill = PromptCounts { tokens: 1_936, cached: Some(64), cache_read: Some(64), cache_written: 0 };
        for (excludes_hits, template) in [
            (false, r#"{"usage":{"prompt_tokens":2000,"prompt_tokens_details":{"cached_tokens": HITS}}}"#),
            (false, r#"{"text":"\"usage\":{\"cached_tokens\":7}","metadata":{"usage":{"cached_tokens":7}}}"#),
            (false, "data: {\"response\":{\"usage\":{\"details\":{\"cached_tokens\":HITS},\"output_tokens\":9}}}\n\n"),
            (false, r#"{"usage":{"prompt_tokens_details":{"cached_tokens":null}}}"#),
            (true, r#"{"usage":{"input_tokens":NEW,"cache_read_input_tokens":HITS}}"#),
        ] {
            let response = template.replace("HITS", "2000").replace("NEW", "0");
            for size in 1..=response.len() {
                let mut editor = CacheHitEditor::new(prefill, excludes_hits);
                let frames = response.as_bytes().chunks(size).flat_map(|it| editor.edit(Bytes::copy_from_slice(it)));
                let edited = String::from_utf8(frames.collect()).unwrap();
                assert_eq!(edited, template.replace("HITS", "64").replace("NEW", "1936"), "frames of {size}");
            }
        }
    }
}
