//! A path's state and health, and the pairing of rails that defines the paths between two hosts.

use serde::{Deserialize, Serialize};

use super::reason::coded;
use super::records::{NodeRecord, RailRecord};
use super::{NodeName, PathId};

coded!(
    /// The health state of a path. Most states still admit some classes.
    PathState {
        /// Admits every class.
        Healthy = "healthy",
        /// Recovering: clean again, but not yet trusted with the most critical classes.
        Restored = "restored",
        /// Admits the classes that tolerate degradation.
        DegradedUsable = "degraded_usable",
        /// Admits only classes of low criticality.
        DegradedRestricted = "degraded_restricted",
        /// Admits no traffic while the degradation lasts.
        QuarantineCandidate = "quarantine_candidate",
        /// Carries only probes.
        Quarantined = "quarantined",
    }
);

impl PathState {
    /// Returns the state's severity, in [0, 1].
    #[must_use]
    pub fn severity(self) -> f64 {
        match self {
            Self::Healthy => 0.0,
            Self::Restored => 0.10,
            Self::DegradedUsable => 0.20,
            Self::DegradedRestricted => 0.55,
            Self::QuarantineCandidate => 0.80,
            Self::Quarantined => 1.0,
        }
    }

    /// Whether the state counts as degraded. RESTORED does not.
    #[must_use]
    pub fn is_degraded(self) -> bool {
        self.severity() >= Self::DegradedUsable.severity()
    }

    /// Whether a path in this state admits any traffic.
    #[must_use]
    pub fn carries(self) -> bool {
        !matches!(self, Self::QuarantineCandidate | Self::Quarantined)
    }
}

/// The origin of a path's health data.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Evidence {
    /// This node's own samples.
    Own,
    /// Another observer's report, through the mesh.
    Observed,
    /// No data.
    None,
}

coded!(
    /// The component to which a path's degradation is attributed.
    Blame {
        /// The host that sends.
        Source = "source",
        /// The host that receives.
        Destination = "destination",
        /// The network between them.
        Between = "between",
    }
);

/// A snapshot of a path's health, as used for one routing decision.
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
pub struct PathHealth {
    /// The state after the last sample.
    pub state: PathState,
    /// Gray Failure Score in [0, 1], unrounded.
    pub gfs: f64,
    /// 99th percentile of the size-normalised latency over the window, in milliseconds.
    pub p99_latency_ms: f64,
    /// Sample standard deviation of that latency, in milliseconds.
    pub jitter_ms: f64,
    /// Mean share of lost or failed attempts, in [0, 1].
    pub mean_drop_rate: f64,
    /// Samples in the window.
    pub sample_count: u32,
    /// The ratio of achieved to expected bandwidth in the path's newest large samples, if there are any.
    #[serde(default)]
    pub bandwidth_ratio: Option<f64>,
    /// The size in bytes of the largest failed transfer, or 0 if there is none. It is cleared when a transfer of that
    /// size succeeds.
    #[serde(default)]
    pub failed_bytes: u64,
}

impl PathHealth {
    /// The health of a path without samples.
    pub const UNKNOWN: Self = Self {
        state: PathState::Healthy,
        gfs: 0.0,
        p99_latency_ms: 0.0,
        jitter_ms: 0.0,
        mean_drop_rate: 0.0,
        sample_count: 0,
        bandwidth_ratio: None,
        failed_bytes: 0,
    };

    /// Whether all values are within their valid ranges. Delays are limited to a day, which is longer than any transfer
    /// timeout.
    pub fn is_valid(&self) -> bool {
        [self.gfs, self.mean_drop_rate].iter().chain(&self.bandwidth_ratio).all(|share| (0.0..=1.0).contains(share))
            && [self.p99_latency_ms, self.jitter_ms].iter().all(|ms| (0.0..=86_400_000.0).contains(ms))
    }

    /// Like [`limited_by`](Self::limited_by), but also raises the latency and the jitter to those of `limit`. The
    /// result may then hold the delays of whole transfers. Do not compare it with a class's latency and jitter limits:
    /// those are meant for probes, and any transfer would exceed them.
    pub fn shown_with(self, limit: &Self) -> Self {
        Self {
            p99_latency_ms: self.p99_latency_ms.max(limit.p99_latency_ms),
            jitter_ms: self.jitter_ms.max(limit.jitter_ms),
            ..self.limited_by(limit)
        }
    }

    /// Combines this health with `limit`, taking the worse of the two for the state, the GFS, the drop rate and the
    /// bandwidth ratio.
    pub fn limited_by(self, limit: &Self) -> Self {
        Self {
            state: if limit.state.severity() > self.state.severity() { limit.state } else { self.state },
            gfs: self.gfs.max(limit.gfs),
            mean_drop_rate: self.mean_drop_rate.max(limit.mean_drop_rate),
            bandwidth_ratio: self.bandwidth_ratio.into_iter().chain(limit.bandwidth_ratio).reduce(f64::min),
            ..self
        }
    }
}

/// A path between two hosts, with its destination address and bandwidth.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct PathSpec {
    /// The path.
    pub id: PathId,
    /// The address of the destination's rail, in the backend's format.
    pub address: String,
    /// The smaller of both rails' bandwidth, in gigabits per second.
    pub bandwidth_gbps: f64,
}

/// Returns the paths from the `rails` of `source` to the rails of `destination`.
///
/// Only rails with the same group and backend are paired. Among those, the source's k-th rail pairs with the
/// destination's k-th rail, wrapping around if the destination has fewer. So a host with eight rails on eight switches
/// has eight paths to its peer, not sixty-four.
#[must_use]
pub fn paths_between(source: &NodeName, rails: &[RailRecord], destination: &NodeRecord) -> Vec<PathSpec> {
    let mut paths = Vec::new();
    if *source == destination.node {
        return paths;
    }
    for (index, rail) in rails.iter().enumerate() {
        let same = |other: &&RailRecord| other.group == rail.group && other.backend == rail.backend;
        let ours_before = rails.iter().take(index).filter(same).count();
        let theirs: Vec<_> = destination.rails.iter().filter(same).collect();
        if theirs.is_empty() {
            continue;
        }
        if let Some(peer) = theirs.get(ours_before % theirs.len()) {
            paths.push(PathSpec {
                id: PathId {
                    source: source.clone(),
                    destination: destination.node.clone(),
                    rail: rail.name.clone(),
                    backend: rail.backend,
                },
                address: peer.address.clone(),
                bandwidth_gbps: rail.bandwidth_gbps.min(peer.bandwidth_gbps),
            });
        }
    }
    paths
}
