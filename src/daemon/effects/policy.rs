//! Effects of the policy core: records each decision, and performs the other outputs.

use std::sync::Arc;
use std::time::Duration;

use seam_cores::host::policy_steps::{policy_said, unheard};
use seam_cores::policy::record::DecisionRecord;
use seam_cores::policy::{Input, Output, Policy};
use seam_types::core::Now;

use super::steps::Executor;
use crate::actors::owner::Effects;
use crate::actors::responses::PolicyResponse;
use crate::store::Event;

/// Performs the policy's outputs.
pub(crate) struct PolicyEffects {
    executor: Arc<Executor>,
    step_duration: Duration,
}

impl PolicyEffects {
    pub(crate) fn new(executor: Arc<Executor>) -> Self {
        Self { executor, step_duration: Duration::ZERO }
    }

    fn record_decision(&self, record: &Arc<DecisionRecord>) {
        self.executor.cores.metrics.decision_took(self.step_duration);
        self.executor.cores.metrics.count_decision(record);
        self.executor.cores.metrics.decided(record.outcome);
        if let Some(journal) = self.executor.cores.journal.get() {
            journal.decided(record);
        }
        self.executor.store.insert(record.clone());
    }
}

impl Effects for PolicyEffects {
    type Core = Policy;
    type Response = PolicyResponse;

    fn tick() -> Input {
        Input::Tick
    }

    fn step_took(&mut self, elapsed: Duration) {
        self.step_duration = elapsed;
    }

    fn undelivered(&mut self, response: PolicyResponse) {
        if let PolicyResponse::Route(Ok(record)) = response
            && let Some(input) = unheard(&record)
        {
            self.executor.cores.send_to_policy(input);
        }
    }

    fn perform(&mut self, _: &Policy, now: Now, output: Output) -> Option<(u64, PolicyResponse)> {
        match &output {
            Output::Decided(record) => self.record_decision(record),
            Output::OverrideEnded(target) => {
                tracing::info!(%target, "override ended");
                self.executor.store.publish(&Event::Override { ts: now.wall_ms, target, state: None, reason: None });
            }
            _ => {}
        }
        match output {
            Output::Answer { key, result } => return Some((key, PolicyResponse::Route(result))),
            Output::Plan { key, result } => return Some((key, PolicyResponse::Plan(result))),
            Output::Done { key, changed } => return Some((key, PolicyResponse::Done(changed))),
            other => {
                let mut steps = Vec::new();
                policy_said(other, &mut steps);
                self.executor.execute(steps.into_iter());
            }
        }
        None
    }
}
