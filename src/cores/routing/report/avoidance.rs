//! Determines whether requests really avoid a fault, so that no finding claims a remedy that is not in effect.

use super::diagnosis::{Diagnosis, Topic};
use super::path_findings::PathFinding;
use crate::cores::routing::engines::Engine;
use crate::cores::routing::fleet::Fleet;
use crate::cores::routing::paths::{End, Path, PathCondition};
use crate::cores::routing::rules::{Policy, Rules};

use crate::base::model::NodeName;

/// What routing does about a gray part.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Avoidance {
    /// Classes take other paths if the fault exceeds their limits.
    ByClass,
    NoHealthyPath,
    /// The leg that could avoid the fault is placed by round robin or at random.
    FixedPolicy,
    /// The gateway only watches, and another router carries the traffic.
    OtherRouter,
}

impl Fleet {
    pub(crate) fn avoidance(&self, finding: &PathFinding, rules: &Rules) -> Avoidance {
        if self.coverage().is_watching {
            return Avoidance::OtherRouter;
        }
        let Path { from: sender, model, .. } = finding.example;
        let pairs = || {
            self.pairs_up().filter(|(from, to)| {
                from.is_serving()
                    && to.is_serving()
                    && to.model_key() == model
                    && !self.engines.restrictions.takes_out(from, to)
            })
        };
        let has_healthy_ranks = |(from, to): (&Engine, &Engine)| {
            self.has_healthy_path(from.end(None), to)
                && from.ranks_up().any(|(id, _)| self.has_healthy_path(from.end(Some(id.rank)), to))
        };
        let policy = if pairs().any(|(from, to)| from.id == sender.engine && self.has_healthy_path(sender, to)) {
            rules.decode_policy
        } else if pairs().any(has_healthy_ranks) {
            rules.prefill_policy
        } else {
            return Avoidance::NoHealthyPath;
        };
        if policy == Policy::Seam { Avoidance::ByClass } else { Avoidance::FixedPolicy }
    }

    /// Whether some rank of `to` has a healthy path from `from`. The engine as a whole is tested first, to skip the
    /// ranks of a gray engine.
    fn has_healthy_path(&self, from: End, to: &Engine) -> bool {
        let is_healthy = |rank| self.paths.estimates.condition(to.path_from(from, rank)) != PathCondition::Gray;
        is_healthy(None) && to.ranks_up().any(|(id, _)| is_healthy(Some(id.rank)))
    }

    /// A notice that the configured policy ignores costs. It is shown while there is a fault that only cost-based
    /// routing would avoid.
    pub(crate) fn ignored_faults(&self, gateway: &NodeName, rules: &Rules) -> Option<Diagnosis> {
        let mut ranks = self.engines.iter().filter(|it| it.is_serving()).flat_map(|it| &it.endpoints);
        let (key, policy, leg) = match (rules.prefill_policy, rules.decode_policy) {
            (prefill, decode) if prefill == rules.policy && decode == rules.policy => ("policy", rules.policy, ""),
            (Policy::Seam, Policy::Seam) => ("policy", rules.policy, "aggregated "),
            (prefill, Policy::Seam) => ("prefill_policy", prefill, "prefill "),
            (_, decode) => ("decode_policy", decode, "decode "),
        };
        let method = match policy {
            Policy::Seam => return None,
            Policy::RoundRobin => "by round robin",
            Policy::Random => "at random",
        };
        let has_fault = !self.paths.estimates.link_faults().is_empty()
            || self.path_findings().iter().any(|it| self.avoidance(it, rules) == Avoidance::FixedPolicy)
            || ranks.any(|it| it.speed.if_slow().is_some() || it.nic_is_down == Some(false));
        if !has_fault || self.coverage().is_watching {
            return None;
        }
        let found = Diagnosis::new(Topic::Hint, format!("{gateway} chooses {leg}engines {method}"))
            .with_evidence("this policy ignores gray paths and slow engines");
        Some(found.with_advice(format!("remove --{} or gateway.{key}", key.replace('_', "-"))))
    }
}
