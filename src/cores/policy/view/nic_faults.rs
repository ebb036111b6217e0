//! This node's paths that cross a faulty NIC, as the NIC's host reports them (see `nics/paths.rs`).

use std::collections::BTreeMap;

use super::Observed;
use crate::base::model::{Blame, NodeName, PathHealth, PathId};

/// For each such path: the end that has the fault, and the best health that the fault allows.
#[derive(Clone, Debug, Default, PartialEq)]
pub(super) struct NicFaults(BTreeMap<PathId, (Blame, PathHealth)>);

impl NicFaults {
    pub(super) fn of(observed: &Observed, own: &NodeName) -> Self {
        let mut faults = Self::default();
        for ((observer, _), reports) in observed {
            for report in reports.iter().filter(|it| it.path.source == *own && it.health.sample_count == 0) {
                let end = match observer {
                    _ if observer == own => Blame::Source,
                    _ if *observer == report.path.destination => Blame::Destination,
                    _ => continue,
                };
                let health = faults.limit(&report.path, report.health);
                faults.0.insert(report.path.clone(), (end, health));
            }
        }
        faults
    }

    pub(super) fn blame(&self, path: &PathId) -> Option<Blame> {
        self.0.get(path).map(|(end, _)| *end)
    }

    /// A path's measured health, with a state and a bandwidth that are no better than its NICs allow.
    #[inline]
    pub(super) fn limit(&self, path: &PathId, mut health: PathHealth) -> PathHealth {
        if let Some((_, limit)) = self.0.get(path) {
            if limit.state.severity() > health.state.severity() {
                health.state = limit.state;
            }
            health.bandwidth_ratio = health.bandwidth_ratio.into_iter().chain(limit.bandwidth_ratio).reduce(f64::min);
        }
        health
    }
}
