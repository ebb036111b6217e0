//! Determines whether requests really avoid a fault, so that no finding claims a remedy that is not in effect.

use std::collections::BTreeSet;

use seam_cores::policy::limits::Limits;
use seam_types::diagnosis::{Fault, Site, Symptom, Topic};
use seam_types::model::{NodeName, WorkloadName};

use super::path_findings::PathFinding;
use crate::engines::Engine;
use crate::fleet::Fleet;
use crate::paths::{End, Path, PathCondition};
use crate::rules::{Policy, Rules};

/// What routing does about a gray part.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Avoidance {
    /// Classes take other paths if the fault exceeds their limits.
    ByClass,
    NoHealthyPath,
    /// The leg that could avoid the fault is placed by round robin or at random.
    FixedPolicy,
    /// The gateway only watches, and another router carries the traffic.
    OtherRouter,
}

impl Fleet {
    /// Says which of the `classes` avoid the paths of `finding`. Only those `in_use` are named.
    pub fn effect_on_classes(
        &self,
        finding: &PathFinding,
        rules: &Rules,
        classes: &[(WorkloadName, Limits)],
        in_use: &BTreeSet<WorkloadName>,
    ) -> String {
        let mut admitted = BTreeSet::new();
        let mut refused = BTreeSet::new();
        for (name, limits) in classes {
            if self.paths.assess(finding.example, (*limits).into()).is_admissible {
                admitted.insert(name.clone());
            } else {
                refused.insert(name.clone());
            }
        }
        let avoiding = listed(&refused, in_use).unwrap_or_else(|| "stricter classes".to_owned());
        match self.avoidance(finding, rules) {
            Avoidance::OtherRouter => "your router may still use these paths".to_owned(),
            Avoidance::FixedPolicy => "every class still uses these paths, because of the gateway's policy".to_owned(),
            Avoidance::ByClass if finding.fault.is_lost || admitted.is_empty() => "avoided by every class".to_owned(),
            _ if refused.is_empty() => "within the limits of every class".to_owned(),
            Avoidance::NoHealthyPath => format!("over the limits of {avoiding}, but no healthy path is left"),
            Avoidance::ByClass => match listed(&admitted, in_use) {
                Some(tolerating) => format!("avoided by {avoiding}; within the limits of {tolerating}"),
                None => format!("avoided by {avoiding}"),
            },
        }
    }

    fn avoidance(&self, finding: &PathFinding, rules: &Rules) -> Avoidance {
        if self.is_watching() {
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
        let is_healthy = |rank| self.paths.condition(to.path_from(from, rank)) != PathCondition::Gray;
        is_healthy(None) && to.ranks_up().any(|(id, _)| is_healthy(Some(id.rank)))
    }

    /// A notice that the configured policy ignores costs. It is shown while there is a fault that only cost-based
    /// routing would avoid.
    pub fn ignored_faults(&self, gateway: &NodeName, rules: &Rules) -> Option<Fault> {
        let mut ranks = self.engines.iter().filter(|it| it.is_serving()).flat_map(|it| &it.endpoints);
        let (key, policy, leg) = match (rules.prefill_policy, rules.decode_policy) {
            (prefill, decode) if prefill == rules.policy && decode == rules.policy => ("policy", rules.policy, None),
            (Policy::Seam, Policy::Seam) => ("policy", rules.policy, Some("aggregated")),
            (prefill, Policy::Seam) => ("prefill_policy", prefill, Some("prefill")),
            (_, decode) => ("decode_policy", decode, Some("decode")),
        };
        if policy == Policy::Seam {
            return None;
        }
        let has_fault = !self.paths.link_faults().is_empty()
            || self.path_findings().iter().any(|it| self.avoidance(it, rules) == Avoidance::FixedPolicy)
            || ranks.any(|it| it.speed.if_slow().is_some() || it.nic_is_down == Some(false));
        if !has_fault || self.is_watching() {
            return None;
        }
        let is_random = policy == Policy::Random;
        let symptom = Symptom::IgnoresFaults { key: key.to_owned(), leg: leg.map(str::to_owned), is_random };
        let found = Fault::new(Topic::Hint, Site::Node(gateway.clone()), symptom);
        Some(found.with_figures("this policy ignores gray paths and slow engines"))
    }
}

/// Lists those of the `classes` that are in use, if any is.
fn listed(classes: &BTreeSet<WorkloadName>, in_use: &BTreeSet<WorkloadName>) -> Option<String> {
    let names = Vec::from_iter(classes.intersection(in_use).map(WorkloadName::as_str));
    if names.is_empty() { None } else { Some(names.join(", ")) }
}
