//! The KV transfer times of each pair of engines, and which pairs are slow. Pairs use the same tracker as an agent's
//! paths.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use crate::base::core::Mono;
use crate::base::model::NodeName;
use crate::cores::health::{Handover, MeshTrack, Thresholds};
use crate::cores::routing::EngineId;

/// The maximum number of tracked pairs. Transfers of further pairs are not evaluated.
const MAX_PAIRS: usize = 16_384;
/// The least time to transfer the KV cache of one token, in microseconds: 128 KiB at 250 Gbit/s.
const MIN_TRANSFER_US: u64 = 4;
/// The smallest transfer that is measured, in tokens. The time of a smaller one is mostly latency.
const MIN_TRANSFER_TOKENS: u64 = 1_024;
/// A pair's measured transfer time expires after this many milliseconds, because an avoided pair gets no new samples.
const TRANSFER_EXPIRY_MS: u64 = 30_000;
/// One stall of an engine delays the transfers of all gateways. Their samples arrive within this many milliseconds of
/// each other, and count once.
const DEDUP_WINDOW_MS: u64 = 500;

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(crate) struct Paths {
    /// The path tracker of each prefill/decode pair. All ranks of two engines share one path.
    pairs: BTreeMap<(EngineId, EngineId), MeshTrack>,
    slow_pairs: BTreeSet<(EngineId, EngineId)>,
    /// The pairs that are slow or whose last transfer was, also if agents judge them. They get timed checks.
    doubted_pairs: BTreeSet<(EngineId, EngineId)>,
    /// For each pair: the time of its last transfer, and the EWMA of its microseconds per token.
    transfer_us: BTreeMap<(EngineId, EngineId), (Mono, f64)>,
    /// For each pair: when its last sample counted, and the gateway that timed it if that was another.
    last_samples: BTreeMap<(EngineId, EngineId), (Mono, Option<NodeName>)>,
}

impl Paths {
    pub(crate) fn slow_pairs(&self) -> impl Iterator<Item = &(EngineId, EngineId)> {
        self.slow_pairs.iter()
    }

    pub(crate) fn is_slow(&self, prefill: EngineId, decode: EngineId) -> bool {
        self.slow_pairs.contains(&(prefill, decode))
    }

    pub(crate) fn is_doubted(&self, prefill: EngineId, decode: EngineId) -> bool {
        self.doubted_pairs.contains(&(prefill, decode))
    }

    /// The time to transfer the KV cache of one token, in microseconds.
    pub(crate) fn transfer_us(&self, now: Mono, prefill: EngineId, decode: EngineId) -> u64 {
        let measured =
            self.transfer_us.get(&(prefill, decode)).filter(|(at, _)| now.ms_since(*at) < TRANSFER_EXPIRY_MS);
        measured.map_or(0, |(_, us)| us.min(1e6) as u64).max(MIN_TRANSFER_US)
    }

    /// Notes a pair's transfer that this gateway has timed, or `peer` has. Returns whether it counts.
    pub(crate) fn admit(&mut self, now: Mono, pair: (EngineId, EngineId), peer: Option<&NodeName>) -> bool {
        let counts = match self.last_samples.get(&pair) {
            Some((at, from)) => from.as_ref() == peer || now.ms_since(*at) >= DEDUP_WINDOW_MS,
            None => self.last_samples.len() < MAX_PAIRS,
        };
        if counts {
            self.last_samples.insert(pair, (now, peer.cloned()));
        }
        counts
    }

    /// Updates a pair's cost with the transfer of a prompt that has this many tokens.
    pub(crate) fn record_cost(&mut self, now: Mono, pair: (EngineId, EngineId), sample: &Handover, tokens: u64) {
        let transfer_us = &mut self.transfer_us;
        if tokens >= MIN_TRANSFER_TOKENS {
            // A lower bound: the path's minimum time, divided by all tokens, whether transferred or already cached.
            let us = sample.least_ms * 1e3 / tokens as f64;
            let before = transfer_us.get(&pair).filter(|(at, _)| now.ms_since(*at) < TRANSFER_EXPIRY_MS);
            transfer_us.insert(pair, (now, before.map_or(us, |(_, before)| before.midpoint(us))));
        }
    }

    /// Checks a pair's path for slowness with a transfer. If both engines have agents, the verdict is left to those.
    pub(crate) fn assess(
        &mut self,
        now: Mono,
        (pair, has_agents): ((EngineId, EngineId), bool),
        sample: &Handover,
        thresholds: &Thresholds,
    ) {
        let track = self.pairs.entry(pair).or_default();
        track.hand_over(thresholds, now, sample);
        let is_slow = track.settle_handovers(thresholds, now).is_degraded();
        self.slow_pairs.extend((is_slow && !has_agents).then_some(pair));
        self.doubted_pairs.extend((is_slow || track.is_last_handover_slow(thresholds)).then_some(pair));
    }

    /// Re-evaluates the slow pairs. One that gets no new samples recovers when its old ones expire.
    pub(crate) fn refresh(&mut self, now: Mono, thresholds: &Thresholds) {
        let Self { pairs, slow_pairs, doubted_pairs, .. } = self;
        doubted_pairs.retain(|pair| {
            let Some(track) = pairs.get_mut(pair) else { return false };
            let is_slow = track.settle_handovers(thresholds, now).is_degraded();
            if !is_slow {
                slow_pairs.remove(pair);
            }
            is_slow || track.is_last_handover_slow(thresholds)
        });
    }

    pub(crate) fn forget(&mut self, id: EngineId) {
        let is_kept = |(prefill, decode): &(EngineId, EngineId)| *prefill != id && *decode != id;
        self.pairs.retain(|pair, _| is_kept(pair));
        self.slow_pairs.retain(is_kept);
        self.doubted_pairs.retain(is_kept);
        self.transfer_us.retain(|pair, _| is_kept(pair));
        self.last_samples.retain(|pair, _| is_kept(pair));
    }
}
