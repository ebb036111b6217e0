//! Gray failures that the gateway can see by itself: ranks with slow tokens, and pairs of engines with slow transfers.
//!
//! Both use the thresholds of `[policy]`, and pairs use the same tracker as an agent's paths.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use serde::{Deserialize, Serialize};

use super::{Contact, EndpointId, Engine, EngineId, Fleet};
use crate::base::core::Mono;
use crate::base::model::{NodeName, Role};
use crate::cores::health::{Handover, MeshTrack, Thresholds};

/// A token time must exceed the median by at least this to count as slow, in milliseconds. Less is timer noise.
const MIN_EXCESS_MS: f64 = 5.0;
/// A moderate slowdown counts once it has lasted this many milliseconds. A larger batch, or prompts that take longer
/// than expected, cause shorter slowdowns.
const MIN_SLOW_MS: u64 = 3_000;
/// A slowdown of this many times the threshold counts at once.
const SEVERE_FACTOR: f64 = 1.5;
/// Up to this many engines, slowdowns are recomputed on every status. Larger fleets wait for the next upkeep.
const MAX_ENGINES_FOR_EAGER_REFRESH: usize = 32;
/// The maximum number of tracked pairs. Transfers of further pairs are not evaluated.
const MAX_PAIRS: usize = 16_384;
/// The least time to transfer the KV cache of one token, in microseconds: 128 KiB at 250 Gbit/s.
const MIN_TRANSFER_US: u64 = 4;
/// The time of a transfer with fewer tokens is mostly latency.
const MIN_TRANSFER_TOKENS: u64 = 1_024;
/// A pair's measured transfer time expires after this many milliseconds, because an avoided pair gets no new samples.
const TRANSFER_EXPIRY_MS: u64 = 30_000;

/// The lower median, if it is positive: if half of the endpoints are fast, the others could be too.
pub(super) fn lower_median(mut values: Vec<f64>) -> Option<f64> {
    let middle = values.len().checked_sub(1)? / 2;
    Some(*values.select_nth_unstable_by(middle, f64::total_cmp).1).filter(|median| *median > 0.0)
}

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(super) struct Slowness {
    pub(super) thresholds: Thresholds,
    /// A token time has changed since the slowdowns were computed.
    is_stale: bool,
    /// By prefill and decode engine. All ranks of two engines share their path.
    pairs: BTreeMap<(EngineId, EngineId), MeshTrack>,
    slow_pairs: BTreeSet<(EngineId, EngineId)>,
    /// For each pair: the time of its last transfer, and the EWMA of its microseconds per token.
    transfer_us: BTreeMap<(EngineId, EngineId), (Mono, f64)>,
}

impl Slowness {
    pub(super) fn has_slow_pairs(&self) -> bool {
        !self.slow_pairs.is_empty()
    }

    pub(super) fn is_slow_pair(&self, prefill: EngineId, decode: EngineId) -> bool {
        self.slow_pairs.contains(&(prefill, decode))
    }

    /// The time to transfer the KV cache of one token, in microseconds.
    pub(super) fn transfer_us(&self, now: Mono, prefill: EngineId, decode: EngineId) -> u64 {
        let measured =
            self.transfer_us.get(&(prefill, decode)).filter(|(at, _)| now.ms_since(*at) < TRANSFER_EXPIRY_MS);
        measured.map_or(0, |(_, us)| us.min(1e6) as u64).max(MIN_TRANSFER_US)
    }

    pub(super) fn forget(&mut self, id: EngineId) {
        self.pairs.retain(|(prefill, decode), _| *prefill != id && *decode != id);
        self.slow_pairs.retain(|pair| self.pairs.contains_key(pair));
        self.transfer_us.retain(|pair, _| self.pairs.contains_key(pair));
    }
}

impl Fleet {
    pub(super) fn on_token_times_changed(&mut self) {
        self.slowness.is_stale = true;
        if self.engines.len() <= MAX_ENGINES_FOR_EAGER_REFRESH {
            self.compare_token_times();
        }
    }

    /// A slow pair gets no new samples, so it recovers when its old ones expire.
    pub(super) fn refresh_slowness(&mut self, now: Mono) {
        self.compare_token_times();
        let Slowness { thresholds, pairs, slow_pairs, .. } = &mut self.slowness;
        slow_pairs.retain(|pair| {
            pairs.get_mut(pair).is_some_and(|track| track.settle_handovers(thresholds, now).is_degraded())
        });
    }

    /// Compares each decoding rank with the median of all ranks that serve the same model.
    fn compare_token_times(&mut self) {
        if !std::mem::take(&mut self.slowness.is_stale) {
            return;
        }
        fn pool(engine: &Engine) -> Option<&str> {
            engine.base_model().filter(|_| engine.has_role(Role::Decode) && engine.is_up() && engine.is_watched())
        }
        let mut times: BTreeMap<&str, Vec<f64>> = BTreeMap::new();
        for (engine, pool) in self.engines.iter().filter_map(|engine| Some((engine, pool(engine)?))) {
            times.entry(pool).or_default().extend(engine.endpoints.iter().filter_map(|rank| rank.token_time.ms()));
        }
        let medians: BTreeMap<&str, _> = times.into_iter().map(|(pool, times)| (pool, lower_median(times))).collect();
        let medians: Vec<Option<f64>> = self.engines.iter().map(|engine| *medians.get(pool(engine)?)?).collect();
        for (engine, median) in self.engines.iter_mut().zip(medians) {
            for rank in &mut engine.endpoints {
                let times = rank.token_time.ms().zip(median);
                rank.slowdown =
                    times.map(|(own, median)| if (own - median).abs() < MIN_EXCESS_MS { 1.0 } else { own / median });
                let exceeds = |threshold| rank.slowdown.is_some_and(|ratio| ratio > 1.0 && ratio >= threshold);
                let (at, thresholds) = (rank.token_time.measured_at(), &self.slowness.thresholds);
                let (is_degraded, is_severe) =
                    (exceeds(thresholds.token_time_degraded), exceeds(thresholds.token_time_degraded * SEVERE_FACTOR));
                rank.slow_since = rank.slow_since.or(at).filter(|_| is_degraded);
                let has_lasted = at.zip(rank.slow_since).is_some_and(|(at, since)| at.ms_since(since) >= MIN_SLOW_MS);
                rank.is_slow = is_degraded && (rank.is_slow || is_severe || has_lasted);
            }
        }
    }

    /// Updates the cost of a pair, and judges its path unless agents do.
    pub(in crate::cores::routing) fn record_transfer(
        &mut self,
        now: Mono,
        prefill: &NodeName,
        decode: &NodeName,
        sample: &Handover,
    ) {
        let Some(pair) = self.id_of(prefill).zip(self.id_of(decode)) else { return };
        let tokens = self.load(decode).and_then(|load| sample.bytes.checked_div(load.bytes_per_token)).unwrap_or(0);
        let has_agents = [pair.0, pair.1].iter().all(|id| self.engine(*id).and_then(Engine::live_agent).is_some());
        let Slowness { thresholds, pairs, slow_pairs, transfer_us, .. } = &mut self.slowness;
        if pairs.len() < MAX_PAIRS || pairs.contains_key(&pair) {
            if tokens >= MIN_TRANSFER_TOKENS {
                // A lower bound: the path's minimum time, divided by all tokens, whether transferred or already cached.
                let us = sample.least_ms * 1e3 / tokens as f64;
                let before = transfer_us.get(&pair).filter(|(at, _)| now.ms_since(*at) < TRANSFER_EXPIRY_MS);
                transfer_us.insert(pair, (now, before.map_or(us, |(_, before)| before.midpoint(us))));
            }
            let track = pairs.entry(pair).or_default();
            if has_agents {
                return;
            }
            track.hand_over(thresholds, now, sample);
            if track.settle_handovers(thresholds, now).is_degraded() {
                slow_pairs.insert(pair);
            }
        }
    }

    /// The names of the prefill and the decode engine of each slow pair.
    pub(crate) fn slow_pairs(&self) -> impl Iterator<Item = (&NodeName, &NodeName)> {
        let name = |id: &EngineId| Some(&self.engine(*id)?.contact.name);
        self.slowness.slow_pairs.iter().filter_map(move |(prefill, decode)| name(prefill).zip(name(decode)))
    }

    /// The ranks that are silent, or slow and idle, and accept aggregated requests; each with a model that it serves.
    pub(crate) fn ranks_to_try(&self) -> Vec<(EndpointId, Arc<Contact>, Option<u32>, String)> {
        let mut found = Vec::new();
        for engine in self.engines.iter().filter(|engine| engine.is_available() && engine.status.serves_aggregated()) {
            let Some(model) = engine.status.models.first() else { continue };
            for (id, _) in
                engine.ranks().filter(|(_, rank)| rank.silence.is_silent() || rank.is_slow && rank.requests() == 0)
            {
                let rank = (engine.endpoints.len() > 1).then_some(id.rank.into());
                found.push((id, engine.contact.clone(), rank, model.id.clone()));
            }
        }
        found
    }
}
