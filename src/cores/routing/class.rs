//! Turns a request's class into its queue priority and its share of decode capacity.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::base::model::{STRICT_FROM, Workload, WorkloadName};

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

    /// Whether the class is kept off gray paths.
    pub(crate) fn is_strict(self) -> bool {
        self.urgency >= hundredths(STRICT_FROM)
    }

    /// The priority of `workload` among `all`, given the shares that are reserved for them.
    #[must_use]
    pub fn of(workload: &Workload, all: &[Workload], reserve: &BTreeMap<WorkloadName, f64>) -> Self {
        let urgency = |workload: &Workload| hundredths(workload.effective_criticality());
        let above = all.iter().filter(|other| urgency(other) > urgency(workload));
        Self { urgency: urgency(workload), leaves: above.filter_map(|other| reserve.get(&other.name)).sum() }
    }
}

fn hundredths(criticality: f64) -> u8 {
    (criticality * 100.0).round() as u8
}
