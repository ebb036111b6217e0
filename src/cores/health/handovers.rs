//! Judges the KV transfers that engines report (*handovers*), by the same baseline as a gateway.

use seam_types::core::Mono;
use seam_types::model::{NodeName, PathId, RailName};
use serde::{Deserialize, Serialize};

use super::{Handover, Thresholds};
use crate::lateness::{Baseline, Lateness, Size, Timed};

/// The baseline counts tokens, and an engine reports bytes. Only a transfer's fixed overhead depends on this ratio, and
/// the value of a small model errs on the side of longer limits.
const TOKEN_BYTES: u64 = 16 * 1_024;

/// The baseline of the paths with one rail and one declared bandwidth. Others are not comparable, because a slower NIC
/// is not a fault.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
struct Peers {
    rail: RailName,
    bandwidth_gbps: f64,
    baseline: Baseline<NodeName>,
}

/// The baselines of a host's handovers.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct Handovers(Vec<Peers>);

impl Handovers {
    /// Returns the handover's speed as a fraction of the lowest that is normal, in (0, 1]. Returns `None` if the
    /// handover says nothing about its path.
    pub(super) fn speed(
        &mut self,
        thresholds: &Thresholds,
        now: Mono,
        (path, bandwidth_gbps): (&PathId, f64),
        handover: &Handover,
        is_gray: bool,
    ) -> Option<f64> {
        let is_own = |peers: &Peers| peers.rail == path.rail && peers.bandwidth_gbps == bandwidth_gbps;
        if !self.0.iter().any(is_own) {
            self.0.push(Peers { rail: path.rail.clone(), bandwidth_gbps, baseline: Baseline::default() });
        }
        let baseline = &mut self.0.iter_mut().find(|peers| is_own(peers))?.baseline;
        let transfer = Timed {
            ends: [(path.source.clone(), 0), (path.destination.clone(), 0)],
            size: Size { tokens: handover.bytes / TOKEN_BYTES, beside_tokens: handover.beside_bytes / TOKEN_BYTES },
            new_tokens: handover.new_bytes / TOKEN_BYTES,
            took_ms: handover.most_ms.round() as u64,
            steps_ms: (handover.most_ms - handover.least_ms).round() as u64,
        };
        baseline.expire(now);
        match baseline.judge(now, &transfer, is_gray) {
            (Lateness::Timely, _) => Some(1.0),
            (Lateness::Unclear, _) => None,
            (Lateness::Late, limit) => {
                let normal_ms = limit.ms.min(limit.usual_ms.saturating_mul(2)).max(1);
                Some((normal_ms as f64 / handover.least_ms).min(thresholds.bandwidth_degraded.next_down()))
            }
        }
    }
}
