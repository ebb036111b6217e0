//! What a path usually takes to hand KV from one engine to another, and how one handover compares.
//!
//! Engines never come near the wire: they copy, schedule and poll, and four transfers at once take each of them several
//! times as long. So a path is held to what it gave itself, at a like size and load.

use std::collections::VecDeque;

use serde::{Deserialize, Serialize};

use super::PROVEN_FOR_MS;
use crate::core::Mono;
use crate::health::{Handover, Thresholds};

/// Earlier handovers that are kept of a path.
const KEPT: usize = 32;
/// Once they are there one is replaced in so long, in milliseconds: congestion that builds up must not become usual.
const RENEW_MS: u64 = 10_000;
/// So many of them, the nearest in bytes, say what is usual; with fewer nothing is judged.
const LIKE: usize = 8;
/// A handover may take this many times what is usual: sizes are guessed from the length of a text.
const MARGIN: f64 = 1.5;
/// And so much longer, in milliseconds: an engine looks for arrived KV once a step.
const SLACK_MS: f64 = 25.0;

/// A handover that was fine, by the most that it took for the least that it moved.
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
struct Earlier {
    taken: Mono,
    bytes: f64,
    /// Its own, and those beside it.
    all_bytes: f64,
    ms: f64,
}

/// The newest handovers of one path that were fine.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub(super) struct Usual(VecDeque<Earlier>);

impl Usual {
    /// The share of its usual speed that the path gave, in (0, 1]. None while too little is known, and where the
    /// handover may have been fine as well as slow.
    pub(super) fn judge(&mut self, thresholds: &Thresholds, now: Mono, handover: &Handover) -> Option<f64> {
        self.0.retain(|earlier| now.ms_since(earlier.taken) < PROVEN_FOR_MS);
        let allowed_ms = self.allowed_ms(handover);
        let is_slow = |ms: f64| allowed_ms.is_some_and(|allowed_ms| allowed_ms < ms * thresholds.bandwidth_degraded);
        if !is_slow(handover.most_ms) {
            self.keep(now, handover);
        } else if !is_slow(handover.least_ms) {
            return None;
        }
        allowed_ms.map(|allowed_ms| allowed_ms / handover.least_ms.max(allowed_ms))
    }

    fn allowed_ms(&self, handover: &Handover) -> Option<f64> {
        let bytes = handover.bytes.max(1) as f64;
        let all_bytes = bytes + handover.beside_bytes as f64;
        let apart = |one: f64, other: f64| (one / other).max(other / one);
        let distance = |earlier: &Earlier| apart(bytes, earlier.bytes) * apart(all_bytes, earlier.all_bytes);
        let mut nearest: Vec<&Earlier> = self.0.iter().rev().collect();
        nearest.sort_by(|one, other| distance(one).total_cmp(&distance(other)));
        // More bytes may take longer in proportion; fewer need not be quicker.
        let scaled = |like: &&Earlier| like.ms * (bytes / like.bytes).max(all_bytes / like.all_bytes).max(1.0);
        let mut times: Vec<f64> = nearest.get(..LIKE)?.iter().map(scaled).collect();
        times.sort_by(f64::total_cmp);
        times.get(LIKE * 3 / 4 - 1).map(|usual_ms| usual_ms * MARGIN + SLACK_MS)
    }

    fn keep(&mut self, taken: Mono, handover: &Handover) {
        let is_full = self.0.len() >= KEPT;
        let is_soon = self.0.back().is_some_and(|last| taken.ms_since(last.taken) < RENEW_MS);
        if handover.new_bytes == 0 || (is_full && is_soon) {
            return;
        }
        if is_full {
            self.0.pop_front();
        }
        let bytes = handover.new_bytes as f64;
        let all_bytes = bytes + handover.beside_bytes as f64;
        self.0.push_back(Earlier { taken, bytes, all_bytes, ms: handover.most_ms });
    }
}
