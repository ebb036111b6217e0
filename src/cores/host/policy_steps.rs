//! Turns the policy's outputs into steps: lease calls, stopping an attempt, and prioritising probes of a chosen path.

use seam_types::model::LeaseCall;

use super::Step;
use super::lease_calls::Call;
use crate::policy::record::DecisionRecord;
use crate::policy::{Input, Output};

/// Appends the steps for one policy output. A response to a call, such as [`Output::Answer`], adds no step: the caller
/// sends it to whoever made that call.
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
        // Giving up a lease is safe even if the data did arrive, because the decode engine then keeps the data. If the
        // call is lost, an unused lease still expires by its TTL.
        Output::GiveUp(lease) => out.push(Step::Call(Call::about(lease.node.clone(), LeaseCall::GiveUp(lease)))),
        Output::Stop { transfer, lease, cancelled } => out.push(Step::Stop { transfer, lease, cancelled }),
        Output::Answer { .. } | Output::Plan { .. } | Output::Done { .. } | Output::OverrideEnded(_) => {}
    }
}

/// Returns the policy input that releases a decision's lease, for when the caller disconnected before the response.
#[must_use]
pub fn unheard(record: &DecisionRecord) -> Option<Input> {
    record.lease.as_ref().map(|lease| Input::Unheard { lease: lease.id.clone() })
}
