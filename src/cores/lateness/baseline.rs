//! Judges transfers that have ended, and learns from them.

use std::collections::BTreeMap;

use seam_types::core::Mono;
use serde::{Deserialize, Serialize};

use super::{
    Delay, Delays, Lateness, Limit, MAX_PAIRS, MEMORY, Margin, OWN_SAMPLES, Reference, Samples, Size, UsualSample,
};

/// The interval at which the noise is measured again, in milliseconds.
const REFRESH_MS: u64 = 2_000;

/// A transfer that has ended. Times are in milliseconds.
#[derive(Clone, Debug)]
pub struct Timed<E> {
    /// The sending and the receiving engine, each with its rank.
    pub ends: [(E, u16); 2],
    /// The size of the whole prompt, all of which may have been transferred.
    pub size: Size,
    /// The tokens that certainly were.
    pub new_tokens: u64,
    pub took_ms: u64,
    /// The part of `took_ms` that the decode engine's own steps can explain.
    pub steps_ms: u64,
}

impl<E: Clone> Timed<E> {
    fn pair(&self) -> (E, E) {
        let [(from, _), (to, _)] = &self.ends;
        (from.clone(), to.clone())
    }
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
struct Past<E> {
    samples: Samples<E>,
    added_at: Mono,
}

/// The transfers of comparable pairs of engines, such as those of one model. `E` identifies an engine.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Baseline<E: Ord> {
    pairs: BTreeMap<(E, E), Past<E>>,
    all: Samples<E>,
    delays: Delays<E>,
    refreshed_at: Mono,
}

impl<E: Ord> Default for Baseline<E> {
    fn default() -> Self {
        Self {
            pairs: BTreeMap::new(),
            all: Samples::default(),
            delays: Delays::default(),
            refreshed_at: Mono::default(),
        }
    }
}

impl<E: Ord + Clone> Baseline<E> {
    /// The limit of the transfer if it had this size, without the engine's steps.
    pub fn limit(&self, transfer: &Timed<E>, size: Size) -> Limit {
        let pair = transfer.pair();
        let own_ms = self.pairs.get(&pair).and_then(|past| past.samples.own_ms(size));
        let margin = Margin { noise: self.delays.noise(), steps_ms: transfer.steps_ms };
        Limit::of(own_ms, self.all.peers_ms(&pair, size), None, margin)
    }

    /// Judges a transfer, and returns the limit that it had. A transfer on a path that `is_gray` does not count as
    /// noise.
    pub fn judge(&mut self, now: Mono, transfer: &Timed<E>, is_gray: bool) -> (Lateness, Limit) {
        if now.ms_since(self.refreshed_at) >= REFRESH_MS {
            self.refreshed_at = now;
            self.delays.refresh(now);
        }
        let Timed { size, new_tokens, took_ms, steps_ms, .. } = *transfer;
        let limit = self.limit(transfer, size);
        let moved = Size { tokens: new_tokens, ..size };
        let of_moved = if moved == size { limit } else { self.limit(transfer, moved) };
        let path_ms = took_ms.saturating_sub(steps_ms);
        let lateness = limit.judge(path_ms, path_ms.saturating_add(limit.ms.saturating_sub(of_moved.ms)));

        let sample = UsualSample::of(transfer.pair(), moved, took_ms, steps_ms);
        if limit.reference == Reference::None {
            self.add(now, sample);
            return (Lateness::Unclear, limit);
        }
        if !is_gray {
            let expected_ms = of_moved.usual_ms.saturating_add(steps_ms);
            self.delays.add(now, Delay { ends: transfer.ends.clone(), took_ms, expected_ms, steps_ms });
        }
        // A transfer that beats the engine's steps only bounds its own time.
        let is_mostly_engine = steps_ms > took_ms && of_moved.usual_ms <= took_ms;
        if lateness == Lateness::Timely && !is_mostly_engine {
            self.add(now, sample);
        }
        (lateness, limit)
    }

    fn add(&mut self, now: Mono, sample: UsualSample<E>) {
        if self.pairs.len() < MAX_PAIRS || self.pairs.contains_key(&sample.pair) {
            let new = Past { samples: Samples::default(), added_at: now };
            let past = self.pairs.entry(sample.pair.clone()).or_insert(new);
            past.added_at = now;
            past.samples.add(sample.clone(), OWN_SAMPLES);
        }
        self.all.add(sample, 3 * OWN_SAMPLES);
    }

    /// Forgets the pairs that have had no timely transfer for minutes. They are gone, or their past no longer applies.
    pub fn expire(&mut self, now: Mono) {
        self.pairs.retain(|_, past| now.since(past.added_at) < MEMORY);
        self.all.retain(|pair| self.pairs.contains_key(pair));
    }
}
