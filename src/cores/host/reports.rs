//! Routes the health core's outputs: every path report goes to the policy, and unhealthy paths also go to the mesh.

use seam_types::core::{Mono, Now};
use seam_types::model::{ObservedPath, PathState};

use super::{Step, Told};
use crate::health::{HealthCore, Output};
use crate::mesh::{self, chunk_paths};
use crate::policy;

/// Minimum interval between publications to the mesh, in milliseconds.
const PUBLISH_INTERVAL_MS: u64 = 200;

/// The rate limiter for publishing path states to the mesh.
#[derive(Clone, Debug, Default)]
pub struct Reports {
    published_at: Option<Mono>,
    /// A path has changed state or gone since the last publication.
    has_changes: bool,
}

impl Reports {
    /// Appends the steps for one output of the health core. Pass `core` as it is after producing that output.
    pub fn health_said(&mut self, core: &HealthCore, now: Now, output: Output, out: &mut Vec<Step>) {
        match output {
            Output::Report(report) => {
                self.publish(core, now, out);
                out.push(Step::Offer(policy::Input::Report(report)));
            }
            // The report that follows triggers the publication.
            Output::Transition { .. } => self.has_changes = true,
            Output::Gone(_) => {
                self.has_changes = true;
                // Normally another path's next report triggers the publication. With no path left, publish at once.
                if core.paths().next().is_none() {
                    self.published_at = None;
                }
                self.publish(core, now, out);
            }
            Output::Canary(canary) => out.push(Step::Canary(canary)),
            Output::Discarded { .. } | Output::Refused(_) | Output::Frozen(_) => {}
        }
    }

    /// Publishes all unhealthy paths, if something has changed and the interval has passed.
    fn publish(&mut self, core: &HealthCore, now: Now, out: &mut Vec<Step>) {
        if !self.has_changes
            || self.published_at.is_some_and(|published_at| now.mono < published_at.plus_ms(PUBLISH_INTERVAL_MS))
        {
            return;
        }
        let unhealthy = core.paths().filter(|(_, health)| health.state != PathState::Healthy);
        let observed: Vec<ObservedPath> =
            unhealthy.map(|(path, health)| ObservedPath { path: path.clone(), health }).collect();
        out.push(Step::Tell(Told::Mesh(mesh::Input::PublishPaths(chunk_paths(&observed)))));
        self.has_changes = false;
        self.published_at = Some(now.mono);
    }
}

#[cfg(test)]
mod tests {
    use seam_types::core::Mono;
    use seam_types::model::{PathHealth, PathId};

    use super::*;
    use crate::health::PathReport;

    #[test]
    fn publishing_is_rate_limited_except_when_the_last_path_goes() {
        let path: PathId = "p0>d0/r0/quic".parse().unwrap();
        let report = PathReport { path: path.clone(), version: 1, age_ms: 0, health: PathHealth::UNKNOWN };
        let from = PathState::Healthy;
        let to = PathState::DegradedUsable;
        let changed = Output::Transition { path: path.clone(), from, to };
        let mut reports = Reports::default();
        let mut publishes = |ms, output| {
            let now = Now { mono: Mono(0).plus_ms(ms), wall_ms: 0 };
            let mut out = Vec::new();
            reports.health_said(&HealthCore::default(), now, output, &mut out);
            out.iter().any(|step| matches!(step, Step::Tell(Told::Mesh(_))))
        };
        assert!(!publishes(0, Output::Report(report.clone())), "nothing has changed");
        assert!(!publishes(0, changed.clone()));
        assert!(publishes(0, Output::Report(report.clone())));
        assert!(!publishes(50, changed));
        assert!(!publishes(50, Output::Report(report.clone())));
        assert!(publishes(200, Output::Report(report.clone())));
        assert!(!publishes(400, Output::Report(report)), "nothing has changed since");
        assert!(publishes(410, Output::Gone(path)));
    }
}
