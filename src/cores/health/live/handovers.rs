//! Compares each KV transfer between engines (a *handover*) with the path's own baseline.
//!
//! Engines never reach line rate: they copy, schedule and poll, and four concurrent transfers each take several times
//! as long. So the baseline is the path's own history at a similar size and load (k nearest neighbours).

use std::collections::VecDeque;

use serde::{Deserialize, Serialize};

use super::PROVEN_FOR_MS;
use crate::base::core::Mono;
use crate::cores::health::{Handover, Thresholds};

/// Number of baseline handovers kept per path.
const BASELINE_SIZE: usize = 32;
/// Once the baseline is full, it accepts at most one new entry in this many milliseconds. This keeps slowly growing
/// congestion from becoming the norm.
const RENEW_MS: u64 = 10_000;
/// The expected time comes from this many baseline handovers, those closest in size. Until the baseline has this many,
/// handovers are not judged.
const NEIGHBOURS: usize = 8;
/// Tolerated multiple of the expected time, because sizes are estimated from text length.
const MARGIN: f64 = 1.5;
/// Additional tolerance, in milliseconds, because an engine polls for arrived KV once per step.
const SLACK_MS: f64 = 25.0;

/// A normal handover, stored conservatively: the upper bound of its time with the lower bound of its size.
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
struct BaselineSample {
    taken: Mono,
    bytes: f64,
    /// Its own bytes plus concurrent ones.
    all_bytes: f64,
    ms: f64,
}

/// A path's baseline: its most recent normal handovers.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub(super) struct Baseline(VecDeque<BaselineSample>);

impl Baseline {
    /// Returns the handover's speed as a fraction of the baseline, in (0, 1]. Returns `None` if the baseline is too
    /// small, or if the handover is normal at the lower bound of its duration but slow at the upper bound.
    pub(super) fn relative_speed(&mut self, thresholds: &Thresholds, now: Mono, handover: &Handover) -> Option<f64> {
        self.0.retain(|earlier| now.ms_since(earlier.taken) < PROVEN_FOR_MS);
        let allowed_ms = self.allowed_ms(handover);
        let is_slow = |ms: f64| allowed_ms.is_some_and(|allowed_ms| allowed_ms < ms * thresholds.bandwidth_degraded);
        if !is_slow(handover.most_ms) {
            self.insert(now, handover);
        } else if !is_slow(handover.least_ms) {
            return None;
        }
        allowed_ms.map(|allowed_ms| allowed_ms / handover.least_ms.max(allowed_ms))
    }

    fn allowed_ms(&self, handover: &Handover) -> Option<f64> {
        let bytes = handover.bytes.max(1) as f64;
        let all_bytes = bytes + handover.beside_bytes as f64;
        let size_ratio = |one: f64, other: f64| (one / other).max(other / one);
        let distance =
            |earlier: &BaselineSample| size_ratio(bytes, earlier.bytes) * size_ratio(all_bytes, earlier.all_bytes);
        let mut nearest: Vec<&BaselineSample> = self.0.iter().rev().collect();
        nearest.sort_by(|one, other| distance(one).total_cmp(&distance(other)));
        // Scale a neighbour's time up for a larger handover, but never down for a smaller one.
        let scaled = |neighbour: &&BaselineSample| {
            neighbour.ms * (bytes / neighbour.bytes).max(all_bytes / neighbour.all_bytes).max(1.0)
        };
        let mut times: Vec<f64> = nearest.get(..NEIGHBOURS)?.iter().map(scaled).collect();
        times.sort_by(f64::total_cmp);
        times.get(NEIGHBOURS * 3 / 4 - 1).map(|usual_ms| usual_ms * MARGIN + SLACK_MS)
    }

    fn insert(&mut self, taken: Mono, handover: &Handover) {
        let is_full = self.0.len() >= BASELINE_SIZE;
        let is_soon = self.0.back().is_some_and(|last| taken.ms_since(last.taken) < RENEW_MS);
        if handover.new_bytes == 0 || (is_full && is_soon) {
            return;
        }
        if is_full {
            self.0.pop_front();
        }
        let bytes = handover.new_bytes as f64;
        let all_bytes = bytes + handover.beside_bytes as f64;
        self.0.push_back(BaselineSample { taken, bytes, all_bytes, ms: handover.most_ms });
    }
}
