//! Baseline policies ("rivals") that Seam is compared with. Each is a small pure module that cites its source.
//!
//! A baseline sees what its real counterpart would see, as a slice of [`Sight`], and picks one element. Results are
//! reported to it through [`Rival::finished`]. The caller supplies time and the seed, so equal calls give equal
//! choices.

mod kv_load;
mod p2c;
mod prequal;
mod rail_monitor;
mod round_robin;
mod simple;
#[cfg(test)]
mod tests;

use std::str::FromStr;

use serde::{Deserialize, Serialize};

use crate::base::model::{PathState, coded};
use crate::cores::policy::decide::{Candidate, Load, Verdict};

coded!(
    /// A routing policy: Seam or a baseline.
    Policy {
        /// Seam itself.
        Seam = "seam",
        /// The lowest p99 latency.
        LowestLatency = "lowest_latency",
        /// Healthy or not, then the lowest p99 latency.
        BinaryHealthOnly = "binary_health_only",
        /// The most free sessions.
        CapacityOnly = "capacity_only",
        /// Round robin.
        RoundRobin = "round_robin",
        /// Power of two choices, on peak-EWMA latency times requests in flight.
        P2cEwma = "p2c_ewma",
        /// Power of two choices on slowdown, with a lease and its quote.
        P2cSlowdownLease = "p2c_slowdown_lease",
        /// Hot and cold by requests in flight, then the lowest latency.
        Prequal = "prequal",
        /// Round robin with a circuit breaker that pauses a rail after errors.
        RailMonitor = "rail_monitor",
        /// Uncached prefix blocks plus decode blocks.
        KvLoad = "kv_load",
    }
);

/// The most pools that a baseline remembers: more than any bundled history has, and a few MiB at worst.
const MAX_POOLS: usize = 4_096;

/// The request that a baseline routes.
#[derive(Clone, Copy, Debug)]
pub struct Ask<'a> {
    /// The arrival time, in milliseconds since the start of the history; never decreases between calls.
    pub at_ms: f64,
    /// The ids of the prompt's prefix blocks, in order, where the history has them.
    pub prefix_blocks: Option<&'a [u64]>,
}

/// A baseline's view of one pool.
#[derive(Clone, Copy, Debug)]
pub struct Sight<'a> {
    /// The pool's name, which keys a baseline's state.
    pub name: &'a str,
    /// The state that Seam's health model gives its path.
    pub state: PathState,
    /// Gray Failure Score in [0, 1].
    pub gfs: f64,
    /// The p99 latency of its path in milliseconds. In a CSV replay, the row's latency.
    pub latency_ms: f64,
    /// The pool's session counts.
    pub load: Load,
}

impl<'a> Sight<'a> {
    /// The view of `candidate`, named after its pool.
    #[must_use]
    pub fn of(candidate: &'a Candidate) -> Self {
        Self {
            name: candidate.target.pool.as_str(),
            state: candidate.health.state,
            gfs: candidate.health.gfs,
            latency_ms: candidate.health.p99_latency_ms,
            load: Load::of(&candidate.capacity),
        }
    }
}

/// The result of a request that a baseline placed.
#[derive(Clone, Copy, Debug)]
pub struct Finished<'a> {
    /// The finish time, in milliseconds since the start of the history.
    pub at_ms: f64,
    /// The chosen pool's name.
    pub name: &'a str,
    /// The request's duration, in milliseconds.
    pub elapsed_ms: f64,
    /// The duration on an idle, healthy path, in milliseconds; above 0.
    pub ideal_ms: f64,
    /// Whether it succeeded.
    pub ok: bool,
}

/// A baseline policy that Seam is compared with.
pub trait Rival {
    /// Returns the index of the chosen pool; `None` only if `pools` is empty. Pool names must be unique. The choice
    /// counts as a placement, and may update the baseline's state.
    fn choose(&mut self, ask: &Ask<'_>, pools: &[Sight<'_>]) -> Option<usize>;

    /// Reports the result of an earlier choice. The default ignores it.
    fn finished(&mut self, _outcome: &Finished<'_>) {}
}

/// The pools that a baseline may choose from, as set by `--rivals-see`. The published results use both views.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Choosable {
    /// Every pool that is neither quarantined nor full: the experiments' view.
    #[serde(rename = "up")]
    UpAndNotFull,
    /// Only what Seam's own rules admit: the replay's view.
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
    /// Creates this baseline, with `seed` if it is random; `None` for Seam itself.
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

    /// Whether its choices depend on a seed.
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
        let distance = |policy: Policy| strsim::damerau_levenshtein(policy.as_str(), &wanted);
        let nearest = Policy::ALL.iter().copied().min_by_key(|policy| distance(*policy));
        let nearest = nearest.filter(|policy| distance(*policy) <= 1 + policy.as_str().len() / 4);
        let hint = nearest.map(|policy| format!("; the nearest is {policy}")).unwrap_or_default();
        let allowed: Vec<&str> = Policy::ALL.iter().map(|policy| policy.as_str()).collect();
        Self { found, nearest, hint, allowed: allowed.join(", ") }
    }
}
