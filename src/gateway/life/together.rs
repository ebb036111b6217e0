//! How a try ends whose legs are both under way.

use super::{Failure, Life, Stage};
use crate::core::Mono;
use crate::gateway::{Chosen, Fleet};
use crate::model::NodeName;

impl Life {
    /// The prefill leg of [`Step::Together`](super::Step::Together) has ended well.
    pub fn handed_over(&mut self, now: Mono, fleet: &mut Fleet) {
        if let Stage::Together { prefill, node, since } = self.stage.clone() {
            fleet.computed(&prefill);
            fleet.worked(&prefill.node, None);
            fleet.took(now, &prefill, since);
            self.stage = Stage::Decoding { prefill, node };
        }
    }

    /// Its client has left; to be called before [`leave`](Self::leave).
    pub fn cancel(&self, now: Mono, fleet: &mut Fleet) {
        if let Stage::Together { prefill, node, .. } = &self.stage {
            keep_room(now, fleet, prefill, node);
        }
    }
}

/// One leg has failed, and the other was closed.
pub(super) fn failed(now: Mono, fleet: &mut Fleet, prefill: &Chosen, decode: &NodeName, failure: &Failure) {
    ended(fleet, prefill, decode);
    // Where an engine has said its last word, or has heard nothing, no KV is on its way.
    if matches!(failure, Failure::Broken(_) | Failure::Lost(_)) {
        keep_room(now, fleet, prefill, decode);
    }
}

pub(super) fn ended(fleet: &mut Fleet, prefill: &Chosen, decode: &NodeName) {
    fleet.computed(prefill);
    fleet.answered(decode, false);
}

fn keep_room(now: Mono, fleet: &mut Fleet, prefill: &Chosen, decode: &NodeName) {
    if prefill.connector.protocol().holds_cancelled_slots {
        fleet.cancelled(now, &prefill.node, decode);
    }
}
