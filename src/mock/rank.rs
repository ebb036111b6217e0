//! One data-parallel rank: its queues, KV blocks, prefix cache and statistics.

use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};

use serde::Serialize;
use tokio::sync::futures::Notified;
use tokio::sync::{Notify, Semaphore};

use super::adapter_slots::AdapterSlots;
use super::cache::PrefixCache;
use super::histogram::Histograms;
use super::prefill_queue::PrefillQueue;
use super::prompt::Prompt;
use super::{Options, lock};

/// A rank's counters since its engine started.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize)]
pub struct Counters {
    /// Valid requests that the rank accepted.
    pub requests: u64,
    /// Prompt tokens of the requests that reached their first token, whether computed, cached or fetched.
    pub prompt_tokens: u64,
    /// The part of `prompt_tokens` that was in the prefix cache.
    pub cached_tokens: u64,
    /// The part of `prompt_tokens` that was fetched from another engine.
    pub fetched_tokens: u64,
    /// Generated tokens.
    pub output_tokens: u64,
    /// Sequences that ran to their end.
    pub finished: u64,
    /// KV fetches by this rank that failed.
    pub failed_fetches: u64,
    /// Prompts whose KV expired before it was fetched.
    pub expired: u64,
}

#[derive(Clone, Copy, Default)]
pub(super) struct Stats {
    pub(super) counters: Counters,
    /// The number of prompt tokens looked up in the prefix cache, and the number of hits. Both are updated when a
    /// prompt starts.
    pub(super) lookups: (u64, u64),
    pub(super) histograms: Histograms,
}

impl Stats {
    pub(super) fn record_lookup(&mut self, tokens: usize, hits: usize) {
        self.lookups = (self.lookups.0 + tokens as u64, self.lookups.1 + hits as u64);
    }
}

pub(super) struct Rank {
    /// The rank's position in this engine, as in the rank header.
    pub(super) index: usize,
    /// The rank's number in the whole deployment, as in the metrics.
    pub(super) global: usize,
    /// The id by which decode engines address the rank. Changes on restart.
    pub(super) engine_id: String,
    /// One permit for each sequence of the batch.
    pub(super) slots: Arc<Semaphore>,
    pub(super) adapters: AdapterSlots,
    /// One permit for each free KV block.
    pub(super) blocks: Arc<Semaphore>,
    pub(super) prefill_queue: PrefillQueue,
    /// Sequences that wait for capacity, for their turn to prefill, or for a KV transfer.
    pub(super) waiting: Gauge,
    /// The part of `waiting` that waits for a KV transfer.
    pub(super) fetching: Gauge,
    /// The part of `waiting` that has its KV cache, and waits for a slot.
    pub(super) fetched: Gauge,
    pub(super) running: Gauge,
    /// Uncached tokens of the prefill in progress.
    pub(super) prefilling: Gauge,
    /// The number of transfers made while the `transfers` fault was active.
    pub(super) fault_draws: AtomicU64,
    pub(super) stats: Mutex<Stats>,
    cache: Mutex<PrefixCache>,
}

impl Rank {
    pub(super) fn new(index: usize, process_id: &str, options: &Options) -> Self {
        let global = options.first_rank + index;
        Self {
            index,
            global,
            engine_id: format!("{process_id}_dp{global}"),
            slots: Arc::new(Semaphore::new(options.max_seqs)),
            adapters: AdapterSlots::default(),
            blocks: Arc::new(Semaphore::new(options.blocks())),
            prefill_queue: PrefillQueue::new(),
            waiting: Gauge::default(),
            fetching: Gauge::default(),
            fetched: Gauge::default(),
            running: Gauge::default(),
            prefilling: Gauge::default(),
            fault_draws: AtomicU64::new(0),
            stats: Mutex::default(),
            cache: Mutex::default(),
        }
    }

    pub(super) fn cached_tokens(&self, prompt: &Prompt, options: &Options) -> usize {
        // Exclude the last token from the cache hits. It is always computed, because the first output token is sampled
        // from it.
        let cacheable = prompt.tokens.len().saturating_sub(1) / options.block_tokens;
        lock(&self.cache).hits(&prompt.blocks).min(cacheable) * options.block_tokens
    }

    pub(super) fn cache(&self, prompt: &Prompt, options: &Options) {
        if options.prefix_cache {
            lock(&self.cache).insert(&prompt.blocks, options.blocks());
        }
    }

    pub(super) fn clear_cache(&self) {
        *lock(&self.cache) = PrefixCache::default();
    }

    pub(super) fn used_blocks(&self, options: &Options) -> usize {
        options.blocks() - self.blocks.available_permits()
    }
}

/// A count that stays right when a request is cancelled, because guards undo their additions.
#[derive(Default)]
pub(super) struct Gauge(Arc<Count>);

#[derive(Default)]
struct Count {
    value: AtomicUsize,
    changed: Notify,
}

pub(super) struct GaugeGuard {
    gauge: Arc<Count>,
    amount: usize,
}

impl Gauge {
    pub(super) fn get(&self) -> usize {
        self.0.value.load(Ordering::Relaxed)
    }

    /// Completes at the first change after this call.
    pub(super) fn changed(&self) -> Notified<'_> {
        self.0.changed.notified()
    }

    pub(super) fn add(&self, amount: usize) -> GaugeGuard {
        let mut guard = GaugeGuard { gauge: Arc::clone(&self.0), amount: 0 };
        guard.grow(amount);
        guard
    }
}

impl GaugeGuard {
    pub(super) fn grow(&mut self, amount: usize) {
        self.gauge.value.fetch_add(amount, Ordering::Relaxed);
        self.gauge.changed.notify_waiters();
        self.amount += amount;
    }
}

impl Drop for GaugeGuard {
    fn drop(&mut self) {
        self.gauge.value.fetch_sub(self.amount, Ordering::Relaxed);
        self.gauge.changed.notify_waiters();
    }
}
