//! Turns a request's class into its queue priority and its share of decode capacity.

pub(crate) mod logged;

use std::collections::BTreeMap;

use seam_cores::policy::limits::{BATCH_TRANSFER_SLA_MS, Limits};
use seam_types::model::{Workload, WorkloadName};
use serde::{Deserialize, Serialize};

/// Without a target, a strict request is late after this multiple of its first token on an idle fleet, but not before
/// `MIN_LATE_MS`.
const LATE_FACTOR: f64 = 10.0;
const MIN_LATE_MS: f64 = 2_000.0;

/// What is promised to a request.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(default)]
pub struct Targets {
    /// The time from its arrival to its first token, in microseconds.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub ttft_us: Option<u64>,
    /// The mean time between its tokens, in microseconds.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub tpot_us: Option<u64>,
}

impl Targets {
    /// No target is set.
    pub const NONE: Self = Self { ttft_us: None, tpot_us: None };

    pub(crate) fn is_none(&self) -> bool {
        *self == Self::NONE
    }
}

/// The priority of a request, and its terms in the queue.
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
pub struct Class {
    /// The class's effective criticality in hundredths, 0 to 100. Higher values are served first.
    pub urgency: u8,
    /// The share of decode capacity that the class must leave free for more urgent classes, in [0, 1).
    pub leaves: f64,
    /// The minimum share of the class among the running requests; `None` unless the operator has set a reserve for it.
    pub share: Option<f64>,
    /// The queue timeout of the class in milliseconds, in place of `gateway.wait`.
    pub wait_ms: Option<u64>,
    /// The client's limit on the wait before the first attempt, in milliseconds. It can only shorten the wait.
    pub ttl_ms: Option<u64>,
    /// The targets of the class. Other requests yield so that these are met.
    pub targets: Targets,
    /// The targets that the client has set for this request. No other request yields to them.
    pub client_targets: Targets,
}

impl Class {
    /// A class that yields to no other.
    pub const FIRST: Self = Self {
        urgency: 100,
        leaves: 0.0,
        share: None,
        wait_ms: None,
        ttl_ms: None,
        targets: Targets::NONE,
        client_targets: Targets::NONE,
    };

    /// The targets by which the request itself is judged.
    pub fn own_targets(&self) -> Targets {
        Targets {
            ttft_us: self.client_targets.ttft_us.or(self.targets.ttft_us),
            tpot_us: self.client_targets.tpot_us.or(self.targets.tpot_us),
        }
    }

    /// The limits for a request that has none. A strict request tolerates no gray path, and any other gets the limits
    /// of `batch`.
    pub fn default_limits(self) -> Limits {
        let tight = Limits { criticality: f64::from(self.urgency) / 100.0, ..Limits::TIGHTEST };
        if tight.is_strict() {
            tight
        } else {
            Limits { transfer_sla_ms: BATCH_TRANSFER_SLA_MS, jitter_tolerance: 1.0, ..tight }
        }
    }

    /// The priority of `workload` among `all`, given the shares that are reserved for them.
    #[must_use]
    pub fn of(workload: &Workload, all: &[Workload], reserve: &BTreeMap<WorkloadName, f64>) -> Self {
        let urgency = |workload: &Workload| hundredths(workload.effective_criticality());
        let above = all.iter().filter(|other| urgency(other) > urgency(workload));
        Self {
            urgency: urgency(workload),
            leaves: above.filter_map(|other| reserve.get(&other.name)).sum(),
            ..Self::FIRST
        }
    }

    /// The minimum share of this class. The queue tells classes apart by their urgency, so equally urgent classes pool
    /// their shares.
    pub fn pooled_share(&self, all: &[Workload], reserve: &BTreeMap<WorkloadName, f64>) -> Option<f64> {
        let equal = all.iter().filter(|other| hundredths(other.effective_criticality()) == self.urgency);
        equal.filter_map(|other| reserve.get(&other.name).copied()).reduce(|sum, share| sum + share)
    }
}

/// The time after which a first token without a target is late, if it takes `idle_ms` on an idle fleet.
pub(crate) fn late_after_ms(idle_ms: f64) -> f64 {
    MIN_LATE_MS.max(LATE_FACTOR * idle_ms)
}

/// Whether a class of this urgency is strict.
pub(crate) fn is_strict(urgency: u8) -> bool {
    Class { urgency, ..Class::FIRST }.default_limits().is_strict()
}

fn hundredths(criticality: f64) -> u8 {
    (criticality * 100.0).round() as u8
}
