//! A model of one rank's scheduler and prefix cache, after vLLM's, with the step times of
//! `testbed/engines/emulated/timed_gpu.py`.

use std::collections::VecDeque;

use seam_engines::{EngineMetrics, add_to_bucket, observe};

use crate::traffic::Request;
use crate::world::{CallId, Time};

pub(crate) const STEP_US: f64 = 7_000.0;
pub(crate) const TOKEN_US: f64 = 38.0;
pub(crate) const CONTEXT_TOKEN_US: f64 = 0.049;
const ATTENTION_PAIR_US: f64 = 0.001_2;
const BATCH_TOKENS: u64 = 8_192;
/// Equal decode steps are simulated together, for up to this long.
const MAX_PASS_US: Time = 400_000;
/// The first bounds of vLLM's histogram of the time between tokens, in seconds.
const BUCKETS: [f64; 10] = [0.01, 0.025, 0.05, 0.075, 0.1, 0.15, 0.2, 0.3, 0.5, 1.0];
/// The bounds of its histogram of the time of KV transfers.
const FETCH_BUCKETS: [f64; 12] = [0.005, 0.01, 0.025, 0.05, 0.075, 0.1, 0.2, 0.3, 0.5, 0.75, 1.0, 5.0];
pub(crate) const BYTES_PER_TOKEN: u64 = 1 << 17;

/// A request inside a rank.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Job {
    pub(crate) call: CallId,
    pub(crate) conversation: u64,
    pub(crate) parent: Option<(u64, u64)>,
    pub(crate) prompt: u64,
    pub(crate) system: u64,
    pub(crate) output: u64,
    pub(crate) adapter: Option<u64>,
    pub(crate) is_batch: bool,
    /// The tokens of the prompt that came from the cache or from another engine.
    pub(crate) cached: u64,
    pub(crate) computed: u64,
    pub(crate) generated: u64,
    /// Its tokens in each step of the current pass.
    pub(crate) scheduled: u64,
}

impl Job {
    pub(crate) fn new(call: CallId, request: Request) -> Self {
        let Request { conversation, parent, prompt, system, output, is_batch, .. } = request;
        let adapter = request.is_for_adapter.then_some(request.adapter);
        Self { call, conversation, parent, prompt, system, output, adapter, is_batch, ..Self::default() }
    }

    fn kv_tokens(&self) -> u64 {
        self.prompt + self.output - self.system
    }
}

/// Forward passes that do the same work.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Pass {
    began: Time,
    step_us: Time,
    /// The time that a step would take without siblings in lockstep.
    own_step_us: Time,
    steps: u64,
}

impl Pass {
    pub(crate) fn end(&self) -> Time {
        self.began + self.steps * self.step_us
    }

    /// Ends the pass after the step that runs now. Returns whether that is earlier.
    pub(crate) fn interrupt(&mut self, now: Time) -> bool {
        let planned = self.steps;
        self.steps = planned.min((now - self.began) / self.step_us + 1);
        self.steps < planned
    }
}

#[derive(Debug, Default)]
pub(crate) struct Scheduler {
    slots: usize,
    /// The decode legs that wait for their KV cache.
    pub(crate) fetching: Vec<Job>,
    pub(crate) waiting: VecDeque<Job>,
    pub(crate) running: Vec<Job>,
    pub(crate) pass: Option<Pass>,
    /// The conversation and the tokens of each cached prefix that no request uses, the least recently freed first.
    cache: VecDeque<(u64, u64)>,
    cached_tokens: u64,
    /// The gauges are written between steps, so those of a rank that has stopped are old.
    metrics: EngineMetrics,
    buckets: [f64; BUCKETS.len()],
    /// The prompt tokens of the steps that have ended. `metrics` counts a whole prompt when it begins, as vLLM does.
    pub(crate) prefilled_tokens: u64,
}

impl Scheduler {
    pub(crate) fn new(slots: usize, kv_tokens: u64) -> Self {
        let metrics =
            EngineMetrics { kv_tokens, kv_tokens_free: kv_tokens, queued: Some(0), ..EngineMetrics::default() };
        Self { slots, metrics, ..Self::default() }
    }

    pub(crate) fn jobs(&self) -> impl Iterator<Item = &Job> {
        self.running.iter().chain(&self.waiting).chain(&self.fetching)
    }

    pub(crate) fn len(&self) -> usize {
        self.running.len() + self.waiting.len() + self.fetching.len()
    }

    fn used_tokens(&self) -> u64 {
        self.running.iter().map(Job::kv_tokens).sum()
    }

    /// Whether the rank computes no prompt, and has more than half of its slots and of its memory free.
    pub(crate) fn is_half_idle(&self) -> bool {
        2 * self.len() < self.slots
            && 2 * self.used_tokens() < self.metrics.kv_tokens
            && self.jobs().all(|job| job.generated > 0)
    }

    /// Whether the rank is half idle, and a prompt would stall no strict stream.
    pub(crate) fn is_free_for_batch(&self) -> bool {
        self.is_half_idle() && self.jobs().all(|job| job.is_batch)
    }

    pub(crate) fn metrics(&self) -> EngineMetrics {
        let mut metrics = self.metrics;
        let mut below = 0.0;
        for (bound, count) in BUCKETS.into_iter().zip(self.buckets) {
            below += count;
            add_to_bucket(&mut metrics.token_buckets, bound, below);
        }
        metrics
    }

    /// vLLM counts the tokens when it allocates their blocks, whether or not the fetch succeeds.
    pub(crate) fn record_fetch_start(&mut self, tokens: u64) {
        self.metrics.fetched_tokens += tokens as f64;
    }

    /// Counts the reads of this many workers, each of which has moved `bytes`.
    pub(crate) fn record_reads(&mut self, workers: u64, bytes: u64, time: Time) {
        for _ in 0..workers {
            self.metrics.fetched_bytes += bytes as f64;
            observe(&mut self.metrics.fetch_seconds, &FETCH_BUCKETS, time as f64 / 1e6);
        }
    }

    pub(crate) fn record_failed_fetch(&mut self) {
        self.metrics.transfer_failures.get_or_insert_default().failed += 1;
    }

    pub(crate) fn remove(&mut self, call: CallId) {
        self.fetching.retain(|job| job.call != call);
        self.waiting.retain(|job| job.call != call);
        self.running.retain(|job| job.call != call);
    }

    /// The time of the current step if it computes a prompt, and otherwise 0.
    pub(crate) fn prompt_step_us(&self) -> Time {
        self.pass.filter(|_| self.running.iter().any(|job| job.scheduled > 1)).map_or(0, |pass| pass.own_step_us)
    }

    /// Puts strict requests first, and takes a slot from a batch request for each that has none. The preempted request
    /// later goes on without computing its prompt again.
    pub(crate) fn preempt(&mut self) {
        self.waiting.make_contiguous().sort_by_key(|job| job.is_batch);
        let strict = self.waiting.iter().filter(|job| !job.is_batch).count();
        while self.running.len() + strict > self.slots
            && let Some(at) = self.running.iter().rposition(|job| job.is_batch)
        {
            let job = self.running.remove(at);
            self.waiting.insert(strict, Job { cached: job.computed, ..job });
        }
    }

    /// Begins the next pass, if there is work.
    pub(crate) fn begin_pass(&mut self, now: Time, slowness: f64, least_step_us: Time) {
        let (mut us, mut budget, mut steps, mut at) = (STEP_US, BATCH_TOKENS, u64::MAX, 0);
        while at < self.running.len() || budget > 0 && self.admit() {
            let job = &mut self.running[at];
            job.scheduled = job.prompt.saturating_sub(job.computed).max(1).min(budget);
            let (new, context) = (job.scheduled as f64, job.computed as f64);
            us += new * TOKEN_US + context * CONTEXT_TOKEN_US;
            us += (new - 1.0).max(0.0) * (context + new / 2.0) * ATTENTION_PAIR_US;
            steps = steps.min(if job.generated == 0 { 1 } else { job.output - job.generated });
            budget -= job.scheduled;
            at += 1;
        }
        let own_step_us = ((us * slowness) as Time).max(1);
        let step_us = own_step_us.max(least_step_us);
        let steps = steps.min(MAX_PASS_US / step_us).max(1);
        self.pass = (at > 0).then_some(Pass { began: now, step_us, own_step_us, steps });
        self.metrics.running = self.running.len() as u32;
        self.metrics.queued = Some(self.waiting.iter().filter(self.slot_filter()).count() as u32);
        self.metrics.waiting = (self.waiting.len() + self.fetching.len()) as u32;
        self.metrics.kv_tokens_free = self.metrics.kv_tokens.saturating_sub(self.used_tokens());
    }

    /// Ends the pass, and calls `on_tokens` with each request that has got output from it.
    pub(crate) fn end_pass(&mut self, mut on_tokens: impl FnMut(&Job)) {
        let Some(Pass { step_us, steps, .. }) = self.pass.take() else { return };
        let mut decoded = 0.0;
        for job in self.running.iter_mut().filter(|job| job.scheduled > 0) {
            self.prefilled_tokens += job.scheduled.min(job.prompt.saturating_sub(job.computed));
            job.computed += job.scheduled * steps;
            if job.computed >= job.prompt {
                decoded += if job.generated > 0 { steps as f64 } else { 0.0 };
                job.generated += steps;
                on_tokens(job);
            }
        }
        let seconds = step_us as f64 / 1e6;
        self.metrics.work += 1.0;
        self.metrics.token_count += decoded;
        self.metrics.token_seconds += decoded * seconds;
        if let Some(bucket) = BUCKETS.iter().position(|bound| seconds <= *bound) {
            self.buckets[bucket] += decoded;
        }
        for job in self.running.extract_if(.., |job| job.generated == job.output) {
            self.cache.push_back((job.conversation, job.kv_tokens()));
            self.cached_tokens += job.kv_tokens();
        }
    }

    /// The position of a request's prefix in the cache, and its tokens.
    pub(crate) fn find(&self, job: &Job) -> Option<(usize, u64)> {
        [(job.conversation, u64::MAX)].into_iter().chain(job.parent).find_map(|(wanted, shared)| {
            let at = self.cache.iter().rposition(|(conversation, _)| *conversation == wanted)?;
            Some((at, self.cache[at].1.min(shared - job.system)))
        })
    }

    /// Accepts the requests that need no adapter slot, or would get the only one.
    fn slot_filter(&self) -> impl Fn(&&Job) -> bool + use<> {
        let running = self.running.iter().find_map(|job| job.adapter);
        move |job| job.adapter.zip(running).is_none_or(|(own, running)| own == running)
    }

    /// Starts the first request that waits for no adapter slot if it fits beside the running ones, and evicts the oldest prefixes for it.
    fn admit(&mut self) -> bool {
        if self.running.len() >= self.slots {
            return false;
        }
        let has_slot = self.slot_filter();
        let Some((at, &(mut job))) = self.waiting.iter().enumerate().find(|(_, job)| has_slot(job)) else {
            return false;
        };
        let used = self.used_tokens() + job.kv_tokens();
        if used > self.metrics.kv_tokens && !self.running.is_empty() {
            return false;
        }
        self.waiting.remove(at);
        let hit = self.find(&job).map_or(0, |(at, tokens)| {
            self.cache[at].1 -= tokens;
            if self.cache[at].1 == 0 {
                self.cache.remove(at);
            }
            tokens
        });
        self.cached_tokens -= hit;
        job.cached = job.cached.max(job.system + hit).min(job.prompt - 1);
        job.computed = job.cached;
        self.metrics.computed_tokens += (job.prompt - job.cached) as f64;
        self.running.push(job);
        while used + self.cached_tokens > self.metrics.kv_tokens
            && let Some((conversation, tokens)) = self.cache.pop_front()
        {
            let evicted = tokens.min(used + self.cached_tokens - self.metrics.kv_tokens);
            self.cached_tokens -= evicted;
            if evicted < tokens {
                self.cache.push_front((conversation, tokens - evicted));
            }
        }
        true
    }
}
