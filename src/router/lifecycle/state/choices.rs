//! Keeps the figures of each choice of a path, from which the gateway builds its decision records.

use super::{MAX_ATTEMPTS, RequestState};
use crate::engines::EndpointId;
use crate::fleet::Fleet;
use crate::placement::Scope;
use crate::report::{PathChoice, PathOption};
use crate::rules::Policy;

impl RequestState {
    /// Records the choice of a path. Call this before the request is counted on its decode endpoint. If an agent placed
    /// the request, the agent's record already covers everything except the paths of other prefill engines and of
    /// individual ranks.
    pub(super) fn record_split(&mut self, fleet: &Fleet, ends: (EndpointId, EndpointId), is_placed: bool) {
        let others = fleet.placer().other_paths(&self.demand, ends);
        if !is_placed || !others.is_empty() {
            let excluded = self.forbidden_decodes(fleet, ends.0.engine);
            let options =
                fleet.placer().path_options(self.decode_search(ends.0, &excluded, Scope::Any), ends.1, others);
            self.add_choice(fleet, options, true);
        }
    }

    /// Records the gray paths that a request has avoided by not being split.
    pub(super) fn record_unsplit(&mut self, fleet: &Fleet) {
        self.add_choice(fleet, fleet.placer().refused_paths(&self.demand, self.limits()), false);
    }

    fn add_choice(&mut self, fleet: &Fleet, options: Vec<PathOption>, has_chosen: bool) {
        if options.is_empty() {
            return;
        }
        if self.trail.choices.len() >= MAX_ATTEMPTS {
            self.trail.choices.remove(1);
        }
        let policy = match self.rules.decode_policy {
            Policy::Seam => "seam",
            Policy::RoundRobin => "round_robin",
            Policy::Random => "random",
        };
        self.trail.choices.push(PathChoice {
            attempt: self.attempt_name().to_owned(),
            number: self.trail.attempt_count,
            wall_ms: fleet.checks.wall_ms,
            policy: policy.into(),
            limits: self.limits(),
            options,
            has_chosen,
        });
    }
}
