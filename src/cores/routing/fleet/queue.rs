//! The requests that wait for capacity: one fair queue for each urgency.
//!
//! Clients take turns by tokens. Each has a counter of the tokens that it was served while others waited, and the
//! client with the lowest is next, with its oldest request. A returning client starts level with the others, so it
//! cannot save up turns. This is the virtual token counter of Sheng et al., "Fairness in Serving Large Language
//! Models".

use std::collections::BTreeMap;
use std::sync::Arc;

use serde::{Deserialize, Serialize};

use super::EngineId;
use super::demand_meter::Backlog;
use crate::base::core::Mono;
use crate::cores::routing::{Demand, Route};

/// The limit on waiting requests of one urgency. Each urgency has its own limit, so that batch work cannot crowd out
/// others.
const MAX_WAITING: usize = 8_192;
/// A client with fewer queued requests than this may join a full queue, so that another's backlog cannot block it.
const GUARANTEED_WAITING: usize = 8;
/// The maximum number of clients with their own token counter. Further clients share [`SHARED_TURNS`] counters, because
/// each check iterates over all clients.
const MAX_CLIENTS: usize = 256;
const SHARED_TURNS: u64 = 64;
/// Only this many requests at the head of a queue poll for capacity, because each poll scans all endpoints.
const MAX_POLLING: usize = 256;
/// The time for which a queue counts as overloaded after a request timed out in it, in milliseconds.
const OVERLOADED_MS: u64 = 3_000;
/// The limit on output tokens charged to a request in advance. Clients set `max_tokens` far above the actual output.
const MAX_CHARGED_OUTPUT: u64 = 1_024;
/// A queue's rate of service is known after this many milliseconds, and this many requests.
const MIN_BACKLOG: (u64, u64) = (5_000, 16);
/// The service-rate window is halved when it reaches this many milliseconds.
const RATE_WINDOW_MS: u64 = 20_000;

/// The request properties that determine which engines can serve it.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(super) struct Kind {
    pub(super) model: Option<Arc<str>>,
    /// The route, if only some kinds of engine serve it.
    pub(super) native_route: Option<Route>,
    /// The shortest sufficient context length, if some engine with the model has too short a context.
    pub(super) min_model_len: Option<u64>,
    /// The only engine that can serve the request, if any.
    pub(super) engine: Option<EngineId>,
}

/// A request's position in its queue. The request keeps it each time that it leaves to poll for capacity.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(in crate::cores::routing) struct Ticket {
    urgency: u8,
    kind: Kind,
    client: u64,
    number: u64,
}

#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub(in crate::cores::routing) struct Waiter {
    pub(in crate::cores::routing) tokens: u64,
    pub(in crate::cores::routing) since: Mono,
}

/// Orders clients: by the tokens that they were served, and then by how long ago they joined or were last served.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
struct Turn {
    tokens: u64,
    since_ticket: u64,
}

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
struct Queue {
    /// The waiting requests, by kind, client and ticket number. No inner map is empty.
    waiting: BTreeMap<Kind, BTreeMap<u64, BTreeMap<u64, Waiter>>>,
    len: usize,
    /// The counters of the clients that are waiting, or have been served more than `floor`.
    turns: BTreeMap<u64, Turn>,
    /// The counter of the most recently served client, before it was charged.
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

    fn competing(
        &self,
        competes: impl Fn(&Kind) -> bool,
    ) -> impl Iterator<Item = &BTreeMap<u64, BTreeMap<u64, Waiter>>> {
        self.waiting.iter().filter(move |(kind, _)| competes(kind)).map(|(_, clients)| clients)
    }

    /// The requests in this queue that are served before `ticket`, exact up to `limit`. For clients with several
    /// waiting requests, the order assumes that all requests have the same size.
    fn ahead<'a>(
        &'a self,
        ticket: &'a Ticket,
        competes: impl Fn(&Kind) -> bool + Copy + 'a,
        limit: usize,
    ) -> impl Iterator<Item = &'a Waiter> {
        let own = self.competing(competes).filter_map(|clients| clients.get(&ticket.client));
        let rounds = own.flat_map(|own| own.range(..ticket.number)).take(limit).count();
        let own_turn = (self.turn(ticket.client, ticket.number), ticket.client);
        self.competing(competes).flatten().flat_map(move |(&client, waiters)| {
            let (below, count) = match client == ticket.client {
                true => (ticket.number, usize::MAX),
                false => (u64::MAX, rounds + usize::from((self.turn(client, 0), client) < own_turn)),
            };
            waiters.range(..below).take(count).map(|(_, waiter)| waiter)
        })
    }
}

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(in crate::cores::routing) struct Queues {
    by_urgency: BTreeMap<u8, Queue>,
    overloaded_until: BTreeMap<(u8, Kind), Mono>,
    tickets: u64,
}

impl Queues {
    pub(super) fn ticket(&mut self, kind: Kind, client: u64, urgency: u8) -> Ticket {
        self.tickets += 1;
        let clients = self.by_urgency.get(&urgency).and_then(|queue| queue.waiting.get(&kind));
        let is_crowded = clients.is_some_and(|clients| clients.len() >= MAX_CLIENTS && !clients.contains_key(&client));
        Ticket { urgency, kind, client: if is_crowded { client % SHARED_TURNS } else { client }, number: self.tickets }
    }

    /// Whether the queue is too long to admit a new request.
    pub(in crate::cores::routing) fn is_full(&self, ticket: &Ticket) -> bool {
        self.by_urgency.get(&ticket.urgency).is_some_and(|queue| {
            let own = queue.waiting.values().filter_map(|clients| clients.get(&ticket.client)).map(BTreeMap::len);
            let spare = if own.sum::<usize>() < GUARANTEED_WAITING { MAX_CLIENTS * GUARANTEED_WAITING } else { 0 };
            queue.len >= MAX_WAITING + spare
        })
    }

    pub(in crate::cores::routing) fn enter(&mut self, now: Mono, ticket: &Ticket, waiter: Waiter) {
        let queue = self.by_urgency.entry(ticket.urgency).or_insert(Queue { served_since: now, ..Queue::default() });
        queue.turns.insert(ticket.client, queue.turn(ticket.client, ticket.number));
        let own = queue.waiting.entry(ticket.kind.clone()).or_default().entry(ticket.client).or_default();
        queue.len += usize::from(own.insert(ticket.number, waiter).is_none());
    }

    pub(in crate::cores::routing) fn leave(&mut self, ticket: &Ticket) {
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

    /// Charges a served request to its client, but only while others wait for the same model.
    pub(in crate::cores::routing) fn charge(&mut self, ticket: &Ticket, demand: &Demand) {
        let Some(queue) = self.by_urgency.get_mut(&ticket.urgency) else { return };
        let mut kinds = queue.waiting.iter().filter(|(kind, _)| kind.model == ticket.kind.model);
        let Some((_, clients)) = kinds.next() else { return };
        let (others, is_leaving) = (clients.len() as u64, !clients.contains_key(&ticket.client));
        let output = demand.max_output_tokens.map_or(MAX_CHARGED_OUTPUT, |limit| limit.clamp(1, MAX_CHARGED_OUTPUT));
        queue.floor = queue.turn(ticket.client, ticket.number).tokens;
        let tokens = queue.floor.saturating_add(demand.tokens + output);
        queue.turns.insert(ticket.client, Turn { tokens, since_ticket: self.tickets });
        if is_leaving {
            // Raise the floor. Otherwise a stream of new clients, which all start at the floor, would starve those
            // above it.
            queue.floor = queue.floor.saturating_add((demand.tokens + output) / (others + 1));
        }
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

    /// Marks the queue as overloaded after a request timed out in it, which shows that this is not a brief burst.
    pub(in crate::cores::routing) fn record_timeout(&mut self, now: Mono, ticket: &Ticket) {
        self.overloaded_until.insert((ticket.urgency, ticket.kind.clone()), now.plus_ms(OVERLOADED_MS));
    }

    pub(in crate::cores::routing) fn is_overloaded(&self, now: Mono, ticket: &Ticket) -> bool {
        self.overloaded_until.get(&(ticket.urgency, ticket.kind.clone())).is_some_and(|until| *until > now)
    }

    /// The expected wait at the queue's recent rate, in milliseconds; `None` until the backlog has lasted
    /// `MIN_BACKLOG`.
    pub(in crate::cores::routing) fn expected_wait_ms(&self, now: Mono, ticket: &Ticket) -> Option<u64> {
        let queue = self.by_urgency.get(&ticket.urgency)?;
        let elapsed_ms = now.ms_since(queue.served_since);
        let is_known = elapsed_ms >= MIN_BACKLOG.0 && queue.served >= MIN_BACKLOG.1;
        // More urgent requests are not counted: they have already lowered the rate.
        let ahead = || queue.ahead(ticket, |kind| *kind == ticket.kind, usize::MAX).count() as u64;
        is_known.then(|| ahead() * elapsed_ms / queue.served)
    }

    /// Whether at least `count` requests of the same kind are ahead of `ticket`.
    pub(in crate::cores::routing) fn is_behind(&self, ticket: &Ticket, count: usize) -> bool {
        self.ahead(ticket, |kind| *kind == ticket.kind, count).count() == count
    }

    /// Whether so many requests are ahead of `ticket` that it need not poll for capacity.
    pub(in crate::cores::routing) fn is_far_back(&self, ticket: &Ticket) -> bool {
        self.is_behind(ticket, MAX_POLLING + 1)
    }

    /// The waiting requests of each kind, with its model.
    pub(super) fn backlogs(&self) -> impl Iterator<Item = (Option<&str>, Backlog)> {
        self.by_urgency.values().flat_map(|queue| &queue.waiting).map(|(kind, clients)| {
            let waiters = || clients.values().flat_map(BTreeMap::values);
            let (requests, tokens) = (waiters().count() as u64, waiters().map(|waiter| waiter.tokens).sum());
            (kind.model.as_deref(), Backlog { requests, tokens })
        })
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

    /// Up to `limit` of the requests that are served before `ticket`, of the kinds that compete for its engines.
    pub(super) fn ahead<'a>(
        &'a self,
        ticket: &'a Ticket,
        competes: impl Fn(&Kind) -> bool + Copy + 'a,
        limit: usize,
    ) -> impl Iterator<Item = &'a Waiter> {
        let more_urgent = self.by_urgency.range(ticket.urgency..).filter(|(urgency, _)| **urgency > ticket.urgency);
        let clients = more_urgent.flat_map(move |(_, queue)| queue.competing(competes)).flat_map(BTreeMap::values);
        let own =
            self.by_urgency.get(&ticket.urgency).into_iter().flat_map(move |it| it.ahead(ticket, competes, limit));
        clients.flat_map(BTreeMap::values).chain(own).take(limit)
    }
}
