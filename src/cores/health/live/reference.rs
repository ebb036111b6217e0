//! The reference by which one sample is judged: what its path and that path's peers have measured before.

use seam_types::core::Mono;

use super::MeshTrack;
use super::baseline::{Baseline, Expected, Size};
use super::noise::Noise;
use super::timing;
use crate::health::{Sample, SampleKind, Thresholds};

/// The reference by which a sample is judged.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub(in crate::health) struct Reference {
    /// For a transfer or a bulk probe, the time that healthy paths need for its size.
    pub(super) expected: Option<Expected>,
    /// For a small probe, the noise that all paths share.
    pub(super) shared_noise: Option<Noise>,
    /// For a bulk probe, whether its path or a peer has carried a transfer of this host.
    pub(super) has_transfers: bool,
}

impl Reference {
    /// Builds the reference for a sample. `tracks` holds the sample's own path and that path's peers.
    pub(in crate::health) fn for_sample(
        thresholds: &Thresholds,
        now: Mono,
        sample: &Sample,
        tracks: &[&MeshTrack],
    ) -> Self {
        if sample.kind == SampleKind::Probe {
            let shared_noise = Noise::shared_by(thresholds, tracks.iter().map(|track| track.noise));
            return Self { shared_noise, ..Self::default() };
        }
        let baselines: Vec<&Baseline> = tracks.iter().map(|track| track.baseline(sample.kind)).collect();
        let has_transfers = tracks.iter().any(|track| track.has_measured(SampleKind::Transfer));
        Self { expected: Expected::of(&baselines, now, timing::size_of(sample)), shared_noise: None, has_transfers }
    }

    /// Builds the reference for a bulk probe. `tracks` holds the probe's own path and that path's peers.
    pub(in crate::health) fn for_bulk_probe(now: Mono, bytes: u64, tracks: &[&MeshTrack]) -> Self {
        let baselines: Vec<&Baseline> = tracks.iter().map(|track| &track.usual_bulk_probes).collect();
        Self { expected: Expected::of(&baselines, now, Size::new(bytes, 0)), ..Self::default() }
    }

    /// The time that healthy paths usually take, in milliseconds; 0 if it is not known.
    pub(in crate::health) fn usual_ms(&self) -> f64 {
        self.expected.map_or(0.0, |expected| expected.usual_ms)
    }
}
