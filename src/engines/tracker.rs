//! Turns successive polls of an engine into its status, rank by rank.

use std::collections::BTreeMap;

use seam_types::core::{Mono, Now};

use super::rates::{self, RecentRates};
use super::{EngineMetrics, EngineStatus, Health, Load, Model, RankStatus, State};

const NO_METRICS: &str = "GET /metrics has no request counts: start the engine without --disable-log-stats, and make \
    sure that the URL names the engine itself, not a proxy";
const STALE_METRICS: &str = "it answers requests, but its metrics do not change; its load is unknown";
const FINISHING: &str = "it is stopping or paused, and may finish the requests that it has";
const NO_CONNECTOR: &str = "its metrics show no NixlConnector, so it gets no split requests: start it with \
    --kv-transfer-config, or name another connector in engine.connector";
/// An engine counts as dead after this many timeouts in a row.
const MAX_TIMEOUTS: u32 = 3;
/// After this many polls in a row without metrics, the last metrics expire.
const MAX_MISSED_METRICS: u32 = 3;
/// The extra time, in milliseconds, before a rank that has only waiting requests counts as stuck. Such requests may
/// just be waiting for a KV cache that has expired.
const KV_EXPIRY_MS: u64 = 60_000;
/// The KV size of a token is estimated once this many tokens have been transferred.
const MIN_TRANSFERRED_TOKENS: f64 = 512.0;
/// The estimated KV size of a token is replaced when it is off by more than this fraction.
const ESTIMATE_TOLERANCE: f64 = 0.02;

/// The configured limits of an engine.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Limits {
    /// A rank is stuck after running requests for this long without progress, in milliseconds.
    pub stuck_after_ms: u64,
    /// Bytes of KV cache per token, until they are measured.
    pub bytes_per_token: u64,
    /// The limit on requests over all ranks; 0 means none.
    pub max_sessions: u32,
}

/// The result of one poll of an engine.
#[derive(Clone, Debug, PartialEq)]
pub struct Poll {
    /// The result of the health check.
    pub health: Health,
    /// The metrics of each rank, by ascending global rank. Empty if the engine reported none.
    pub ranks: Vec<(u32, EngineMetrics)>,
    /// The engine's models; `None` if this poll did not list them.
    pub models: Option<Vec<Model>>,
}

/// The last time that a rank made progress or had nothing to do.
#[derive(Clone, Copy, Debug)]
struct Progress {
    at: Mono,
    work: f64,
    was_running: bool,
}

/// The history of one rank.
#[derive(Clone, Debug, Default)]
struct RankTracker {
    progress: Option<Progress>,
    rates: RecentRates,
}

/// Derives an engine's status from its polls.
#[derive(Clone, Debug)]
pub struct StatusTracker {
    status: EngineStatus,
    ranks: Vec<RankTracker>,
    total_rates: RecentRates,
    has_measured_token_size: bool,
    timeouts: u32,
    missed_metrics: u32,
    /// The total `work` of the last metrics.
    work: f64,
    /// The engine has served a trial request while `work` stayed the same, so its metrics are stale.
    is_stale: bool,
    /// The position of the rank that has a trial request, and `work` before the trial.
    trial: Option<(usize, f64)>,
}

impl StatusTracker {
    /// Starts from a `status` that holds the engine's configured properties.
    pub fn new(status: EngineStatus) -> Self {
        let total_rates = RecentRates::default();
        Self {
            status,
            ranks: Vec::new(),
            total_rates,
            has_measured_token_size: false,
            timeouts: 0,
            missed_metrics: 0,
            work: 0.0,
            is_stale: false,
            trial: None,
        }
    }

    pub fn status(&self) -> &EngineStatus {
        &self.status
    }

    /// Returns the position of a stuck rank to send a trial request to. The rank keeps counting as stuck until
    /// [`end_trial`](Self::end_trial), because merely admitting the trial request would otherwise look like progress.
    pub fn begin_trial(&mut self) -> Option<usize> {
        let rank = self.status.ranks.iter().position(|rank| rank.state == State::Stuck)?;
        self.trial = Some((rank, self.work));
        Some(rank)
    }

    /// Ends a trial. If the request was served but the metrics did not change, the metrics are stale, and are ignored
    /// until they change.
    pub fn end_trial(&mut self, is_answered: bool) {
        if self.trial.take().is_some_and(|(_, work)| is_answered && work == self.work) {
            self.is_stale = true;
            self.reset();
        }
    }

    /// Takes the result of a poll, and returns the new status.
    pub fn update(&mut self, now: Now, limits: Limits, poll: Poll) -> &EngineStatus {
        let Poll { health, mut ranks, models } = poll;
        if !ranks.is_empty() {
            let work = ranks.iter().map(|(_, metrics)| metrics.work).sum();
            self.is_stale &= std::mem::replace(&mut self.work, work) == work;
            ranks.retain(|_| !self.is_stale);
        }
        let timed_out = matches!(health, Health::Late(_));
        self.timeouts = if timed_out { self.timeouts.saturating_add(1) } else { 0 };
        self.status.is_late = false;
        if timed_out && self.timeouts < MAX_TIMEOUTS && !self.status.state.is_down() {
            return &self.status;
        }
        self.status.is_late = timed_out;
        if let Some(models) = models {
            self.set_models(models);
        }
        if !self.has_measured_token_size {
            self.status.load.bytes_per_token = limits.bytes_per_token;
        }
        let was_serving = std::mem::take(&mut self.status.is_finishing) || self.status.state == State::Up;
        self.missed_metrics = if ranks.is_empty() { self.missed_metrics.saturating_add(1) } else { 0 };
        self.status.stuck_after_ms = Some(limits.stuck_after_ms);
        let (state, detail) = match health {
            Health::Broken(error) if was_serving && !ranks.is_empty() => {
                self.status.is_finishing = self.add_metrics(now.mono, limits, &ranks).0 == State::Up;
                let has_requests = self.status.is_finishing && self.status.load.requests() > 0;
                (State::Dead, if has_requests { format!("{FINISHING} ({error})") } else { error })
            }
            Health::Broken(error) | Health::Late(error) => {
                self.reset();
                self.status.ranks.iter_mut().for_each(|rank| rank.state = State::Dead);
                (State::Dead, error)
            }
            Health::Well if ranks.is_empty() => {
                // Forget the last load, or an engine that was full when its metrics stopped would count as full
                // forever.
                if self.missed_metrics >= MAX_MISSED_METRICS {
                    self.reset();
                }
                self.status.ranks.iter_mut().for_each(|rank| rank.state = State::Up);
                (State::Up, if self.is_stale { STALE_METRICS } else { NO_METRICS }.to_owned())
            }
            Health::Well => self.add_metrics(now.mono, limits, &ranks),
        };
        self.share_limits(limits.max_sessions, !ranks.is_empty());
        if state != self.status.state {
            self.status.since_ms = now.wall_ms;
        }
        self.status.state = state;
        self.status.detail = detail;
        &self.status
    }

    /// Stores the model list. Engines set `created` to the time of each request, so the first value seen is kept.
    fn set_models(&mut self, mut models: Vec<Model>) {
        let known: BTreeMap<&str, u64> = self.status.models.iter().map(|it| (it.id.as_str(), it.created)).collect();
        for model in &mut models {
            if let Some(created) = known.get(model.id.as_str()) {
                model.created = *created;
            }
        }
        self.status.models = models;
    }

    /// Forgets the load and its history.
    pub fn reset(&mut self) {
        self.ranks.clear();
        self.status.steps_together = false;
        self.total_rates = RecentRates::default();
        let clear = |load: &mut Load| {
            load.running = 0;
            load.waiting = 0;
            load.token_time_ms = None;
            load.fetch_ms = None;
            load.kv_tokens_free = load.kv_tokens;
        };
        clear(&mut self.status.load);
        for rank in &mut self.status.ranks {
            rank.is_generating = false;
            rank.queued = None;
            rank.fetching = None;
            rank.pauses = None;
            clear(&mut rank.load);
        }
    }

    fn add_metrics(&mut self, now: Mono, limits: Limits, ranks: &[(u32, EngineMetrics)]) -> (State, String) {
        let total = EngineMetrics::sum(ranks.iter().map(|(_, metrics)| metrics));
        self.status.aggregated_only = total.keeps_kv;
        self.status.transfer_failures = total.transfer_failures;
        self.status.fetched_bytes = total.fetched_bytes as u64;
        self.measure_token_size(&total);
        self.total_rates.add(now, &total);
        self.status.load = load(now, &total, &self.total_rates, self.status.load.bytes_per_token);
        if self.ranks.len() != ranks.len() {
            self.ranks = vec![RankTracker::default(); ranks.len()];
        }
        let all = self.ranks.iter_mut().zip(ranks).map(|(tracker, (_, metrics))| (&mut tracker.rates, metrics));
        rates::add_to_ranks(now, all, &mut self.status.steps_together);
        self.status.ranks.clear();
        let mut first_problem = None;
        for ((id, metrics), tracker) in ranks.iter().zip(&mut self.ranks) {
            let is_on_trial = self.trial.is_some_and(|(rank, _)| rank == self.status.ranks.len());
            let unanswered = || is_on_trial.then(|| (State::Stuck, "it has not answered a trial request".to_owned()));
            let problem = tracker.problem(now, limits, metrics).or_else(unanswered);
            let state = problem.as_ref().map_or(State::Up, |(state, _)| *state);
            let load = load(now, metrics, &tracker.rates, self.status.load.bytes_per_token);
            let queued = metrics.queued;
            let is_generating = tracker.rates.is_generating();
            let offload_tokens = metrics.offload_tokens;
            let prefills = Some(metrics.prefills).filter(|it| it.prompts > 0);
            self.status.ranks.push(RankStatus {
                id: *id,
                state,
                load,
                queued,
                is_generating,
                tokens_per_step: tracker.rates.tokens_per_step(),
                offload_tokens,
                hit_alignment: metrics.hit_alignment,
                prefills,
                fetching: metrics.fetching,
                fetches: metrics.fetches(tracker.rates.long_step_ms),
                pauses: tracker.rates.pauses(now),
                decoded_tokens: Some(metrics.token_count as u64).filter(|tokens| *tokens > 0),
            });
            first_problem = first_problem.or(problem.map(|problem| (id, problem)));
        }
        match first_problem {
            Some((id, (state, detail))) if self.status.ranks.iter().any(|rank| rank.state == State::Up) => {
                (State::Up, format!("rank {id} is {}: {detail}", state.as_str()))
            }
            Some((_, problem)) => problem,
            None => (State::Up, if total.keeps_kv { NO_CONNECTOR.to_owned() } else { String::new() }),
        }
    }

    fn share_limits(&mut self, max_sessions: u32, has_metrics: bool) {
        self.status.set_session_limit(max_sessions);
        self.status.load.is_read = has_metrics;
        for rank in &mut self.status.ranks {
            rank.load.is_read = has_metrics;
        }
    }

    fn measure_token_size(&mut self, total: &EngineMetrics) {
        if total.fetched_tokens < MIN_TRANSFERRED_TOKENS || total.fetched_bytes < total.fetched_tokens {
            return;
        }
        let measured = total.fetched_bytes / total.fetched_tokens;
        let known = self.status.load.bytes_per_token as f64;
        if !self.has_measured_token_size || (measured - known).abs() > known * ESTIMATE_TOLERANCE {
            self.status.load.bytes_per_token = measured as u64;
            self.has_measured_token_size = true;
        }
    }
}

fn load(now: Mono, metrics: &EngineMetrics, rates: &RecentRates, bytes_per_token: u64) -> Load {
    Load {
        running: metrics.running,
        waiting: metrics.waiting,
        kv_tokens: metrics.kv_tokens,
        kv_tokens_free: metrics.kv_tokens_free,
        bytes_per_token,
        token_time_ms: rates.token_time_ms(now),
        fetch_ms: rates.fetch_ms(),
        ..Load::default()
    }
}

impl RankTracker {
    /// Records the rank's progress. If the rank is not up, returns its state and the reason.
    fn problem(&mut self, now: Mono, limits: Limits, metrics: &EngineMetrics) -> Option<(State, String)> {
        if metrics.asleep {
            self.progress = None;
            return Some((State::Asleep, "it is in sleep mode".to_owned()));
        }
        let requests = metrics.running.saturating_add(metrics.waiting);
        let is_running = metrics.running > 0;
        // Starting a request that had only waited is progress too.
        let is_stalled =
            |last: &Progress| last.work == metrics.work && requests > 0 && (last.was_running || !is_running);
        let fresh = Progress { at: now, work: metrics.work, was_running: is_running };
        let stalled_ms = now.ms_since(self.progress.insert(self.progress.filter(is_stalled).unwrap_or(fresh)).at);
        let timeout_ms = limits.stuck_after_ms + if is_running { 0 } else { KV_EXPIRY_MS };
        (stalled_ms >= timeout_ms)
            .then(|| (State::Stuck, format!("no progress on {requests} requests for {} s", stalled_ms / 1_000)))
    }
}

#[cfg(test)]
mod tests;
