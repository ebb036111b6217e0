//! Turns a request's class into its queue priority and its share of decode capacity.

use std::collections::BTreeMap;

use seam_cores::policy::limits::{BATCH_TRANSFER_SLA_MS, Limits};
use seam_types::model::{Workload, WorkloadName};
use serde::{Deserialize, Serialize};

/// The priority of a request.
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
pub struct Class {
    /// The class's effective criticality in hundredths, 0 to 100. Higher values are served first.
    pub urgency: u8,
    /// The share of decode capacity that the class must leave free for more urgent classes, in [0, 1).
    pub leaves: f64,
}

impl Class {
    /// A class that yields to no other.
    pub const FIRST: Self = Self { urgency: 100, leaves: 0.0 };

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
        Self { urgency: urgency(workload), leaves: above.filter_map(|other| reserve.get(&other.name)).sum() }
    }
}

/// Further queue settings of a request.
#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct QueueTerms {
    /// The queue timeout of its class in milliseconds, in place of `gateway.wait`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub wait_ms: Option<u64>,
    /// The client's limit on the wait before the first attempt, in milliseconds. It can only shorten the wait.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub ttl_ms: Option<u64>,
    /// The minimum share of its class among the running requests; `None` unless the operator has set a reserve for
    /// the class.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub share: Option<f64>,
}

impl QueueTerms {
    /// The minimum share of `class`. The queue tells classes apart by their urgency, so equally urgent classes pool
    /// their shares.
    pub fn share_of(class: Class, all: &[Workload], reserve: &BTreeMap<WorkloadName, f64>) -> Option<f64> {
        let equal = all.iter().filter(|other| hundredths(other.effective_criticality()) == class.urgency);
        equal.filter_map(|other| reserve.get(&other.name).copied()).reduce(|sum, share| sum + share)
    }

    pub(crate) fn is_default(&self) -> bool {
        *self == Self::default()
    }
}

fn hundredths(criticality: f64) -> u8 {
    (criticality * 100.0).round() as u8
}
