//! The requests that wait for capacity: one fair queue for each urgency.
//!
//! Clients take turns by tokens. Each has a counter of the tokens that it was served while others waited, and the one
//! with the lowest is next, with its oldest request. A client that returns starts from where the others are, so it cannot
//! save up turns. This is the virtual token counter of Sheng et al., "Fairness in Serving Large Language Models".

use std::collections::BTreeMap;
use std::sync::Arc;

use serde::{Deserialize, Serialize};

use crate::core::Mono;
use crate::routing::{Demand, Route};

/// The limit on waiting requests of one urgency. Each has its own, so that batch work cannot crowd out others.
const MAX_WAITING: usize = 8_192;
/// Only this many at the head of a queue look for capacity, because each look scans all endpoints.
const MAX_POLLING: usize = 256;
/// How long a queue counts as overloaded after a request timed out in it, in milliseconds.
const OVERLOADED_MS: u64 = 3_000;
/// The most output tokens that a request is charged in advance. Clients set limits far above what they get.
const MAX_CHARGED_OUTPUT: u64 = 1_024;
/// A queue's rate of service is known after this many milliseconds, and this many requests.
const MIN_BACKLOG: (u64, u64) = (5_000, 16);
/// Older service counts half, in milliseconds.
const RATE_WINDOW_MS: u64 = 20_000;

/// What decides which engines can serve a request.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(super) struct Kind {
    pub(super) model: Option<Arc<str>>,
    /// Its route, if only some kinds of engines have that.
    pub(super) native_route: Option<Route>,
}

/// A request's position in its queue. It keeps that position each time that it leaves to look for capacity.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(in crate::routing) struct Ticket {
    urgency: u8,
    kind: Kind,
    client: u64,
    number: u64,
}

#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub(in crate::routing) struct Waiter {
    pub(in crate::routing) tokens: u64,
    pub(in crate::routing) since: Mono,
}

/// Orders clients: by the tokens that they were served, and then by how long ago they joined or were last served.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
struct Turn {
    tokens: u64,
    since_ticket: u64,
}

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
struct Queue {
    /// By kind, client and ticket number. No inner map is empty.
    waiting: BTreeMap<Kind, BTreeMap<u64, BTreeMap<u64, Waiter>>>,
    len: usize,
    /// The clients that wait, and those that have been served more than `floor`.
    turns: BTreeMap<u64, Turn>,
    /// The counter of the last client that was served, before it was.
    floor: u64,
    /// The requests that were served since `served_since`.
    served: u64,
    served_since: Mono,
}

impl Queue {
    fn turn(&self, client: u64, newest_ticket: u64) -> Turn {
        let turn = self.turns.get(&client).copied().unwrap_or(Turn { tokens: 0, since_ticket: newest_ticket });
        Turn { tokens: turn.tokens.max(self.floor), ..turn }
    }
}

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(in crate::routing) struct Queues {
    by_urgency: BTreeMap<u8, Queue>,
    overloaded_until: BTreeMap<(u8, Kind), Mono>,
    tickets: u64,
}

impl Queues {
    pub(in crate::routing) fn ticket(&mut self, demand: &Demand, urgency: u8) -> Ticket {
        self.tickets += 1;
        let kind = Kind { model: demand.model.clone(), native_route: Some(demand.route).filter(|it| it.is_native()) };
        Ticket { urgency, kind, client: demand.client, number: self.tickets }
    }

    /// Returns false if the queue is full.
    pub(in crate::routing) fn enter(&mut self, now: Mono, ticket: &Ticket, waiter: Waiter) -> bool {
        let queue = self.by_urgency.entry(ticket.urgency).or_insert(Queue { served_since: now, ..Queue::default() });
        if queue.len >= MAX_WAITING {
            return false;
        }
        queue.turns.insert(ticket.client, queue.turn(ticket.client, ticket.number));
        let own = queue.waiting.entry(ticket.kind.clone()).or_default().entry(ticket.client).or_default();
        queue.len += usize::from(own.insert(ticket.number, waiter).is_none());
        true
    }

    pub(in crate::routing) fn leave(&mut self, ticket: &Ticket) {
        let Some(queue) = self.by_urgency.get_mut(&ticket.urgency) else { return };
        let Some(clients) = queue.waiting.get_mut(&ticket.kind) else { return };
        let Some(own) = clients.get_mut(&ticket.client) else { return };
        queue.len -= usize::from(own.remove(&ticket.number).is_some());
        if own.is_empty() {
            clients.remove(&ticket.client);
        }
        if clients.is_empty() {
            queue.waiting.remove(&ticket.kind);
        }
    }

    /// A request is served. That costs its client a turn only while others wait.
    pub(in crate::routing) fn charge(&mut self, ticket: &Ticket, demand: &Demand) {
        let Some(queue) = self.by_urgency.get_mut(&ticket.urgency).filter(|queue| queue.len > 0) else { return };
        let output = demand.max_output_tokens.map_or(MAX_CHARGED_OUTPUT, |limit| limit.clamp(1, MAX_CHARGED_OUTPUT));
        queue.floor = queue.turn(ticket.client, ticket.number).tokens;
        let tokens = queue.floor.saturating_add(demand.tokens + output);
        queue.turns.insert(ticket.client, Turn { tokens, since_ticket: self.tickets });
        queue.served += 1;
    }

    /// Drops empty queues, and the counters that no longer matter.
    pub(super) fn expire(&mut self, now: Mono) {
        self.overloaded_until.retain(|_, until| *until > now);
        self.by_urgency.retain(|_, queue| queue.len > 0);
        for Queue { waiting, turns, floor, served, served_since, .. } in self.by_urgency.values_mut() {
            let has_space = turns.len() <= 2 * MAX_WAITING;
            let waits = |client: &u64| waiting.values().any(|clients| clients.contains_key(client));
            turns.retain(|client, turn| has_space && turn.tokens > *floor || waits(client));
            if now.ms_since(*served_since) >= RATE_WINDOW_MS {
                (*served, *served_since) = (*served / 2, served_since.plus_ms(now.ms_since(*served_since) / 2));
            }
        }
    }

    /// A request has waited for as long as it may, so the overload is not a passing burst.
    pub(in crate::routing) fn record_timeout(&mut self, now: Mono, ticket: &Ticket) {
        self.overloaded_until.insert((ticket.urgency, ticket.kind.clone()), now.plus_ms(OVERLOADED_MS));
    }

    pub(in crate::routing) fn is_overloaded(&self, now: Mono, ticket: &Ticket) -> bool {
        self.overloaded_until.get(&(ticket.urgency, ticket.kind.clone())).is_some_and(|until| *until > now)
    }

    /// How long a request would wait at the queue's recent rate, in milliseconds; `None` unless the backlog has lasted.
    pub(in crate::routing) fn expected_wait_ms(&self, now: Mono, ticket: &Ticket) -> Option<u64> {
        let queue = self.by_urgency.get(&ticket.urgency)?;
        let elapsed_ms = now.ms_since(queue.served_since);
        let is_known = elapsed_ms >= MIN_BACKLOG.0 && queue.served >= MIN_BACKLOG.1;
        is_known.then(|| self.ahead(ticket, |kind| *kind == ticket.kind).count() as u64 * elapsed_ms / queue.served)
    }

    /// Whether at least `count` requests of its kind are ahead of it.
    pub(in crate::routing) fn is_behind(&self, ticket: &Ticket, count: usize) -> bool {
        self.ahead(ticket, |kind| *kind == ticket.kind).take(count).count() == count
    }

    /// Whether so many are ahead of it that it need not look for capacity.
    pub(in crate::routing) fn is_far_back(&self, ticket: &Ticket) -> bool {
        self.is_behind(ticket, MAX_POLLING + 1)
    }

    pub(super) fn is_empty(&self) -> bool {
        self.len_from(0) == 0
    }

    /// The waiting requests that are at least as urgent as `ticket`.
    pub(super) fn contenders(&self, ticket: &Ticket) -> usize {
        self.len_from(ticket.urgency)
    }

    fn len_from(&self, urgency: u8) -> usize {
        self.by_urgency.range(urgency..).map(|(_, queue)| queue.len).sum()
    }

    /// The requests that are served before it, of the kinds that compete for its engines. Beyond each client's oldest,
    /// it assumes that all requests have the same size.
    pub(super) fn ahead<'a>(
        &'a self,
        ticket: &'a Ticket,
        competes: impl Fn(&Kind) -> bool + Copy + 'a,
    ) -> impl Iterator<Item = &'a Waiter> {
        self.by_urgency.range(ticket.urgency..).flat_map(move |(urgency, queue)| {
            let kinds = move || queue.waiting.iter().filter(move |(kind, _)| competes(kind)).map(|(_, it)| it);
            let own = kinds().filter_map(|clients| clients.get(&ticket.client));
            // Counting stops there, because the exact position of a request that is far back makes no difference.
            let rounds = own.flat_map(|own| own.range(..ticket.number)).take(2 * MAX_POLLING).count();
            let own_turn = (queue.turn(ticket.client, ticket.number), ticket.client);
            kinds().flatten().flat_map(move |(&client, waiters)| {
                let (below, count) = match client == ticket.client {
                    _ if *urgency > ticket.urgency => (u64::MAX, usize::MAX),
                    true => (ticket.number, usize::MAX),
                    false => (u64::MAX, rounds + usize::from((queue.turn(client, 0), client) < own_turn)),
                };
                waiters.range(..below).take(count).map(|(_, waiter)| waiter)
            })
        })
    }
}
