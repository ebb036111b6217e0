//! One request on its rank: admission, prefill or KV fetch, decode, and the time that each takes.

use std::sync::Arc;
use std::time::Duration;

use tokio::sync::OwnedSemaphorePermit;
use tokio::time::{Instant, sleep, sleep_until};

use super::adapter_slots::SlotGuard;
use super::connector::Plan;
use super::error::ApiError;
use super::options::scaled;
use super::process::Connection;
use super::prompt::{Prompt, Sequence, hash_text};
use super::rank::{GaugeGuard, Rank};
use super::request::Request;
use super::store::{Kv, KvStore, TransferError};
use super::transfer::{ReleaseGuard, Source};
use super::{Faults, Kind, lock};

/// The maximum number of prompt tokens in one step (chunked prefill). These tokens delay the requests that decode in
/// the same step.
const PREFILL_CHUNK_TOKENS: usize = 1_024;
/// When a timer fires late, the following decode steps make up for the delay, so that the average rate stays right.
/// This is the longest delay that they make up for.
const MAX_CATCH_UP: Duration = Duration::from_millis(5);
/// The maximum lag of the metrics while a stream event of many tokens is being generated.
const MAX_METRICS_LAG: Duration = Duration::from_millis(500);
/// The interval at which a request that waits for KV blocks checks for expired KV.
const EXPIRY_POLL: Duration = Duration::from_millis(100);
/// Used only for the transfer metrics.
const KV_BYTES_PER_TOKEN: usize = 36_864;

/// A request in flight. Dropping it cancels the request and frees what it holds.
pub(super) struct Generation {
    pub(super) connection: Arc<Connection>,
    pub(super) rank: Arc<Rank>,
    pub(super) request: Request,
    /// One sequence for each choice of each prompt; empty until [`start`](Self::start) returns.
    pub(super) sequences: Vec<Sequence>,
    /// Tokens generated for each sequence.
    pub(super) generated: usize,
    /// For each prompt, the number of tokens that were prefix cache hits on the engine that prefilled it.
    pub(super) cached_tokens: Vec<usize>,
    /// The name of the engine whose KV the request fetched.
    pub(super) prefilled_by: Option<String>,
    plan: Plan,
    arrived: Instant,
    /// The time at which the last token was due.
    due: Instant,
    /// Counts the request's sequences as waiting or as running.
    state: GaugeGuard,
    slots: Option<OwnedSemaphorePermit>,
    adapter_slot: Option<SlotGuard>,
    blocks: Option<OwnedSemaphorePermit>,
    release: ReleaseGuard,
    _guards: [GaugeGuard; 2],
}

impl Generation {
    /// Accepts a request, which starts as waiting. `guards` live as long as the request.
    pub(super) fn new(
        connection: Arc<Connection>,
        rank: Arc<Rank>,
        mut request: Request,
        mut plan: Plan,
        guards: [GaugeGuard; 2],
    ) -> Self {
        if matches!(plan, Plan::SglangPrefill { .. }) {
            request.output_tokens = 1;
            request.is_capped = true;
        }
        if let Plan::Fetch(source) = &mut plan {
            source.query.leg = hash_text(&format!("{}-{}", connection.process.id, connection.process.next_number()));
        }
        lock(&rank.stats).counters.requests += 1;
        let source = if let Plan::Fetch(source) = &plan { Some(source.clone()) } else { None };
        let now = Instant::now();
        Self {
            state: rank.waiting.add(request.sequence_count()),
            release: ReleaseGuard { process: Arc::clone(&connection.process), source },
            sequences: Vec::new(),
            generated: 0,
            cached_tokens: Vec::new(),
            prefilled_by: None,
            arrived: now,
            due: now,
            slots: None,
            adapter_slot: None,
            blocks: None,
            _guards: guards,
            connection,
            rank,
            request,
            plan,
        }
    }

    /// Runs until the first token is ready.
    pub(super) async fn start(&mut self) -> Result<(), ApiError> {
        match self.plan.clone() {
            Plan::Aggregated | Plan::NixlPrefill | Plan::MooncakePrefill { .. } => self.prefill().await,
            Plan::SglangPrefill { room } => self.prefill_for_room(room).await?,
            Plan::Fetch(source) => self.fetch(source).await?,
            Plan::Crash(cause) => {
                self.connection.exit_process().await;
                return Err(ApiError::internal(format!("the engine crashed: {cause}")));
            }
            Plan::CrashOnDisconnect => {
                let _exit = self.connection.process.exit.clone().drop_guard();
                std::future::pending::<()>().await;
            }
        }
        let mut stats = lock(&self.rank.stats);
        stats.histograms.first_token.observe(self.arrived.elapsed().as_secs_f64(), 1);
        Ok(())
    }

    /// Generates the next tokens of every sequence. The first call generates one token, and each later call generates
    /// as many as one stream event holds (the stream interval).
    pub(super) async fn advance(&mut self) {
        let is_first = self.generated == 0;
        let interval = if is_first { 1 } else { self.connection.shared.options.stream_interval };
        let count = interval.min(self.request.output_tokens - self.generated);
        if is_first {
            lock(&self.rank.stats).counters.output_tokens += self.sequences.len() as u64;
        } else {
            let (recorded, since) = self.decode_steps(count).await;
            self.record_steps(count - recorded, since);
        }
        self.sequences.iter_mut().for_each(|sequence| sequence.generate(count));
        if self.connection.shared.faults_of(&self.rank).garble {
            self.sequences.iter_mut().for_each(|sequence| sequence.garble_from(self.generated));
        }
        self.generated += count;
        if self.is_finished() {
            let mut stats = lock(&self.rank.stats);
            stats.counters.finished += self.sequences.len() as u64;
            stats.histograms.end_to_end.observe(self.arrived.elapsed().as_secs_f64(), 1);
        }
    }

    pub(super) fn is_finished(&self) -> bool {
        self.generated == self.request.output_tokens
    }

    /// Keeps the KV of a finished vLLM prefill leg. Returns the JSON of the response's `kv_transfer_params`.
    pub(super) fn hold_kv(&mut self, response_id: &str) -> Result<String, ApiError> {
        let connection = Arc::clone(&self.connection);
        let store = &connection.shared.store;
        let mut params = None;
        match self.plan {
            // The connectors offer no KV after the finish reason `stop`.
            _ if !self.request.is_capped => {}
            Plan::MooncakePrefill { key } => match self.take_kv(0).map(|kv| store.hold(key, kv)) {
                // If the decode leg has gone, the KV is freed and the prefill leg still succeeds.
                None | Some(Ok(()) | Err(TransferError::Aborted)) => {}
                Some(Err(error)) => return Err(error.into()),
            },
            Plan::NixlPrefill => {
                for index in 0..self.request.sequence_count() {
                    let Some(kv) = self.take_kv(index / self.request.choices) else { continue };
                    let request_id = format!("{response_id}-{index}-{:08x}", connection.process.next_number());
                    // The response names only the first sequence's KV. The KV of the other sequences is left to expire.
                    params.get_or_insert_with(|| self.nixl_params(&request_id, &kv));
                    store.hold(hash_text(&request_id), kv)?;
                }
            }
            Plan::Aggregated
            | Plan::SglangPrefill { .. }
            | Plan::Fetch(_)
            | Plan::Crash(_)
            | Plan::CrashOnDisconnect => {}
        }
        Ok(params.unwrap_or_else(|| "null".to_owned()))
    }

    fn nixl_params(&self, request_id: &str, kv: &Kv) -> String {
        let shared = &self.connection.shared;
        let tokens = self.request.prompts.first().map_or(0, |prompt| prompt.tokens.len());
        let blocks: Vec<usize> = (1..=tokens.div_ceil(shared.options.block_tokens)).collect();
        let params = serde_json::json!({
            "do_remote_prefill": true, "do_remote_decode": false, "remote_block_ids": [blocks],
            "remote_engine_id": self.rank.engine_id, "remote_request_id": request_id,
            "remote_host": self.connection.local_ip.to_string(), "remote_port": shared.address.port(),
            "tp_size": 1, "dcp_size": 1, "pp_size": 1, "remote_num_tokens": tokens, "remote_blocks_expiry_time": null,
            "transfer_mode": "pull", "remote_prefill_cached_tokens": kv.cached_tokens
        });
        params.to_string()
    }

    /// Moves the KV blocks of one prompt out of the request, so that they can outlive it.
    fn take_kv(&mut self, index: usize) -> Option<Kv> {
        let prompt = self.request.prompts.get(index)?;
        let blocks = prompt.tokens.len().div_ceil(self.connection.shared.options.block_tokens);
        Some(Kv {
            rank: Arc::clone(&self.rank),
            // With the `garble` fault, the engine's KV is corrupt too, so change its hash.
            prompt_hash: prompt.hash ^ u64::from(self.connection.shared.faults_of(&self.rank).garble),
            cached_tokens: *self.cached_tokens.get(index)?,
            _blocks: self.blocks.as_mut()?.split(blocks),
        })
    }

    fn take_slots(&self) -> impl Future<Output = Option<OwnedSemaphorePermit>> + use<> {
        let count = self.request.sequence_count().min(self.connection.shared.options.max_seqs);
        let slots = Arc::clone(&self.rank.slots);
        async move { slots.acquire_many_owned(count as u32).await.ok() }
    }

    /// Waits for a slot in the batch and for all KV blocks that the request will need.
    async fn admit(&mut self) {
        let shared = &self.connection.shared;
        let rank = &self.rank;
        shared.wait_while(Some(rank), |faults| faults.sleep).await;
        if let Some(limit) = shared.options.max_loras
            && shared.options.adapters.contains(&self.request.model)
        {
            self.adapter_slot = Some(rank.adapters.acquire(&self.request.model, limit.get()).await);
        }
        self.slots = self.take_slots().await;
        let mut blocks = std::pin::pin!(
            Arc::clone(&rank.blocks).acquire_many_owned(self.request.blocks(shared.options.block_tokens) as u32)
        );
        self.blocks = loop {
            tokio::select! {
                biased;
                blocks = &mut blocks => break blocks.ok(),
                () = sleep(EXPIRY_POLL) => shared.store.expire(),
            }
        };
    }

    async fn prefill(&mut self) {
        self.admit().await;
        let shared = &self.connection.shared;
        let rank = &self.rank;
        let admitted = Instant::now();
        let options = &shared.options;
        let place = rank.prefill_queue.enter(self.request.priority).await;
        self.state = rank.running.add(self.request.sequence_count());
        let began = Instant::now();
        self.cached_tokens = self.request.prompts.iter().map(|prompt| rank.cached_tokens(prompt, options)).collect();
        let total = self.request.prompt_tokens();
        let cached = self.cached_tokens.iter().sum::<usize>();
        lock(&rank.stats).record_lookup(total, cached);
        let _prefilling = rank.prefilling.add(total - cached);
        // Count from the time at which the previous prefill was due to end, rather than from when its timer fired.
        // Otherwise the delays of late timers would add up along the queue.
        let time = scaled(options.prefill_time, (total - cached) as f64 / 1_000.0 * shared.faults_of(rank).slow);
        let due = admitted.max(began.min(place.last_due())) + time;
        place.set_due(due);
        self.due = self.work_until(due).await;
        place.set_due(self.due);
        for prompt in &self.request.prompts {
            rank.cache(prompt, options);
        }
        self.sequences = self.request.sequences().map(|prompt| Sequence::new(prompt, false)).collect();
        let mut stats = lock(&rank.stats);
        stats.counters.prompt_tokens += total as u64;
        stats.counters.cached_tokens += cached as u64;
        stats.histograms.queue.observe((began - self.arrived).as_secs_f64(), 1);
        stats.histograms.prefill.observe(began.elapsed().as_secs_f64(), 1);
        stats.histograms.computed_tokens.observe((total - cached) as f64, 1);
    }

    async fn prefill_for_room(&mut self, room: u64) -> Result<(), TransferError> {
        struct AbortOnDrop<'a>(&'a KvStore, u64);
        impl Drop for AbortOnDrop<'_> {
            fn drop(&mut self) {
                self.0.abort(self.1);
            }
        }
        let shared = Arc::clone(&self.connection.shared);
        let mut progress = shared.store.join(room, |progress| &mut progress.prefill_arrived)?;
        let _abort = AbortOnDrop(&shared.store, room);
        shared.store.wait(&mut progress, |progress| progress.decode_arrived).await?;
        self.prefill().await;
        shared.store.hold(room, self.take_kv(0).ok_or(TransferError::Aborted)?)?;
        self.slots = None;
        self.state = self.rank.waiting.add(1);
        shared.store.wait(&mut progress, |progress| progress.fetched).await
    }

    async fn fetch(&mut self, mut source: Source) -> Result<(), ApiError> {
        self.admit().await;
        let options = &self.connection.shared.options;
        // vLLM begins a fetch only while a slot is free, but does not take it. All waiting legs thus begin at once.
        if options.kind == Kind::Vllm {
            self.slots = None;
        }
        let rank = &self.rank;
        lock(&rank.stats).histograms.queue.observe(self.arrived.elapsed().as_secs_f64(), 1);
        let fetching = rank.fetching.add(self.request.sequence_count());
        let faults = self.connection.shared.faults_of(rank);
        source.query.slow_fetch_ms = faults.slow_fetch_ms;
        source.query.slow_link = faults.slow_link;
        // Every sequence reads the same remote blocks, and the first read frees them.
        for (index, prompt) in self.request.sequences().enumerate() {
            let local = rank.cached_tokens(prompt, options);
            let missing = prompt.tokens.len() - local;
            let time = options.fetch_latency + scaled(options.fetch_time, missing as f64 / 1_000.0);
            let delay = faults.transfers.draw(rank.index, &rank.fault_draws);
            source.query.time_us = (time + delay.unwrap_or_default()).as_micros() as u64;
            source.query.fails = delay.is_none();
            let fetched = if faults.skip_fetch { Ok(Default::default()) } else { source.fetch().await };
            let fetched = fetched.inspect_err(|_| lock(&rank.stats).counters.failed_fetches += 1)?;
            self.release.source = None;
            let is_right = fetched.prompt_hash == Some(prompt.hash) && !faults.corrupt_fetch.contains(&fetched.from);
            self.sequences.push(Sequence::new(prompt, !is_right));
            if is_right {
                rank.cache(prompt, options);
            }
            if index % self.request.choices == 0 {
                // Report the prefill engine's cache hits, except with Mooncake. Its transfer parameters, unlike NIXL's,
                // do not carry that count, so vLLM counts every fetched token as cached.
                let is_told = options.vllm_connector() != Some(super::Connector::Mooncake);
                let cached_tokens = if is_told { fetched.cached_tokens } else { usize::MAX };
                self.cached_tokens.push(cached_tokens.min(prompt.tokens.len()));
            }
            record_fetch(rank, prompt, local, Duration::from_micros(fetched.time_us));
            self.prefilled_by = Some(fetched.from);
        }
        drop(fetching);
        if self.slots.is_none() {
            let _fetched = rank.fetched.add(self.request.sequence_count());
            self.slots = self.take_slots().await;
        }
        self.state = rank.running.add(self.sequences.len());
        self.due = Instant::now();
        self.decode_steps(1).await;
        Ok(())
    }

    /// Sleeps for `count` decode steps. A single step's length is fixed when it begins. Over several steps, the length
    /// follows changes in the batch and the prefills, so the stream interval does not affect how long a response takes.
    ///
    /// Records every step but the last in the metrics while it waits. Returns how many steps it has recorded, and the
    /// time up to which it has recorded them.
    async fn decode_steps(&mut self, count: usize) -> (usize, Instant) {
        let mut recorded = 0;
        let mut since = Instant::now();
        let mut from = self.due + self.due.elapsed().saturating_sub(MAX_CATCH_UP);
        let mut steps = count as f64;
        let due = loop {
            let batch = self.rank.running.changed();
            let prefill = self.rank.prefilling.changed();
            let step = self.step_time();
            let due = from + scaled(step, steps);
            if count == 1 || due <= Instant::now() {
                break due;
            }
            tokio::select! {
                biased;
                () = sleep_until(due) => break due,
                () = batch => {}
                () = prefill => {}
                () = sleep(MAX_METRICS_LAG) => {}
            }
            let now = Instant::now().min(due);
            steps -= (now - from).as_secs_f64() / step.as_secs_f64();
            from = now;
            let done = ((count as f64 - steps) as usize).min(count - 1);
            if done > recorded {
                self.record_steps(done - recorded, since);
                recorded = done;
                since = now;
            }
        };
        self.due = self.work_until(due).await;
        (recorded, since)
    }

    fn record_steps(&self, steps: usize, since: Instant) {
        let tokens = (steps * self.sequences.len()) as u64;
        let mut stats = lock(&self.rank.stats);
        stats.counters.output_tokens += tokens;
        stats.histograms.inter_token.observe(since.elapsed().as_secs_f64() / steps as f64, tokens);
    }

    /// The length of a decode step with the rank's current batch and prefill.
    fn step_time(&self) -> Duration {
        let shared = &self.connection.shared;
        let rank = &self.rank;
        let group = if shared.options.lockstep { &self.connection.process.ranks } else { std::slice::from_ref(rank) };
        let chunk = group.iter().map(|rank| rank.prefilling.get()).max().unwrap_or(0).min(PREFILL_CHUNK_TOKENS);
        let step = shared.options.token_time
            + scaled(shared.options.batch_time, rank.running.get().saturating_sub(1) as f64)
            + scaled(shared.options.prefill_time, chunk as f64 / 1_000.0);
        scaled(step, shared.faults_of(rank).slow)
    }

    /// Sleeps until `due`, and then for as long as the rank is paused. Returns the time at which the work counts as
    /// done: `due`, or the end of the pause if there was one.
    async fn work_until(&self, due: Instant) -> Instant {
        if due > Instant::now() {
            sleep_until(due).await;
        } else {
            // Yield even if there is no time to wait, so that other tasks can run.
            tokio::task::coop::consume_budget().await;
        }
        let was_paused = self.connection.shared.wait_while(Some(&self.rank), Faults::is_paused).await;
        if was_paused { Instant::now() } else { due }
    }
}

fn record_fetch(rank: &Rank, prompt: &Prompt, cached: usize, time: Duration) {
    let fetched = prompt.tokens.len() - cached;
    let mut stats = lock(&rank.stats);
    stats.counters.prompt_tokens += prompt.tokens.len() as u64;
    stats.counters.cached_tokens += cached as u64;
    stats.record_lookup(prompt.tokens.len(), cached);
    stats.counters.fetched_tokens += fetched as u64;
    stats.histograms.fetch_seconds.observe(time.as_secs_f64(), 1);
    stats.histograms.fetch_bytes.observe((fetched * KV_BYTES_PER_TOKEN) as f64, 1);
}
