//! Replaces the cache hits in a response's usage with those that its client has really had, because operators bill by
//! that figure. A vLLM decode engine may count every token that it has fetched as a hit, and any engine counts the
//! slices that the gateway has computed ahead.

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
    slices: Option<SlicedTokens>,
    /// The cache hits that the engine has reported.
    replaced_hits: Option<u32>,
}

/// What slices have computed on the engine whose response is edited.
#[derive(Clone, Copy, Debug)]
pub struct SlicedTokens {
    /// The end of the last slice. Cache hits beyond it are not due to slices, so they are left as they are.
    pub end: u32,
    /// The tokens that the request would have added to the cache without slices.
    pub created: u32,
}

impl CacheHitEditor {
    pub fn new(prefill: PromptCounts, excludes_hits: bool) -> Self {
        Self { scanner: Scanner::default(), prefill, excludes_hits, slices: None, replaced_hits: None }
    }

    #[must_use]
    pub fn with_slices(self, slices: Option<SlicedTokens>) -> Self {
        Self { slices, ..self }
    }

    /// Takes the cache hits that the engine has reported, once a usage with them has passed.
    pub fn take_replaced_hits(&mut self) -> Option<u32> {
        self.replaced_hits.take()
    }

    pub fn edit(&mut self, frame: Bytes) -> Bytes {
        if self.scanner.has_no_counts(&frame) {
            return frame;
        }
        let mut edited = Vec::with_capacity(frame.len());
        let mut rest = &frame[..];
        while let Some(byte) = rest.first() {
            let length = match self.scanner.state {
                State::InCount(..) => 1,
                // A count begins only after a colon.
                _ => memchr(b':', rest).map_or(rest.len(), |at| at + 1),
            };
            let (part, later) = rest.split_at(length);
            match self.scanner.state {
                // The digits of a count are held back until it is complete.
                State::InCount(..) if byte.is_ascii_digit() => {}
                State::InCount(count, Some(found)) => {
                    edited.extend_from_slice(self.true_value(count, found).to_string().as_bytes());
                    edited.extend_from_slice(part);
                }
                _ => edited.extend_from_slice(part),
            }
            if let Some(counts) = self.scanner.read(part).prompt {
                self.replaced_hits = counts.cached;
            }
            rest = later;
        }
        edited.into()
    }

    /// The value that the client gets for a count. A missing count of cache hits means 0, because engines omit it in
    /// that case.
    fn true_value(&self, count: Count, found: u32) -> u32 {
        let hits = if count == Count::Cached { Some(found) } else { self.scanner.counts.cached };
        if self.slices.is_some_and(|slices| hits > Some(slices.end)) {
            return found;
        }
        match count {
            Count::Cached => self.prefill.cached.unwrap_or(0),
            Count::CacheRead => self.prefill.cache_read.unwrap_or(0),
            Count::CacheWritten => self.prefill.cache_written,
            Count::Created => self.slices.map_or(found, |slices| slices.created),
            Count::Prompt if self.excludes_hits => self.prefill.tokens,
            Count::Prompt | Count::Output | Count::QueueMs => found,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn hits_within_the_slices_are_replaced_and_hits_beyond_them_are_the_clients_own() {
        let own = PromptCounts { tokens: 900, cached: Some(16), ..PromptCounts::default() };
        let usage = |(cached, created)| {
            format!(r#"{{"usage":{{"details":{{"cached_tokens":{cached},"created_cache_tokens":{created}}}}}}}"#)
        };
        for (found, expected) in [((512, 384), (16, 880)), ((800, 96), (800, 96))] {
            let mut editor = CacheHitEditor::new(own, false).with_slices(Some(SlicedTokens { end: 513, created: 880 }));
            assert_eq!(editor.edit(usage(found).into()), usage(expected));
        }
    }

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
