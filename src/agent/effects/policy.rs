//! Effects of the policy core: records each decision, and performs the other outputs.

use std::sync::Arc;
use std::time::Duration;

use super::steps::Executor;
use crate::agent::actors::owner::Effects;
use crate::agent::actors::responses::PolicyResponse;
use crate::agent::store::Event;
use crate::base::core::Now;
use crate::cores::host::errands::{policy_said, unheard};
use crate::cores::policy::record::DecisionRecord;
use crate::cores::policy::{CostedInput, CostedPolicy, Input, Output};

/// Performs the policy's outputs.
pub(crate) struct PolicyEffects {
    executor: Arc<Executor>,
    turn_took: Duration,
}

impl PolicyEffects {
    pub(crate) fn new(executor: Arc<Executor>) -> Self {
        Self { executor, turn_took: Duration::ZERO }
    }

    fn keep(&self, record: &Arc<DecisionRecord>) {
        self.executor.links.metrics.decision_took(self.turn_took);
        let workload = self.executor.links.metrics.workload(&record.workload.name);
        workload.decided(record.outcome);
        self.executor.links.metrics.decided(record.outcome);
        for candidate in record.candidates.iter().filter(|candidate| !candidate.admissible) {
            workload.rejected(candidate.code);
        }
        if let Some(journal) = self.executor.links.journal.get() {
            journal.decided(record);
        }
        self.executor.store.keep(record.clone());
    }
}

impl Effects for PolicyEffects {
    type Core = CostedPolicy;
    type Answer = PolicyResponse;

    fn tick() -> CostedInput {
        Input::Tick.into()
    }

    fn took(&mut self, elapsed: Duration) {
        self.turn_took = elapsed;
    }

    fn unheard(&mut self, answer: PolicyResponse) {
        if let PolicyResponse::Route(Ok(record)) = answer
            && let Some(told) = unheard(&record)
        {
            self.executor.links.tell_policy(told);
        }
    }

    fn perform(&mut self, _: &CostedPolicy, now: Now, output: Output) -> Option<(u64, PolicyResponse)> {
        match &output {
            Output::Decided(record) => self.keep(record),
            Output::OverrideEnded(target) => {
                tracing::info!(%target, "override ended");
                self.executor.store.tell(&Event::Override { ts: now.wall_ms, target, state: None, reason: None });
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
                self.executor.carry_out(steps.into_iter());
            }
        }
        None
    }
}
