//! Baseline policies ("rivals") that Seam is compared with. Each is a small pure module that cites its source.
//!
//! A baseline gets a slice with one [`Sight`] per pool, and picks one of the pools. The slice holds what the real
//! system that the baseline models would know. The caller reports each request's result through [`Rival::finished`].
//! The caller also supplies the time and the random seed, so the same calls always give the same choices.

mod interface;
mod kv_load;
mod p2c;
mod prequal;
mod rail_monitor;
mod round_robin;
mod simple;
#[cfg(test)]
mod tests;

use std::str::FromStr;

use seam_cores::policy::decide::{Candidate, Verdict};
use seam_types::model::coded;
use serde::{Deserialize, Serialize};

pub use interface::{Ask, Finished, Rival, Sight};

coded!(
    /// A routing policy: Seam or a baseline.
    Policy {
        /// Seam itself.
        Seam = "seam",
        /// Picks the pool with the lowest p99 latency.
        LowestLatency = "lowest_latency",
        /// Prefers HEALTHY pools to all others, then picks the lowest p99 latency.
        BinaryHealthOnly = "binary_health_only",
        /// Picks the pool with the most free sessions.
        CapacityOnly = "capacity_only",
        /// Round robin.
        RoundRobin = "round_robin",
        /// Power of two choices, on peak-EWMA latency times requests in flight.
        P2cEwma = "p2c_ewma",
        /// Power of two choices, on slowdown (elapsed time divided by ideal time). It requests a lease first, so that
        /// full pools can refuse.
        P2cSlowdownLease = "p2c_slowdown_lease",
        /// Prequal: avoids pools with many requests in flight, then picks the lowest latency.
        Prequal = "prequal",
        /// Round robin with a circuit breaker that pauses a rail after errors.
        RailMonitor = "rail_monitor",
        /// KV-aware routing: picks the pool with the lowest sum of uncached prompt blocks and blocks being decoded.
        KvLoad = "kv_load",
    }
);

/// The pools that a baseline may choose from, as set by `--rivals-see`. The prototype's published results use both
/// settings.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Choosable {
    /// Every pool that is neither quarantined nor full, as in the published experiments.
    #[serde(rename = "up")]
    UpAndNotFull,
    /// Only the pools that Seam's own rules admit, as in the published replay.
    #[serde(rename = "admissible")]
    AdmissibleOnly,
}

impl Choosable {
    /// Whether a baseline may choose `candidate`, given Seam's `verdict` on it.
    #[must_use]
    pub fn includes(self, candidate: &Candidate, verdict: &Verdict) -> bool {
        match self {
            Self::UpAndNotFull => candidate.health.state.carries() && !candidate.capacity.hard_saturated(),
            Self::AdmissibleOnly => verdict.admits(),
        }
    }
}

impl Policy {
    /// Creates the baseline that implements this policy, or returns `None` for Seam itself. Only the randomised
    /// baselines use `seed`.
    #[must_use]
    pub fn rival(self, seed: u64) -> Option<Box<dyn Rival + Send>> {
        match self {
            Self::Seam => None,
            Self::LowestLatency => Some(Box::new(simple::LowestLatency)),
            Self::BinaryHealthOnly => Some(Box::new(simple::BinaryHealthOnly)),
            Self::CapacityOnly => Some(Box::new(simple::CapacityOnly)),
            Self::RoundRobin => Some(Box::new(round_robin::RoundRobin::default())),
            Self::P2cEwma => Some(Box::new(p2c::P2cEwma::new(seed))),
            Self::P2cSlowdownLease => Some(Box::new(p2c::P2cSlowdownLease::new(seed))),
            Self::Prequal => Some(Box::new(prequal::Prequal::new(seed))),
            Self::RailMonitor => Some(Box::new(rail_monitor::RailMonitor::new())),
            Self::KvLoad => Some(Box::new(kv_load::KvLoad::new())),
        }
    }

    /// Whether the policy makes random choices, and so depends on a seed.
    #[must_use]
    pub fn draws(self) -> bool {
        matches!(self, Self::P2cEwma | Self::P2cSlowdownLease | Self::Prequal)
    }

    /// Whether the policy requires requests with prefix blocks.
    #[must_use]
    pub fn needs_prefix_blocks(self) -> bool {
        matches!(self, Self::KvLoad)
    }
}

impl FromStr for Policy {
    type Err = UnknownPolicy;

    fn from_str(text: &str) -> Result<Self, UnknownPolicy> {
        Self::ALL.iter().copied().find(|policy| policy.as_str() == text).ok_or_else(|| UnknownPolicy::named(text))
    }
}

/// An unknown policy name.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("policy {found:?}: unknown, allowed: {allowed}{hint}")]
pub struct UnknownPolicy {
    /// The name given, truncated to 80 characters.
    pub found: String,
    /// The policy with the closest name, if any is close.
    pub nearest: Option<Policy>,
    hint: String,
    allowed: String,
}

impl UnknownPolicy {
    fn named(text: &str) -> Self {
        let found: String = text.chars().take(80).collect();
        let wanted = found.to_lowercase().replace('-', "_");
        let allowed: Vec<&str> = Policy::ALL.iter().map(|policy| policy.as_str()).collect();
        let name = seam_types::suggest::nearest(&wanted, &allowed, |len| 1 + len / 4);
        let nearest = Policy::ALL.iter().copied().find(|policy| Some(policy.as_str()) == name);
        let hint = nearest.map(|policy| format!("; the nearest is {policy}")).unwrap_or_default();
        Self { found, nearest, hint, allowed: allowed.join(", ") }
    }
}
