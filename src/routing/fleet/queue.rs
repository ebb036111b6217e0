//! The requests that wait for capacity: one FIFO queue for each model and urgency.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use serde::{Deserialize, Serialize};

use crate::core::Mono;

/// The limit on waiting requests of one urgency. Each has its own, so that batch work cannot crowd out others.
const MAX_WAITING: usize = 8_192;
/// Only this many at the head of a queue look for capacity, because each look scans all endpoints.
const MAX_POLLING: usize = 256;
/// How long a queue counts as overloaded after a request timed out in it, in milliseconds.
const OVERLOADED_MS: u64 = 3_000;

#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
struct QueueKey {
    urgency: u8,
    model: Option<Arc<str>>,
}

/// A request's position in its queue. It keeps that position each time that it leaves to look for capacity.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(in crate::routing) struct Ticket {
    queue: QueueKey,
    number: u64,
}

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(in crate::routing) struct Queues {
    /// No set is empty.
    waiting: BTreeMap<QueueKey, BTreeSet<u64>>,
    overloaded_until: BTreeMap<QueueKey, Mono>,
    tickets: u64,
}

impl Queues {
    pub(in crate::routing) fn ticket(&mut self, model: Option<Arc<str>>, urgency: u8) -> Ticket {
        self.tickets += 1;
        Ticket { queue: QueueKey { urgency, model }, number: self.tickets }
    }

    /// Returns false if the queue is full.
    pub(in crate::routing) fn enter(&mut self, ticket: &Ticket) -> bool {
        let same_urgency = self.waiting.iter().filter(|(queue, _)| queue.urgency == ticket.queue.urgency);
        same_urgency.map(|(_, waiting)| waiting.len()).sum::<usize>() < MAX_WAITING
            && self.waiting.entry(ticket.queue.clone()).or_default().insert(ticket.number)
    }

    pub(in crate::routing) fn leave(&mut self, ticket: &Ticket) {
        if self.waiting.get_mut(&ticket.queue).is_some_and(|queue| queue.remove(&ticket.number) && queue.is_empty()) {
            self.waiting.remove(&ticket.queue);
        }
    }

    /// A request has waited for as long as it may, so the overload is not a passing burst.
    pub(in crate::routing) fn record_timeout(&mut self, now: Mono, ticket: &Ticket) {
        self.overloaded_until.retain(|_, until| *until > now);
        self.overloaded_until.insert(ticket.queue.clone(), now.plus_ms(OVERLOADED_MS));
    }

    pub(in crate::routing) fn is_overloaded(&self, now: Mono, ticket: &Ticket) -> bool {
        self.overloaded_until.get(&ticket.queue).is_some_and(|until| *until > now)
    }

    /// Whether so many are ahead of it that it need not look for capacity.
    pub(in crate::routing) fn is_far_back(&self, ticket: &Ticket) -> bool {
        self.waiting.get(&ticket.queue).is_some_and(|queue| queue.range(..ticket.number).nth(MAX_POLLING).is_some())
    }

    pub(super) fn is_empty(&self) -> bool {
        self.waiting.is_empty()
    }

    pub(super) fn has_more_urgent(&self, ticket: &Ticket) -> bool {
        self.waiting.last_key_value().is_some_and(|(queue, _)| queue.urgency > ticket.queue.urgency)
    }

    /// Whether at least `count` requests are ahead of it whose models compete for the same engines.
    pub(super) fn has_ahead(&self, ticket: &Ticket, count: u64, competes: impl Fn(Option<&str>) -> bool) -> bool {
        let urgency = ticket.queue.urgency;
        let queues =
            self.waiting.iter().filter(|(queue, _)| queue.urgency >= urgency && competes(queue.model.as_deref()));
        let ahead = queues.flat_map(|(queue, waiting)| {
            waiting.range(..if queue.urgency > urgency { u64::MAX } else { ticket.number })
        });
        ahead.zip(0..count).count() as u64 == count
    }
}
