//! Effects of the policy core: records each decision, and performs the other outputs.

mod answer;

use std::sync::Arc;
use std::time::Duration;

use crate::agent::actors::owner::Effects;
use crate::agent::links::Links;
use crate::agent::store::Event;
use crate::base::core::Now;
use crate::cores::host::errands::{policy_said, unheard};
use crate::cores::policy::record::DecisionRecord;
use crate::cores::policy::{CostedInput, CostedPolicy, Input, Output};
pub(crate) use answer::Answer;

/// Performs the policy's outputs.
pub(crate) struct PolicyEffects {
    links: Arc<Links>,
    turn_took: Duration,
}

impl PolicyEffects {
    pub(crate) fn new(links: Arc<Links>) -> Self {
        Self { links, turn_took: Duration::ZERO }
    }

    fn keep(&self, record: &Arc<DecisionRecord>) {
        self.links.metrics.decision_took(self.turn_took);
        let workload = self.links.metrics.workload(&record.workload.name);
        workload.decided(record.outcome);
        self.links.metrics.decided(record.outcome);
        for candidate in record.candidates.iter().filter(|candidate| !candidate.admissible) {
            workload.rejected(candidate.code);
        }
        if let Some(journal) = self.links.journal.get() {
            journal.decided(record);
        }
        self.links.store.keep(record.clone());
    }
}

impl Effects for PolicyEffects {
    type Core = CostedPolicy;
    type Answer = Answer;

    fn tick() -> CostedInput {
        Input::Tick.into()
    }

    fn took(&mut self, elapsed: Duration) {
        self.turn_took = elapsed;
    }

    fn unheard(&mut self, answer: Answer) {
        if let Answer::Route(Ok(record)) = answer
            && let Some(told) = unheard(&record)
        {
            self.links.tell_policy(told);
        }
    }

    fn perform(&mut self, _: &CostedPolicy, now: Now, output: Output) -> Option<(u64, Answer)> {
        match &output {
            Output::Decided(record) => self.keep(record),
            Output::OverrideEnded(target) => {
                tracing::info!(%target, "override ended");
                self.links.store.tell(&Event::Override { ts: now.wall_ms, target, state: None, reason: None });
            }
            _ => {}
        }
        match output {
            Output::Answer { key, result } => return Some((key, Answer::Route(result))),
            Output::Plan { key, result } => return Some((key, Answer::Plan(result))),
            Output::Done { key, changed } => return Some((key, Answer::Done(changed))),
            other => {
                let mut steps = Vec::new();
                policy_said(other, &mut steps);
                self.links.carry_out(steps.into_iter());
            }
        }
        None
    }
}
