//! Decides which ranks are slow, by comparing their times per token with those of the ranks with the same model.
//!
//! The times exclude the stalls that prompts cause (`engines/rates.rs`). Agents follow this judgement, which they get
//! as a part of each host's cost.

use std::collections::BTreeMap;

use seam_cores::health::Thresholds;
use seam_engines::{Load, Pauses, TOKEN_TIME_HOLDS_MS};
use seam_types::core::Mono;
use seam_types::model::Role;
use serde::{Deserialize, Serialize};

use crate::engines::{Engine, Engines, lower_median};

/// A token time must differ from the median by at least this, in milliseconds. Less is timer noise.
const MIN_EXCESS_MS: f64 = 5.0;
/// A rank counts as slow once its slowdown has lasted this many milliseconds. It counts as slow at once if the slowdown
/// reaches `SEVERE_FACTOR` times the threshold.
const MIN_SLOW_MS: u64 = 3_000;
const SEVERE_FACTOR: f64 = 1.5;
/// The load at which a healthy engine's step is assumed to take twice as long, given as a number of running requests
/// and as a share of KV memory in use. Either one is enough.
const DOUBLING_LOAD: (f64, f64) = (32.0, 0.33);

/// A rank pays for its pauses if they cost this many times as much as the median rank's. Smaller differences are chance.
const PAUSE_FACTOR: f64 = 2.0;

/// One rank's time per token, and how it compares.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct Speed {
    ms: Option<f64>,
    /// See [`RankStatus::tokens_per_step`](seam_engines::RankStatus::tokens_per_step).
    pub(crate) tokens_per_step: Option<f64>,
    #[serde(default)]
    pub(crate) pauses: Option<Pauses>,
    /// The cost of its pauses, in microseconds; 0 unless it pauses far more than its peers.
    #[serde(default)]
    pub(crate) pause_cost_us: u64,
    measured_at: Mono,
    /// The factor by which the load at `measured_at` would slow down a healthy rank.
    strain: f64,
    /// The value of `strain` when the current value of `ms` was first reported. `strain` does not fall below it. An
    /// engine repeats an old `ms` while prefills prevent a new measurement, and that `ms` must not be judged against a
    /// lighter load than it was measured under.
    first_strain: f64,
    slowdown: Option<f64>,
    /// The time at which `slowdown` rose above the threshold.
    slow_since: Option<Mono>,
    is_slow: bool,
    /// The end time and the time per token of the most recent streams. Used if the engine reports no time per token.
    streams: [Option<(Mono, f64)>; 3],
}

impl Speed {
    pub(crate) fn record_stream(&mut self, now: Mono, ms: f64) {
        self.streams = [Some((now, ms)), self.streams[0], self.streams[1]];
    }

    /// The token time of the fastest recent stream. The fastest is used because a single slow stream may just have had
    /// a slow client.
    pub(crate) fn of_streams(&self, now: Mono) -> Option<f64> {
        let [Some((at, _)), Some(_), _] = self.streams else { return None };
        let fastest = self.streams.iter().flatten().map(|(_, ms)| *ms).reduce(f64::min);
        if now.ms_since(at) < TOKEN_TIME_HOLDS_MS { fastest } else { None }
    }

    /// Records a load report. `responses` is the gateway's own count, which is used if the engine reports no load.
    pub fn report(&mut self, now: Mono, load: &Load, responses: u32, is_generating: bool) {
        let running = if load.is_read { load.running } else { load.running.max(responses) };
        let strain = 1.0 + (f64::from(running) / DOUBLING_LOAD.0).max(load.kv_use() / DOUBLING_LOAD.1);
        // Ignore an unchanged time per token if the engine is not generating. An idle engine repeats its last value,
        // which was measured under an earlier load.
        if std::mem::replace(&mut self.ms, load.token_time_ms) != load.token_time_ms {
            // If nothing is running, keep the previous strain, because the measured requests may have just ended.
            self.first_strain = if running == 0 { self.strain.max(1.0) } else { strain };
        } else if !is_generating {
            return;
        }
        self.strain = self.first_strain.max(strain);
        self.measured_at = now;
    }

    /// The rank's time per token divided by the time expected of it; 1 if unknown. The expected time is the median of
    /// the model's ranks, raised if this rank has a higher load than they do.
    #[inline]
    pub fn slowdown(&self) -> f64 {
        self.slowdown.unwrap_or(1.0)
    }

    /// If the rank is slow, returns its actual and its expected milliseconds per token.
    #[inline]
    pub(crate) fn if_slow(&self) -> Option<(f64, f64)> {
        if self.is_slow { self.ms.map(|ms| (ms, ms / self.slowdown())) } else { None }
    }

    /// The time that a new response is expected to wait for the rank's pauses, in microseconds.
    fn pause_us(&self) -> u64 {
        self.pauses.map_or(0, |it| 1_000 * u64::from(it.ms) * u64::from(it.percent) / 100)
    }

    pub(crate) fn tokens_per_step(&self) -> f64 {
        self.tokens_per_step.unwrap_or(1.0).max(1.0)
    }

    /// Updates the rank's slowdown. `usual` holds the medians of the time per token, the time per step, the strain
    /// and the wait for pauses.
    fn compare(&mut self, usual: Option<[f64; 4]>, threshold: f64) {
        let usual_pause_us = usual.map_or(0.0, |[.., us]| us);
        self.pause_cost_us = if self.pause_us() as f64 > PAUSE_FACTOR * usual_pause_us { self.pause_us() } else { 0 };
        self.slowdown = self.ms.zip(usual).map(|(ms, [usual_ms, usual_step_ms, usual_strain, _])| {
            // Raise the expected time per token if this rank gets fewer tokens per step than usual. With speculative
            // decoding, text that is hard to predict takes more steps even on a healthy rank.
            let usual_ms = usual_ms.max(usual_step_ms / self.tokens_per_step());
            let expected_ms = ms.clamp(usual_ms, usual_ms * (self.strain / usual_strain).max(1.0));
            if (ms - expected_ms).abs() < MIN_EXCESS_MS { 1.0 } else { ms / expected_ms }
        });
        let is_degraded = self.slowdown() > 1.0 && self.slowdown() >= threshold;
        self.slow_since = if is_degraded { self.slow_since.or(Some(self.measured_at)) } else { None };
        let has_lasted = self.slow_since.is_some_and(|since| self.measured_at.ms_since(since) >= MIN_SLOW_MS);
        self.is_slow = is_degraded && (self.is_slow || has_lasted || self.slowdown() >= threshold * SEVERE_FACTOR);
    }
}

/// Compares each decoding rank with the median of all ranks that serve the same model.
pub(super) fn compare(engines: &mut Engines, thresholds: &Thresholds) {
    fn pool(engine: &Engine) -> Option<&str> {
        if engine.has_role(Role::Decode) && engine.is_up() && engine.is_watched() { engine.base_model() } else { None }
    }
    let mut pools: BTreeMap<&str, Vec<[f64; 4]>> = BTreeMap::new();
    for (engine, pool) in engines.iter().filter_map(|engine| Some((engine, pool(engine)?))) {
        // A median of zero would count as unknown.
        let figures = |speed: &Speed| {
            speed.ms.map(|ms| [ms, ms * speed.tokens_per_step(), speed.strain, speed.pause_us().max(1) as f64])
        };
        pools.entry(pool).or_default().extend(engine.endpoints.iter().filter_map(|rank| figures(&rank.speed)));
    }
    let medians_of = |all: Vec<[f64; 4]>| {
        let median = |figure: fn(&[f64; 4]) -> f64| lower_median(all.iter().map(figure).collect());
        Some([median(|it| it[0])?, median(|it| it[1])?, median(|it| it[2])?, median(|it| it[3])?])
    };
    let medians: BTreeMap<&str, _> = pools.into_iter().map(|(pool, all)| (pool, medians_of(all))).collect();
    let medians: Vec<_> = engines.iter().map(|engine| *medians.get(pool(engine)?)?).collect();
    for (engine, usual) in engines.iter_mut().zip(medians) {
        engine.endpoints.iter_mut().for_each(|rank| rank.speed.compare(usual, thresholds.token_time_degraded));
    }
}
