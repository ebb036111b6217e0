//! The token counts of one response. They are the gateway's estimates until an engine reports its own.

use seam_router::{Estimated, RequestRecord, Usage};
use seam_types::sse;

#[derive(Clone, Copy, Debug, Default)]
pub(super) struct TokenCounts {
    prompt: u64,
    cached: u64,
    /// The tokens that the client has received, from all engines that served its stream.
    pub(super) output: u64,
    /// The last count of output tokens in the response.
    reported_output: Option<u64>,
    estimated: Estimated,
}

impl TokenCounts {
    /// The estimate for an attempt that computes this prompt.
    pub(super) fn expect(prompt: u64, uncached: u64) -> Self {
        let estimated = Estimated { prompt: true, cached: true, output: false };
        Self { prompt, cached: prompt.saturating_sub(uncached), estimated, ..Self::default() }
    }

    /// Takes an engine's count of the prompt, unless it is 0 or one was already taken. The estimate of the cached
    /// tokens keeps its share.
    pub(super) fn count_prompt(&mut self, tokens: u64) {
        if tokens > 0 && self.estimated.prompt {
            self.cached = self.cached * tokens / self.prompt.max(1);
            self.prompt = tokens;
            self.estimated.prompt = false;
        }
    }

    /// Takes the usage from the engine that has computed the prompt.
    pub(super) fn count_cache_hits(&mut self, usage: Usage) {
        self.count_prompt(usage.prompt_tokens);
        if let Some(cached) = usage.cached_tokens {
            self.cached = cached.min(self.prompt);
            self.estimated.cached = false;
        }
    }

    pub(super) fn set_output(&mut self, tokens: u64, is_estimated: bool) {
        self.output = tokens;
        self.estimated.output = is_estimated;
    }

    /// Counts one more frame of a response that is relayed without being parsed. `reported` is the engine's own count,
    /// if the frame has one. Otherwise each event counts as one token, although it may have several.
    pub(super) fn count_frame(&mut self, frame: &[u8], reported: Option<u32>) {
        if let Some(tokens) = reported {
            self.reported_output = Some(tokens.into());
            return self.set_output(tokens.into(), false);
        }
        let events = sse::count_objects(frame) as u64;
        if events > 0 {
            self.set_output(self.output + events, true);
        }
    }

    /// Records that the response is complete, so that the events after the engine's last count had no tokens.
    pub(super) fn complete(&mut self) {
        if let Some(tokens) = self.reported_output {
            self.set_output(tokens, false);
        }
    }

    /// Makes this the only prompt in a request's record.
    pub(super) fn write_prompt(&self, record: &mut RequestRecord) {
        record.prompt_and_cached_tokens = Some((self.prompt, self.cached));
        record.estimated = Estimated { output: record.estimated.output, ..self.estimated };
    }

    /// Adds this prompt to the others in a request's record.
    pub(super) fn add_prompt(&self, record: &mut RequestRecord) {
        let (prompt, cached) = record.prompt_and_cached_tokens.unwrap_or_default();
        record.prompt_and_cached_tokens = Some((prompt + self.prompt, cached + self.cached));
        record.estimated.prompt |= self.estimated.prompt;
        record.estimated.cached |= self.estimated.cached;
    }

    pub(super) fn add_output(&self, record: &mut RequestRecord) {
        record.output_tokens = record.output_tokens.saturating_add(self.output);
        record.estimated.output |= self.estimated.output;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn events_are_an_estimate_until_the_engine_reports_its_usage() {
        let two = b"data: {\"text\":\"data: {\"}\n\ndata: {\"text\":\"b\"}\n\ndata: [DONE]\n\n";
        let mut counts = TokenCounts::default();
        counts.count_frame(two, None);
        assert_eq!((counts.output, counts.estimated.output), (2, true));
        counts.count_frame(two, Some(9));
        counts.count_frame(b"data: {\"type\":\"message_stop\"}\n\n", None);
        counts.complete();
        assert_eq!((counts.output, counts.estimated.output), (9, false));
    }

    #[test]
    fn cached_tokens_stay_an_estimate_unless_the_engine_reports_them() {
        let mut counts = TokenCounts::expect(100, 50);
        counts.count_cache_hits(Usage { prompt_tokens: 200, cached_tokens: None });
        assert_eq!((counts.cached, counts.estimated), (100, Estimated { cached: true, ..Estimated::default() }));
        counts.count_cache_hits(Usage { prompt_tokens: 200, cached_tokens: Some(0) });
        assert_eq!((counts.prompt, counts.cached, counts.estimated), (200, 0, Estimated::default()));
    }
}
