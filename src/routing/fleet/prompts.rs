//! The prompts that an endpoint has yet to compute for this gateway. Engines take them in order of arrival.

use std::collections::VecDeque;

use serde::{Deserialize, Serialize};

use crate::core::Mono;

#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub(super) struct Prompt {
    /// The number of the choice that sent it there.
    pub(super) id: u64,
    /// Its uncached tokens.
    pub(super) tokens: u64,
    /// It counts against a decode engine's limit on long prompts.
    pub(super) is_long: bool,
    /// The gateway will see when it is computed. It does not if the response is not streamed.
    pub(super) is_observed: bool,
    /// The uses of the prefix index before it was added there.
    pub(super) index_uses: u64,
    /// The blocks that it added there.
    pub(super) new_blocks: u64,
}

/// The time that an endpoint took for some tokens, without a pause.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub(super) struct Run {
    pub(super) since: Mono,
    pub(super) tokens: u64,
}

/// Bounded by the requests in flight.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(super) struct Prompts {
    /// Each with the run that ends when it does.
    queue: VecDeque<(Prompt, Run)>,
    tokens: u64,
    long: u32,
    /// When the endpoint began on the first one.
    since: Mono,
    /// The runs of prompts up to this one measure nothing, because the queue was not served in order.
    last_unmeasured: u64,
}

impl Prompts {
    /// `other_tokens` are those that other gateways have queued there.
    pub(super) fn push(&mut self, now: Mono, prompt: Prompt, other_tokens: u64) {
        if self.queue.is_empty() {
            self.since = now;
        }
        self.tokens += prompt.tokens;
        self.long += u32::from(prompt.is_long);
        self.queue.push_back((prompt, Run { since: self.since, tokens: self.tokens + other_tokens }));
    }

    /// A prompt is computed. Returns its run, if that measures the endpoint's pace.
    pub(super) fn finish(&mut self, now: Mono, id: u64) -> Option<Run> {
        let at = self.position(id).filter(|at| self.queue.get(*at).is_some_and(|(prompt, _)| prompt.is_observed));
        let Some(at) = at else { return self.cancel(now, id).and(None) };
        if at > 0 {
            // Those that it overtook wait for something else, such as a download, so their end tells nothing.
            self.queue.range_mut(..at).for_each(|(prompt, _)| prompt.is_observed = false);
            self.spoil_runs();
        }
        self.since = now;
        self.take(at).map(|(_, run)| run).filter(|_| id > self.last_unmeasured)
    }

    /// A prompt will not be computed. Returns it if it was still there.
    pub(super) fn cancel(&mut self, now: Mono, id: u64) -> Option<Prompt> {
        let at = self.position(id)?;
        self.spoil_runs();
        if at == 0 {
            self.since = now;
        }
        self.take(at).map(|(prompt, _)| prompt)
    }

    fn position(&self, id: u64) -> Option<usize> {
        self.queue.binary_search_by_key(&id, |(prompt, _)| prompt.id).ok()
    }

    fn spoil_runs(&mut self) {
        self.last_unmeasured = self.queue.back().map_or(self.last_unmeasured, |(last, _)| last.id);
    }

    fn take(&mut self, at: usize) -> Option<(Prompt, Run)> {
        let (prompt, run) = self.queue.remove(at)?;
        self.tokens -= prompt.tokens;
        self.long -= u32::from(prompt.is_long);
        Some((prompt, run))
    }

    /// Removes the unobserved prompts that are done at this pace.
    pub(super) fn expire(&mut self, now: Mono, pace_us: u64) {
        while let Some(&(Prompt { tokens, is_observed: false, .. }, _)) = self.queue.front() {
            let done_at = self.since.plus_ms(tokens * pace_us / 1_000);
            if done_at > now {
                break;
            }
            self.since = done_at;
            self.take(0);
        }
    }

    /// The expected time until all are computed, in microseconds. The longer they are overdue, the longer they are
    /// expected to take: that shows a slow endpoint before it has finished anything.
    #[inline]
    pub(super) fn remaining_us(&self, now: Mono, pace_us: u64) -> u64 {
        let Some((first, _)) = self.queue.front() else { return 0 };
        let (all, elapsed) = (self.tokens.saturating_mul(pace_us), now.ms_since(self.since) * 1_000);
        if first.is_observed { all.abs_diff(elapsed) } else { all.saturating_sub(elapsed) }
    }

    pub(super) fn tokens(&self) -> u64 {
        self.tokens
    }

    pub(super) fn long(&self) -> u32 {
        self.long
    }

    pub(super) fn is_empty(&self) -> bool {
        self.queue.is_empty()
    }

    /// Whether a use of the prefix index may belong to a prompt that is not computed yet.
    pub(super) fn is_pending(&self, index_use: u64) -> bool {
        self.queue.front().is_some_and(|(first, _)| index_use > first.index_uses)
    }
}
