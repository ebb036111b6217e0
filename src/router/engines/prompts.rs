//! The prompts that an endpoint has yet to compute for this gateway. Engines take them in order of arrival.

use std::collections::VecDeque;

use seam_types::core::Mono;
use serde::{Deserialize, Serialize};

use super::pace::{Pace, weighted};

/// The cap on an endpoint's queue time, which keeps sums of costs far from overflowing.
pub(crate) const MAX_QUEUE_US: u64 = 1 << 50;

#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub struct Prompt {
    /// The sequence number of the choice that sent the prompt to this endpoint.
    pub id: u64,
    pub sent_at: Mono,
    /// The prompt's uncached tokens.
    pub tokens: u64,
    /// The cached tokens before them.
    pub(crate) start: u64,
    /// The gateway will see when the prompt is computed. False for an aggregated request that is not streamed.
    pub is_observed: bool,
    /// The use count of the prefix index before the prompt was added.
    pub(crate) index_uses: u64,
    /// The number of blocks that the prompt added to the prefix index.
    pub(crate) new_blocks: u64,
}

/// An uninterrupted period in which an endpoint computes this many tokens.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub struct Run {
    pub(super) since: Mono,
    pub(super) tokens: u64,
}

/// One endpoint's queue of prompts. Bounded by the requests in flight.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct Prompts {
    /// The queued prompts. Each comes with a `Run`, which holds the start time and the token count that are used to
    /// measure the prefill speed when the prompt completes.
    queue: VecDeque<(Prompt, Run)>,
    tokens: u64,
    /// The same, with each token weighted by the attention that its position needs.
    weighted_tokens: u64,
    /// The time at which the endpoint began the first prompt.
    since: Mono,
    /// Prompts up to this id are not used to measure prefill speed, because the queue was not served in order.
    last_unmeasured: u64,
}

impl Prompts {
    /// Appends a prompt. `other_tokens` are the tokens that other gateways have queued on the endpoint.
    pub fn push(&mut self, now: Mono, prompt: Prompt, other_tokens: u64) {
        if self.queue.is_empty() {
            self.since = now;
        }
        self.tokens += prompt.tokens;
        self.weighted_tokens += weighted(prompt.start, prompt.tokens);
        self.queue.push_back((prompt, Run { since: self.since, tokens: self.tokens + other_tokens }));
    }

    /// Returns the time at which a queued prompt was sent, and the number of tokens in the queue at that time,
    /// including the prompt's own.
    pub(crate) fn start_of(&self, id: u64) -> Option<(Mono, u64)> {
        self.queue.get(self.position(id)?).map(|(prompt, run)| (prompt.sent_at, run.tokens))
    }

    /// The prompt that was queued last.
    pub(crate) fn newest(&self) -> Option<Prompt> {
        self.queue.back().map(|(prompt, _)| *prompt)
    }

    /// Removes a computed prompt. Returns its run, if that is a valid sample of the endpoint's prefill speed.
    pub fn finish(&mut self, now: Mono, id: u64) -> Option<Run> {
        let at = self.position(id).filter(|at| self.queue.get(*at).is_some_and(|(prompt, _)| prompt.is_observed));
        let Some(at) = at else { return self.cancel(now, id).and(None) };
        if at > 0 {
            // Stop timing the earlier prompts that this one has overtaken. They are waiting for something else, such as
            // a download, so their times are not valid samples.
            self.queue.range_mut(..at).for_each(|(prompt, _)| prompt.is_observed = false);
            self.spoil_runs();
        }
        self.since = now;
        let (_, run) = self.take(at)?;
        if id > self.last_unmeasured { Some(run) } else { None }
    }

    /// Removes a prompt that will not be computed. Returns it if it was still queued.
    pub fn cancel(&mut self, now: Mono, id: u64) -> Option<Prompt> {
        let at = self.position(id)?;
        self.spoil_runs();
        if at == 0 {
            self.since = now;
        }
        self.take(at).map(|(prompt, _)| prompt)
    }

    /// Lets a prompt expire at its estimated completion time, because nobody will report when it is computed.
    pub(crate) fn stop_observing(&mut self, id: u64) {
        if let Some((prompt, _)) = self.position(id).and_then(|at| self.queue.get_mut(at)) {
            prompt.is_observed = false;
        }
    }

    fn position(&self, id: u64) -> Option<usize> {
        self.queue.binary_search_by_key(&id, |(prompt, _)| prompt.id).ok()
    }

    /// Keeps the prompts that are queued now from being timed.
    pub(super) fn spoil_runs(&mut self) {
        self.last_unmeasured = self.queue.back().map_or(self.last_unmeasured, |(last, _)| last.id);
    }

    fn take(&mut self, at: usize) -> Option<(Prompt, Run)> {
        let (prompt, run) = self.queue.remove(at)?;
        self.tokens -= prompt.tokens;
        self.weighted_tokens -= weighted(prompt.start, prompt.tokens);
        Some((prompt, run))
    }

    /// Removes the prompts whose completion the gateway cannot observe, once they should be done at `pace_us` per
    /// token.
    pub fn expire(&mut self, now: Mono, pace_us: u64) {
        while let Some(&(Prompt { tokens, is_observed: false, .. }, _)) = self.queue.front() {
            let done_at = self.since.plus_ms(tokens * pace_us / 1_000);
            if done_at > now {
                break;
            }
            self.since = done_at;
            self.take(0);
        }
    }

    /// The expected time until all prompts are computed, in microseconds. The estimate grows while they are overdue,
    /// which reveals a slow or paused endpoint before it has finished anything.
    #[inline]
    pub(super) fn remaining_us(&self, now: Mono, pace: &Pace) -> u64 {
        let Some((first, _)) = self.queue.front() else { return 0 };
        let all = self.tokens.saturating_mul(pace.own_us);
        let elapsed = now.ms_since(self.since) * 1_000;
        // The mean pace includes earlier pauses, so a pause shows sooner against the best pace.
        let due = self.tokens.saturating_mul(pace.best_us).saturating_add(pace.fixed_us);
        let overdue = if first.is_observed { elapsed.saturating_sub(due) } else { 0 };
        all.saturating_sub(elapsed) + overdue
    }

    /// The time until all prompts should be computed, in microseconds.
    #[inline]
    pub(super) fn owed_us(&self, now: Mono, pace: &Pace) -> u64 {
        self.weighted_tokens
            .saturating_mul(pace.best_us)
            .min(MAX_QUEUE_US)
            .saturating_sub(now.ms_since(self.since) * 1_000)
    }

    /// The part of `owed_us` that is left of the first prompt.
    pub(super) fn first_owed_us(&self, now: Mono, pace: &Pace) -> u64 {
        let tokens = self.queue.front().map_or(0, |(first, _)| weighted(first.start, first.tokens));
        tokens.saturating_mul(pace.best_us).min(MAX_QUEUE_US).saturating_sub(now.ms_since(self.since) * 1_000)
    }

    /// The time for which the first prompt has been awaited, in microseconds.
    pub(super) fn busy_us(&self, now: Mono) -> u64 {
        if self.queue.is_empty() { 0 } else { now.ms_since(self.since) * 1_000 }
    }

    pub(super) fn tokens(&self) -> u64 {
        self.tokens
    }

    pub(super) fn is_empty(&self) -> bool {
        self.queue.is_empty()
    }

    /// Whether the prefix index entry with the sequence number `index_use` may come from a prompt that has not been
    /// computed yet.
    pub fn is_pending(&self, index_use: u64) -> bool {
        self.queue.front().is_some_and(|(first, _)| index_use > first.index_uses)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_endpoint_that_often_pauses_does_not_look_free_when_its_mean_time_is_up() {
        let mut pace = Pace::default();
        pace.own_us = 100;
        pace.best_us = 40;
        let sent_at = Mono(0);
        let prompt =
            Prompt { id: 1, sent_at, tokens: 1_000, start: 0, is_observed: true, index_uses: 0, new_blocks: 0 };
        let mut prompts = Prompts::default();
        prompts.push(sent_at, prompt, 0);
        let remaining_ms = [0, 40, 100, 200].map(|ms| prompts.remaining_us(sent_at.plus_ms(ms), &pace) / 1_000);
        assert_eq!(remaining_ms, [100, 60, 60, 160]);
    }
}
