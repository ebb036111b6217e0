//! Compares this host's classes and declared bandwidths with what its healthy paths achieve.

use seam_findings::PathDetail;
use seam_findings::limits::{steady_noise, unmet_latency_limit, unreached_bandwidth};
use seam_types::diagnosis::Fault;
use seam_types::model::{Outcome, Workload, builtin_workloads};

use super::{DecisionFilter, ServiceInner};

/// A class is in use if it has had a request within this many milliseconds.
const IN_USE_MS: u64 = 60_000;

impl ServiceInner {
    pub(super) async fn limit_faults(&self, paths: &[PathDetail]) -> Vec<Fault> {
        let config = self.config.borrow().clone();
        let mut all: Vec<_> = config.workloads().iter().filter_map(|class| self.class_fault(class, paths)).collect();
        let Some(health) = self.cores.health.get() else { return all };
        let read = health.read(|core, now| (core.achieved_gbps(now.mono), core.shared_noise())).await;
        let Ok(Some((achieved_gbps, noise))) = read else { return all };
        all.extend(noise.map(|noise| steady_noise(&self.node, noise)));
        for rail in config.rails.iter().filter(|rail| rail.bandwidth_gbps.is_some()) {
            // A path has the lower bandwidth of its two ends.
            let declared_gbps = paths.iter().filter(|it| it.path.rail == rail.name).map(|it| it.gbps).reduce(f64::max);
            if let Some((declared_gbps, achieved_gbps)) = declared_gbps.zip(achieved_gbps.get(&rail.name)) {
                all.extend(unreached_bandwidth(&self.node, &rail.name, declared_gbps, *achieved_gbps));
            }
        }
        all
    }

    fn class_fault(&self, class: &Workload, paths: &[PathDetail]) -> Option<Fault> {
        // Return early unless the class has a latency limit that the paths do not meet. This comes first because the
        // search for the class's newest decision, below, may read all stored decisions.
        unmet_latency_limit(&self.node, class, paths, false)?;
        let since = Some(self.cores.clock.now().wall_ms.saturating_sub(IN_USE_MS));
        let filter = DecisionFilter { class: Some(class.name.clone()), since, limit: 1, ..DecisionFilter::default() };
        let newest = self.parts.store.find(&filter).pop();
        // Do not warn about a built-in class that is neither in use nor customised.
        if newest.is_none() && builtin_workloads().contains(class) {
            return None;
        }
        let is_refused = newest.is_some_and(|record| record.outcome == Outcome::NoAdmissiblePool);
        unmet_latency_limit(&self.node, class, paths, is_refused)
    }
}
