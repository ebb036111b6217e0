//! The health core's differences between profiles: which samples count, and which track evaluates them.

use seam_types::core::Mono;
use seam_types::model::{PathHealth, PathState, Profile};
use serde::{Deserialize, Serialize};

use super::live::{Proven, Reference};
use super::state::StateTrack;
use super::validation::{RAIL_QUEUE_BYTES, ValidSample};
use super::window::Point;
use super::{Discard, MeshTrack, Sample, SampleKind, SampleOutcome, Settings, Thresholds, Track};

impl Settings {
    /// Whether samples are discarded if taken during a stall of this host, or for an earlier incarnation of the peer.
    pub(super) fn checks_timing(&self) -> bool {
        match self.profile {
            Profile::Reference => false,
            Profile::Mesh => true,
        }
    }

    /// Whether `sample` is kept if this host stalled during it, with the stall subtracted from its time. The mesh
    /// profile does this for successful transfers and bulk probes. Moving bytes keeps an agent busy, so nearly every
    /// long transfer overlaps a stall and would otherwise be discarded.
    pub(super) fn discounts_stalls(&self, sample: &Sample) -> bool {
        self.profile == Profile::Mesh && sample.kind != SampleKind::Probe && sample.outcome == SampleOutcome::Ok
    }

    /// Returns the highest plausible speed for `sample`, as a multiple of the declared bandwidth. The mesh profile
    /// trusts Seam's own timing more than the declared bandwidth, so it sets no limit for Seam's own samples. It
    /// rejects an engine's report only if that is so fast that it probably uses the wrong unit.
    pub(super) fn plausible_speed(&self, sample: &Sample) -> f64 {
        match self.profile {
            Profile::Reference => 2.0,
            Profile::Mesh if sample.kind == SampleKind::Reported => 50.0,
            Profile::Mesh => f64::INFINITY,
        }
    }

    /// Returns the other bytes in flight that account for part of the sample's time.
    pub(super) fn concurrent_bytes(&self, sample: &Sample) -> u64 {
        match (self.profile, sample.kind) {
            (Profile::Mesh, SampleKind::Probe) => sample.inflight_bytes.min(RAIL_QUEUE_BYTES),
            (Profile::Mesh, SampleKind::Bulk | SampleKind::Transfer | SampleKind::Reported)
            | (
                Profile::Reference,
                SampleKind::Probe | SampleKind::Bulk | SampleKind::Transfer | SampleKind::Reported,
            ) => sample.inflight_bytes,
        }
    }
}

/// One path under the rules of its profile.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum ProfileTrack {
    /// The rules of the published prototype.
    Reference(Track),
    /// The rules of the mesh profile.
    Mesh(Box<MeshTrack>),
}

impl ProfileTrack {
    /// Creates a track without samples.
    #[must_use]
    pub fn new(profile: Profile) -> Self {
        match profile {
            Profile::Reference => Self::Reference(Track::default()),
            Profile::Mesh => Self::Mesh(Box::default()),
        }
    }

    /// Converts the track to `profile`, keeping its state. A conversion to the reference profile also keeps the
    /// samples. A conversion to the mesh profile drops them, because they have no timestamps, so the path becomes
    /// unproven.
    pub(super) fn into_profile(self, profile: Profile) -> Self {
        match (self, profile) {
            (Self::Mesh(track), Profile::Reference) => {
                let state = StateTrack { state: track.state(), ..StateTrack::default() };
                Self::Reference(Track::from_parts(track.points().collect(), state))
            }
            (Self::Reference(track), Profile::Mesh) => Self::Mesh(Box::new(MeshTrack::in_state(track.state().state))),
            (same @ Self::Reference(_), Profile::Reference) | (same @ Self::Mesh(_), Profile::Mesh) => same,
        }
    }

    /// Adds a small, size-normalised sample without validation, for recorded histories and what-if queries.
    pub fn feed(&mut self, settings: &Settings, taken: Mono, point: Point) -> PathHealth {
        match self {
            Self::Reference(track) => track.feed(&settings.thresholds, point),
            Self::Mesh(track) => track.feed(settings, taken, point),
        }
    }

    /// Adds a validated sample, whose timing may be marked unreliable.
    pub(super) fn add_sample(
        &mut self,
        settings: &Settings,
        now: Mono,
        sample: &Sample,
        measured: &ValidSample,
        reference: Reference,
        rail: &mut Proven,
    ) -> Result<PathHealth, Discard> {
        match self {
            Self::Reference(track) => match measured.unreliable {
                Some(reason) => Err(reason),
                None => Ok(track.feed(&settings.thresholds, measured.point)),
            },
            Self::Mesh(track) => track.add_sample(settings, now, sample, measured, reference, rail),
        }
    }

    /// Applies silence detection to a small probe; `result` comes from `add_sample`.
    pub(super) fn detect_silence(
        &mut self,
        settings: &Settings,
        now: Mono,
        probe: &Sample,
        is_frozen: bool,
        result: Result<PathHealth, Discard>,
    ) -> Result<PathHealth, Discard> {
        match self {
            Self::Reference(_) => result,
            Self::Mesh(track) => track.detect_silence(settings, now, probe, is_frozen, result),
        }
    }

    /// The track, if it is of the mesh profile.
    pub(super) fn as_mesh(&self) -> Option<&MeshTrack> {
        match self {
            Self::Reference(_) => None,
            Self::Mesh(track) => Some(track),
        }
    }

    pub(super) fn as_mesh_mut(&mut self) -> Option<&mut MeshTrack> {
        match self {
            Self::Reference(_) => None,
            Self::Mesh(track) => Some(track),
        }
    }

    /// The health after the last sample.
    #[must_use]
    pub fn health(&self, thresholds: &Thresholds) -> PathHealth {
        match self {
            Self::Reference(track) => track.health(thresholds),
            Self::Mesh(track) => track.health(thresholds),
        }
    }

    /// The state after the last sample.
    #[must_use]
    pub fn state(&self) -> PathState {
        match self {
            Self::Reference(track) => track.state().state,
            Self::Mesh(track) => track.state(),
        }
    }

    /// The time of the newest sample; `None` in the reference profile.
    pub(super) fn newest(&self) -> Option<Mono> {
        match self {
            Self::Reference(_) => None,
            Self::Mesh(track) => track.newest(),
        }
    }

    /// The time at which a canary is due, if any.
    pub(super) fn canary_due(&self) -> Option<Mono> {
        match self {
            Self::Reference(_) => None,
            Self::Mesh(track) => track.canary_due(),
        }
    }

    /// Starts a due canary. Returns its size in bytes and the path's base latency in milliseconds.
    pub(super) fn start_canary(&mut self, settings: &Settings, now: Mono) -> Option<(u64, f64)> {
        match self {
            Self::Reference(_) => None,
            Self::Mesh(track) => track.start_canary(settings, now),
        }
    }
}
