//! What a workload class means to a gateway.

use std::collections::BTreeMap;

use crate::model::{STRICT_FROM, Workload, WorkloadName};

/// How a request stands beside others.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Class {
    /// Its effective criticality in hundredths, 0 to 100: the higher goes first.
    pub urgency: u8,
    /// The share of the decode hosts' room that it leaves free for more urgent ones, in [0, 1).
    pub leaves: f64,
}

impl Class {
    /// One that gives way to none.
    pub const FIRST: Self = Self { urgency: 100, leaves: 0.0 };

    /// That of `workload` among `all`, for some of which a share is reserved.
    #[must_use]
    pub fn of(workload: &Workload, all: &[Workload], reserve: &BTreeMap<WorkloadName, f64>) -> Self {
        let urgency = |workload: &Workload| hundredths(workload.effective_criticality());
        let above = all.iter().filter(|other| urgency(other) > urgency(workload));
        Self { urgency: urgency(workload), leaves: above.filter_map(|other| reserve.get(&other.name)).sum() }
    }

    /// Whether nobody sits waiting for its answer, so that it may as well come again.
    pub(super) fn is_patient(self) -> bool {
        self.urgency < hundredths(STRICT_FROM)
    }
}

fn hundredths(criticality: f64) -> u8 {
    (criticality * 100.0).round() as u8
}
