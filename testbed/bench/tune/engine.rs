//! A model of vLLM's scheduler and prefix cache, with the step times of `testbed/engines/emulated/timed_gpu.py`.

use std::collections::{BTreeMap, VecDeque};

pub(crate) const KV_TOKENS: u64 = 65_536;
const BATCH_TOKENS: u64 = 8_192;
const STEP_S: f64 = 7e-3;
const TOKEN_S: f64 = 38e-6;
const CONTEXT_TOKEN_S: f64 = 49e-9;
const ATTENTION_PAIR_S: f64 = 1.2e-9;

/// A request inside an engine. Its token counts leave out the system prompt, which is always cached.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Job {
    pub(crate) request: usize,
    pub(crate) conversation: usize,
    pub(crate) prompt: u64,
    pub(crate) output: u64,
    /// The tokens of the prompt that came from the cache.
    pub(crate) cached: u64,
    pub(crate) computed: u64,
    pub(crate) generated: u64,
}

impl Job {
    /// The memory that the request holds while it runs.
    fn kv_tokens(&self) -> u64 {
        self.prompt + self.output
    }
}

/// One forward pass.
#[derive(Debug, Default)]
pub(crate) struct Pass {
    pub(crate) seconds: f64,
    /// The requests that get their first token from it, and those that get their last.
    pub(crate) begun: Vec<Job>,
    pub(crate) ended: Vec<Job>,
    /// The number of requests that get any other token than their first.
    pub(crate) decoded: u64,
}

#[derive(Debug, Default)]
pub(crate) struct Engine {
    pub(crate) system_tokens: u64,
    /// The factor on the times of an H100.
    pub(crate) slowness: f64,
    pub(crate) waiting: VecDeque<Job>,
    pub(crate) running: Vec<Job>,
    /// The conversation and the tokens of each cached prefix that no request uses, the least recently freed first.
    pub(crate) cache: BTreeMap<u64, (usize, u64)>,
    pub(crate) frees: u64,
}

impl Engine {
    pub(crate) fn used_tokens(&self) -> u64 {
        self.system_tokens + self.running.iter().map(Job::kv_tokens).sum::<u64>()
    }

    /// Schedules the next pass, if there is work.
    pub(crate) fn schedule(&mut self) -> Option<Pass> {
        let (mut pass, mut budget, mut at) = (Pass { seconds: STEP_S, ..Pass::default() }, BATCH_TOKENS, 0);
        while budget > 0 && (at < self.running.len() || self.admit()) {
            let job = &mut self.running[at];
            let count = job.prompt.saturating_sub(job.computed).clamp(1, budget);
            let (new, context) = (count as f64, (self.system_tokens + job.computed) as f64);
            pass.seconds += new * TOKEN_S + context * CONTEXT_TOKEN_S;
            pass.seconds += (new - 1.0) * (context + new / 2.0) * ATTENTION_PAIR_S;
            (job.computed, budget, at) = (job.computed + count, budget - count, at + 1);
            if job.computed >= job.prompt {
                job.generated += 1;
                if job.generated == 1 { pass.begun.push(*job) } else { pass.decoded += 1 }
            }
        }
        pass.seconds *= self.slowness;
        pass.ended = self.running.extract_if(.., |job| job.generated == job.output).collect();
        for job in &pass.ended {
            self.frees += 1;
            self.cache.insert(self.frees, (job.conversation, job.kv_tokens()));
        }
        (at > 0).then_some(pass)
    }

    /// Starts the first waiting request if it fits beside the running ones, and evicts the oldest prefixes for it.
    fn admit(&mut self) -> bool {
        let Some(mut job) = self.waiting.front().copied() else { return false };
        if self.used_tokens() + job.kv_tokens() > KV_TOKENS {
            return false;
        }
        self.waiting.pop_front();
        let own = self.cache.iter().find(|(_, (conversation, _))| *conversation == job.conversation);
        job.cached = own.map(|(key, _)| *key).and_then(|key| self.cache.remove(&key)).map_or(0, |(_, tokens)| tokens);
        job.computed = job.cached;
        self.running.push(job);
        let cached: u64 = self.cache.values().map(|(_, tokens)| tokens).sum();
        let mut excess = (self.used_tokens() + cached).saturating_sub(KV_TOKENS);
        self.cache.retain(|_, (_, tokens)| {
            let evicted = excess.min(*tokens);
            (excess, *tokens) = (excess - evicted, *tokens - evicted);
            *tokens > 0
        });
        true
    }
}
