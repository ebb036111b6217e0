//! What the policy wants done: lease calls, the end of an attempt, and that the path it chose is watched.

use super::Step;
use super::lease_calls::Call;
use crate::model::LeaseCall;
use crate::policy::record::DecisionRecord;
use crate::policy::{Input, Output};

/// What follows from an output of the policy. Answers go to whoever asked, by their keys.
pub fn policy_said(output: Output, out: &mut Vec<Step>) {
    match output {
        Output::Decided(record) => {
            let leased = record.lease.as_ref().and(record.chosen.as_ref());
            out.extend(leased.and_then(|chosen| chosen.path.clone()).map(Step::Used));
        }
        Output::Ask { node, ask, timeout_ms } => out.push(Step::Call(Call::ask(node, ask, timeout_ms))),
        Output::Renew { lease, ttl_ms } => {
            out.push(Step::Call(Call::about(lease.node.clone(), LeaseCall::Renew { lease, ttl_ms })));
        }
        Output::GiveBack(lease) => {
            out.push(Step::Call(Call::about(lease.node.clone(), LeaseCall::Release(lease))));
        }
        // What has landed stays its engine's, and what has not ends by its time to live.
        Output::GiveUp(lease) => out.push(Step::Call(Call::about(lease.node.clone(), LeaseCall::GiveUp(lease)))),
        Output::Stop { transfer, lease, cancelled } => out.push(Step::Stop { transfer, lease, cancelled }),
        Output::Answer { .. } | Output::Plan { .. } | Output::Done { .. } | Output::OverrideEnded(_) => {}
    }
}

/// What the policy hears of a decision whose caller had gone before it came.
#[must_use]
pub fn unheard(record: &DecisionRecord) -> Option<Input> {
    record.lease.as_ref().map(|lease| Input::Unheard { lease: lease.id.clone() })
}
