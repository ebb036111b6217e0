//! Chooses a path's peers, which are the other paths with which it is compared. Also limits the bulk probes that test a
//! suspect path.

use std::ops::Bound;

use seam_types::core::Mono;
use seam_types::model::PathId;

use super::{HealthCore, TrackedPath};
use crate::health::live::{LONG_WIRE_MS, MIN_BULK_WIRE_MS, Reference};
use crate::health::pace::MAX_DEADLINE_MS;
use crate::health::{Canary, MeshTrack, SampleKind};

/// A path is compared with at most this many peers, which bounds the samples that one comparison reads.
const MAX_PEERS: usize = 8;
/// The maximum number of recent test probes (see `start_test`) across all paths. It matches the number of bulk probes
/// that the default budget allows.
const MAX_RECENT_TESTS: usize = 5;

impl HealthCore {
    /// Returns the track of `path` and those of its peers for samples of this kind. Healthy peers are preferred.
    /// Degraded peers contribute only what they measured before they were degraded.
    ///
    /// Any path is a peer for small probes, so that a noisy rail stands out against a quiet one. For other samples, a
    /// peer has the same rail, backend and declared bandwidth, because a slower NIC is not a fault.
    pub(super) fn with_peers(&self, path: &PathId, kind: SampleKind) -> Vec<&MeshTrack> {
        let Some(own) = self.paths.get(path) else { return Vec::new() };
        let Some(own_track) = own.track.as_mesh() else { return Vec::new() };
        let is_peer = |(other, tracked): &(&PathId, &TrackedPath)| {
            kind == SampleKind::Probe
                || other.rail == path.rail
                    && other.backend == path.backend
                    && tracked.bandwidth_gbps == own.bandwidth_gbps
        };
        let after = self.paths.range((Bound::Excluded(path), Bound::Unbounded));
        let others = after.chain(self.paths.range(..path)).filter(is_peer);
        let tracks = others.filter_map(|(_, tracked)| tracked.track.as_mesh());
        let measured = tracks.filter(|track| track.has_measured(kind));
        let healthy = measured.clone().filter(|track| !track.state().is_degraded());
        let degraded = measured.filter(|track| track.state().is_degraded());
        std::iter::once(own_track).chain(healthy.chain(degraded).take(MAX_PEERS)).collect()
    }

    /// Starts a bulk probe on a path whose last transfer was suspect, if the budget allows it. Real transfers may be
    /// too rare to confirm a fault quickly. The probe reuses the size of an earlier bulk probe, so that there is a
    /// baseline to compare it with.
    pub(super) fn start_test(&mut self, now: Mono, path: &PathId, delay_ms: f64) -> Option<Canary> {
        let tracks = self.paths.values().filter_map(|tracked| tracked.track.as_mesh());
        if tracks.map(|track| track.recent_tests(now)).sum::<usize>() >= MAX_RECENT_TESTS {
            return None;
        }
        let peers = self.with_peers(path, SampleKind::Bulk);
        let bytes = peers.iter().find_map(|track| track.bulk_probe_bytes())?;
        // Do not test a small delay with a short probe, which can only reveal a collapse of the bandwidth. A small
        // delay may come from other hosts' transfers, and those would delay the probe too.
        if Reference::for_bulk_probe(now, bytes, &peers).usual_ms() < MIN_BULK_WIRE_MS && delay_ms < LONG_WIRE_MS {
            return None;
        }
        self.paths.get_mut(path)?.track.as_mesh_mut()?.record_test(now);
        Some(Canary { path: path.clone(), bytes, deadline_ms: MAX_DEADLINE_MS })
    }
}
