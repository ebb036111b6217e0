//! Tracks the priorities of this gateway's responses on an endpoint. They tell whose streams a prompt would stall, and
//! how many requests a more urgent one could displace from an engine that preempts.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use super::ByStrictness;
use crate::request::is_strict;

/// A request's priority inside the engine. The engine preempts the lowest first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) struct EnginePriority {
    pub(crate) urgency: u8,
    /// The request's class has a guaranteed minimum share, which preempting it would violate.
    pub(crate) is_protected: bool,
}

/// The priorities of the requests in flight on one endpoint.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(crate) struct Preemption {
    /// See [`EngineStatus::preemption_threshold`](seam_engines::EngineStatus::preemption_threshold).
    pub(crate) threshold: Option<u8>,
    /// Each request's priority, keyed by the sequence number of its routing choice.
    requests: BTreeMap<u64, EnginePriority>,
    counts: BTreeMap<EnginePriority, u32>,
}

impl Preemption {
    pub(crate) fn add(&mut self, choice: u64, priority: EnginePriority) {
        self.requests.insert(choice, priority);
        *self.counts.entry(priority).or_default() += 1;
    }

    pub(super) fn most_urgent(&self) -> Option<u8> {
        self.counts.last_key_value().map(|(priority, _)| priority.urgency)
    }

    pub(crate) fn responses(&self) -> ByStrictness {
        let mut responses = ByStrictness::default();
        for (priority, count) in &self.counts {
            responses.add(f64::from(*count), is_strict(priority.urgency));
        }
        responses
    }

    pub(crate) fn release(&mut self, choice: u64) {
        if let Some(priority) = self.requests.remove(&choice)
            && let Some(count @ 2..) = self.counts.remove(&priority)
        {
            self.counts.insert(priority, count - 1);
        }
    }

    /// The number of requests that a request of this urgency can preempt, including those already preempted.
    pub(crate) fn outranked_by(&self, urgency: u8) -> u32 {
        let Some(threshold) = self.threshold else { return 0 };
        let gives_way = |it: &EnginePriority| !it.is_protected && urgency.saturating_sub(it.urgency) > threshold;
        self.counts.iter().take_while(|(priority, _)| gives_way(priority)).map(|(_, count)| count).sum()
    }
}
