//! Simulated lease RPCs between agents, sent on a stream and retried while the network is cut.

use seam_cores::host::lease_calls::{self, Next};
use seam_cores::host::{self, Told};
use seam_cores::ledger;
use seam_types::model::{LeaseCall, LeaseCallReply, LeaseRefusal, LeaseReply};

use super::World;
use crate::event::{LocalEvent, Message};
use crate::node::LedgerRequest;

/// A call that is waiting for its response or for a retry.
pub(super) struct Call {
    caller: usize,
    incarnation: u32,
    call: lease_calls::Call,
}

impl World {
    /// Sends a lease RPC from `caller` to another host's ledger, and starts its timeout.
    pub(super) fn call(&mut self, caller: usize, call: lease_calls::Call) {
        let Some(incarnation) = self.nodes.get(caller).map(|node| node.incarnation) else { return };
        let to = self.index_of(&call.node);
        let timeout_ms = call.timeout_ms;
        let ticket = self.next_id();
        self.calls.insert(ticket, Call { caller, incarnation, call });
        if let Some(to) = to {
            self.send(caller, to, Message::LeaseCall { ticket });
        }
        self.set_timer(caller, timeout_ms, LocalEvent::LeaseTimeout { ticket });
    }

    /// Delivers a call to its destination host.
    pub(super) fn lease_called(&mut self, node: usize, ticket: u64) {
        let Some((caller, call)) = self.calls.get(&ticket).map(|call| (call.caller, call.call.call.clone())) else {
            return;
        };
        let Some(from) = self.nodes.get(caller).map(|node| node.name.clone()) else { return };
        if self.cores_mut(node).is_some_and(|cores| cores.ledger.is_some()) {
            self.call_ledger(node, LedgerRequest::Call { ticket }, |key| ledger::Input::Call { key, from, call });
        } else {
            self.reply_lease(node, ticket, refused(&call, LeaseRefusal::NotDecode));
        }
    }

    pub(super) fn reply_lease(&mut self, node: usize, ticket: u64, reply: LeaseCallReply) {
        let Some(call) = self.calls.get(&ticket) else { return };
        let caller = call.caller;
        if let LeaseCall::Ask(_) = call.call.call {
            self.audit.record_lease_response(self.now_ns, caller, node, &reply);
        }
        self.send(node, caller, Message::LeaseReply { ticket, reply });
    }

    /// Delivers a response to the caller.
    pub(super) fn lease_replied(&mut self, ticket: u64, reply: LeaseCallReply) {
        self.lease_call_ended(ticket, Some(reply));
    }

    pub(super) fn lease_timed_out(&mut self, ticket: u64) {
        self.lease_call_ended(ticket, None);
    }

    fn lease_call_ended(&mut self, ticket: u64, reply: Option<LeaseCallReply>) {
        let Some(Call { caller, incarnation, mut call }) = self.calls.remove(&ticket) else { return };
        if self.nodes.get(caller).is_none_or(|node| node.incarnation != incarnation) {
            return;
        }
        self.record_event(
            caller,
            host::Heard::Called { node: call.node.clone(), call: call.call.clone(), reply: reply.clone() },
        );
        match call.answered(reply) {
            Next::Again => self.call(caller, call),
            Next::Later(pause_ms) => {
                let ticket = self.next_id();
                self.calls.insert(ticket, Call { caller, incarnation, call });
                self.set_timer(caller, pause_ms, LocalEvent::LeaseCallRetry { ticket });
            }
            Next::GivenUp => self.audit.not_handed_back += 1,
            next => next.told().into_iter().for_each(|input| self.post(caller, Told::Policy(input))),
        }
    }

    pub(super) fn retry_lease_call(&mut self, ticket: u64) {
        if let Some(Call { caller, call, .. }) = self.calls.remove(&ticket) {
            self.call(caller, call);
        }
    }
}

fn refused(call: &LeaseCall, refusal: LeaseRefusal) -> LeaseCallReply {
    match call {
        LeaseCall::Ask(_) => LeaseCallReply::Lease(LeaseReply::Refused { refusal, quote: None }),
        LeaseCall::Release(_) | LeaseCall::Renew { .. } | LeaseCall::GiveUp(_) => LeaseCallReply::Changed(false),
    }
}
