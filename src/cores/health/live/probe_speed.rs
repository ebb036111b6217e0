//! Derives a path state from *short* bulk probes, by comparing each with the path's earlier ones.
//!
//! On a fast rail a bulk probe needs less than a millisecond, too little to measure bandwidth. But it does show that a
//! path has lost most of its bandwidth, usually before a transfer does, and also while the path is avoided. Probes have
//! their own track, because a path can be slow for transfers and still be fast for probes.

use std::collections::VecDeque;

use seam_types::core::Mono;
use seam_types::model::PathState;
use serde::{Deserialize, Serialize};

use super::{BandwidthTrack, MIN_BULK_WIRE_MS, PROVEN_FOR_MS};

/// The number of probes whose median is the baseline.
const BASELINE_SIZE: usize = 8;
/// A probe that takes this many times as long as another is *far slower*. Other hosts' transfers rarely explain that.
const FAR_SLOWER: f64 = 6.0;

/// Whether a probe of `ms` is far slower than one of `other_ms`, and by more than this host's timing noise.
pub(crate) fn is_far_slower(ms: f64, other_ms: f64) -> bool {
    ms >= other_ms * FAR_SLOWER && ms - other_ms >= MIN_BULK_WIRE_MS
}

/// A path's short bulk probes.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub(super) struct ProbeSpeed {
    /// The probes that count as evidence, each as a fraction of the usual speed.
    pub(super) track: BandwidthTrack,
    /// The size of the probes in `baseline`.
    bytes: u64,
    /// When recent probes of the healthy path ended, and their times in milliseconds.
    baseline: VecDeque<(Mono, f64)>,
    /// The last probe was far slower than the baseline.
    is_suspect: bool,
}

impl ProbeSpeed {
    /// Adds a probe that took `ms`. The probe counts towards the path's state in two cases. One is that both this probe
    /// and the previous one are far slower than usual. The other is that the path is already in doubt, because of
    /// earlier probes or because the state `transfers` is not healthy. In all other cases, the probe joins the baseline
    /// if its speed is normal. While the baseline is empty, the peers' time `of_peers_ms` serves as the usual time.
    pub(super) fn add(&mut self, taken: Mono, (bytes, ms): (u64, f64), of_peers_ms: Option<f64>, transfers: PathState) {
        let is_in_doubt = transfers != PathState::Healthy
            || self.track.state() != PathState::Healthy
            || self.track.ratio().is_some_and(|ratio| ratio * FAR_SLOWER <= 1.0);
        if bytes != self.bytes {
            // Do not let a canary of a different size reset the baseline of a degraded path.
            if is_in_doubt && !self.baseline.is_empty() {
                return;
            }
            self.bytes = bytes;
            self.baseline = VecDeque::new();
        }
        self.baseline.retain(|(at, _)| taken.ms_since(*at) < PROVEN_FOR_MS);
        let mut times_ms = Vec::from_iter(self.baseline.iter().map(|(_, ms)| *ms));
        times_ms.sort_by(f64::total_cmp);
        let usual_ms = times_ms.get(times_ms.len() / 2).copied().or(of_peers_ms);
        let was_suspect =
            std::mem::replace(&mut self.is_suspect, usual_ms.is_some_and(|usual| is_far_slower(ms, usual)));
        match usual_ms {
            Some(usual_ms) if is_in_doubt || self.is_suspect && was_suspect => {
                self.track.add(taken, (usual_ms / ms).min(1.0));
            }
            _ if self.is_suspect => {}
            _ => {
                self.baseline.truncate(BASELINE_SIZE - 1);
                self.baseline.push_front((taken, ms));
            }
        }
    }
}
