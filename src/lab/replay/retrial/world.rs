//! Rebuilds one node's path health and policy state from its journal, under the recorded or the changed rules.

use std::sync::Arc;

use seam_cores::health::{self, HealthCore};
use seam_cores::policy::record::DecisionRecord;
use seam_cores::policy::{self, Policy, RouteProblem};
use seam_journal::{Part, Snapshot};
use seam_types::core::{Core, Mono, Now};

use super::Rules;

/// A decision, or the reason why the request is invalid.
pub(super) type RouteResult = Result<Arc<DecisionRecord>, RouteProblem>;

/// One node's health and policy cores.
///
/// Health is recomputed from the recorded samples and fed to the policy. The effects of the node's decisions (leases,
/// transfers) are not replayed: every decision here is a dry run.
#[derive(Default)]
pub(super) struct World {
    rules: Rules,
    health: Option<HealthCore>,
    policy: Option<Policy>,
    now: Mono,
}

impl World {
    pub(super) fn new(rules: Rules) -> Self {
        Self { rules, ..Self::default() }
    }

    /// Restores a core from a snapshot, unless that core is already running.
    pub(super) fn begin(&mut self, now: Now, snapshot: &Snapshot) {
        match snapshot {
            Snapshot::Health(snapshot) if self.health.is_none() => {
                let rules = self.rules.health(snapshot.settings.clone());
                let mut core = HealthCore::restore((**snapshot).clone());
                if rules != snapshot.settings {
                    let now = self.monotonic(now);
                    core.step(now, health::Input::Configure(rules), &mut Vec::new());
                }
                self.health = Some(core);
            }
            Snapshot::Policy(snapshot) if self.policy.is_none() => {
                let mut core = Policy::restore((**snapshot).clone());
                core.forget_requests();
                let rules = self.rules.policy(core.settings().clone());
                core.step(self.monotonic(now), policy::Input::Configure(Box::new(rules)), &mut Vec::new());
                self.policy = Some(core);
            }
            _ => {}
        }
    }

    /// Drops a core whose recorded inputs have a gap.
    pub(super) fn interrupted(&mut self, part: Part) {
        match part {
            Part::Health => self.health = None,
            Part::Policy => self.policy = None,
            Part::Ledger | Part::Mesh => {}
        }
    }

    pub(super) fn health(&mut self, now: Now, input: health::Input) {
        let now = self.monotonic(now);
        let Some(core) = &mut self.health else { return };
        let input = match input {
            health::Input::Configure(settings) => health::Input::Configure(self.rules.health(settings)),
            other => other,
        };
        let mut reports = Vec::new();
        core.step(now, input, &mut reports);
        for report in reports {
            if let (health::Output::Report(report), Some(policy)) = (report, &mut self.policy) {
                policy.step(now, policy::Input::Report(report), &mut Vec::new());
            }
        }
    }

    /// Feeds the policy an input, unless it belongs to an individual request.
    pub(super) fn policy(&mut self, now: Now, input: policy::Input) {
        let now = self.monotonic(now);
        let Some(core) = &mut self.policy else { return };
        let input = match input {
            policy::Input::Report(_) if self.health.is_some() => return,
            policy::Input::Configure(settings) => policy::Input::Configure(Box::new(self.rules.policy(*settings))),
            policy::Input::Route { .. }
            | policy::Input::Serve { .. }
            | policy::Input::LeaseAnswer { .. }
            | policy::Input::TransferStart { .. }
            | policy::Input::TransferFailed { .. }
            | policy::Input::TransferEnded { .. }
            | policy::Input::TransferWaited { .. }
            | policy::Input::Release { .. }
            | policy::Input::Renewed { .. }
            | policy::Input::Unheard { .. }
            | policy::Input::Cancel { .. } => return,
            other @ (policy::Input::Peer { .. }
            | policy::Input::PeerGone { .. }
            | policy::Input::Load { .. }
            | policy::Input::Host { .. }
            | policy::Input::Paths { .. }
            | policy::Input::Faults { .. }
            | policy::Input::Report(_)
            | policy::Input::Override { .. }
            | policy::Input::Withdraw { .. }
            | policy::Input::Tick) => other,
        };
        core.step(now, input, &mut Vec::new());
    }

    /// Whether the node is ready to route, which needs a health report for one of its paths and the load of one host.
    /// Until then the node is still starting up, and would refuse every request.
    pub(super) fn routes(&self, now: Now) -> bool {
        let is_informed = |policy: &Policy| {
            let view = policy.view();
            view.paths(now).any(|path| path.age_ms.is_some()) && view.loads(now).next().is_some()
        };
        self.health.is_some() && self.policy.as_ref().is_some_and(is_informed)
    }

    /// Decides a request as a dry run, or returns why it is invalid. `None` while the policy core's state is unknown.
    pub(super) fn decide(&mut self, now: Now, mut input: policy::Input) -> Option<RouteResult> {
        let now = self.monotonic(now);
        let (policy::Input::Route { request, .. } | policy::Input::Serve { request, .. }) = &mut input else {
            return None;
        };
        request.dry_run = true;
        let core = self.policy.as_mut()?;
        let mut outputs = Vec::new();
        core.step(now, self.rules.classes.apply(input), &mut outputs);
        outputs.into_iter().find_map(|output| match output {
            policy::Output::Answer { result, .. } => Some(result),
            _ => None,
        })
    }

    /// Keeps time monotonic: steps of different cores can reach the journal microseconds out of order.
    fn monotonic(&mut self, now: Now) -> Now {
        self.now = self.now.max(now.mono);
        Now { mono: self.now, ..now }
    }
}
