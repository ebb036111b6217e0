//! Outlier detection, for the gray failures that the gateway can see by itself: ranks with slow tokens, silent ranks,
//! and pairs of engines with slow transfers. Ranks are compared with those that serve the same model.

use std::collections::BTreeMap;
use std::sync::Arc;

use super::median::lower_median;
use super::silence::Silence;
use super::{Contact, EndpointId, Engine, EngineId, Fleet};
use crate::base::core::Mono;
use crate::base::model::{NodeName, Role};
use crate::cores::health::Handover;

/// A token time must exceed the median by at least this to count as slow, in milliseconds. Less is timer noise.
const MIN_EXCESS_MS: f64 = 5.0;
/// A moderate slowdown counts once it has lasted this many milliseconds. A larger batch, or prompts that take longer
/// than expected, cause shorter slowdowns.
const MIN_SLOW_MS: u64 = 3_000;
/// A slowdown of this many times the threshold counts at once.
const SEVERE_FACTOR: f64 = 1.5;
/// Up to this many engines, slowdowns are recomputed on every status. Larger fleets wait for the next upkeep.
const MAX_ENGINES_FOR_EAGER_REFRESH: usize = 32;

impl Fleet {
    pub(super) fn on_token_times_changed(&mut self) {
        self.slowness.is_stale = true;
        if self.engines.len() <= MAX_ENGINES_FOR_EAGER_REFRESH {
            self.compare_token_times();
        }
    }

    pub(super) fn refresh_slowness(&mut self, now: Mono) {
        self.compare_token_times();
        self.slowness.refresh_pairs(now);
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

    /// Updates which endpoints are silent. `since` is the time of the last call.
    pub(super) fn refresh_silence(&mut self, now: Mono, since: Mono) {
        for rank in self.engines.iter_mut().flat_map(|engine| &mut engine.endpoints) {
            rank.silence.advance(now, since, rank.is_generating);
        }
        let ranks = self.engines.iter().flat_map(|engine| engine.ranks().map(move |rank| (engine, rank)));
        let suspects = ranks.filter(|(_, (_, rank))| rank.silence.is_suspect());
        let verdicts: Vec<_> =
            suspects.map(|(engine, (id, rank))| (id, self.is_silent(engine, &rank.silence))).collect();
        for (id, is_silent) in verdicts {
            if let Some(rank) = self.endpoint_mut(id) {
                rank.silence.set_silent(now, is_silent);
            }
        }
    }

    fn is_silent(&self, engine: &Engine, own: &Silence) -> bool {
        let peers = self.peers_of(engine).chain([engine]).flat_map(|peer| &peer.endpoints);
        own.is_silent_among(peers.map(|rank| &rank.silence))
    }

    /// Records a KV transfer: updates the pair's cost, and checks its path for slowness unless agents do that.
    /// `peer` is the gateway that timed it, if that is another.
    pub(in crate::cores::routing) fn record_transfer(
        &mut self,
        now: Mono,
        (prefill, decode): (&NodeName, &NodeName),
        sample: &Handover,
        peer: Option<&NodeName>,
    ) {
        let Some(pair) = self.id_of(prefill).zip(self.id_of(decode)) else { return };
        let tokens = self.load(decode).and_then(|load| sample.bytes.checked_div(load.bytes_per_token)).unwrap_or(0);
        let has_agents = [pair.0, pair.1].iter().all(|id| self.engine(*id).and_then(Engine::live_agent).is_some());
        if !self.slowness.admit(now, pair, peer) {
            return;
        }
        self.slowness.record_cost(now, pair, sample, tokens);
        if !has_agents {
            self.slowness.assess(now, pair, sample);
        }
    }

    /// The names of the prefill and the decode engine of each slow pair.
    pub(crate) fn slow_pairs(&self) -> impl Iterator<Item = (&NodeName, &NodeName)> {
        let name = |id: &EngineId| Some(&self.engine(*id)?.contact.name);
        self.slowness.slow_pairs().filter_map(move |(prefill, decode)| name(prefill).zip(name(decode)))
    }

    /// The ranks that need a trial request, each with a model to ask for: those that accept aggregated requests and are
    /// either silent, or slow and idle.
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
