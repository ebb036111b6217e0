//! The requests that wait in the gateway, and the order in which freed capacity is offered to them.
//!
//! Requests of one urgency that need the same engines share a *lane*. After anything that may have freed capacity, the
//! head of each lane tries to start, the most urgent first. A head that fails blocks its lane until the next such event,
//! so the work for an event does not grow with the queue.
//!
//! Within a lane, clients take turns by tokens: this is self-clocked fair queueing (Golestani, 1994). A request is due
//! when its client's earlier ones and itself would have been served at a rate equal for all clients.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use serde::{Deserialize, Serialize};

use super::demand_meter::Backlog;
use crate::cores::routing::Demand;

/// The limit on the bodies of all waiting requests, in KiB: half of the gateway's memory for bodies.
const MAX_WAITING_KIB: u64 = 2 << 20;
/// Each request counts for at least this many KiB, so that at most 13,107 wait, which leaves connections for others.
const MIN_REQUEST_KIB: u64 = 160;
/// The limit on output tokens charged to a request. Clients set `max_tokens` far above the actual output.
const MAX_CHARGED_OUTPUT: u64 = 1_024;

/// Identifies a lane. More urgent ones sort first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) struct LaneId {
    pub(crate) urgency: Reverse<u8>,
    /// A hash of what the requests need.
    pub(crate) needs: u64,
}

/// The time at which a request is due on its lane's clock, in tokens, and its number in the order of arrival.
type Position = (u64, u64);

/// A request's place in the queue.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub(crate) struct Ticket {
    pub(crate) lane: LaneId,
    position: Position,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
struct Waiter {
    request: u64,
    client: u64,
    kib: u64,
    model: Arc<str>,
    tokens: u64,
}

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
struct Client {
    waiting: BTreeSet<Position>,
    kib: u64,
}

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
struct Lane {
    waiting: BTreeMap<Position, Waiter>,
    clients: BTreeMap<u64, Client>,
    /// The time at which the last served request was due.
    clock: u64,
    /// The sequence number of the last service. Lanes of one urgency take turns.
    served: u64,
    /// Its head has failed to start since capacity was last freed.
    is_blocked: bool,
}

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(crate) struct Queue {
    /// No lane is empty.
    lanes: BTreeMap<LaneId, Lane>,
    /// Each client's backlog in KiB. The last is shed first: the largest one of the least urgent class.
    backlogs: BTreeSet<(Reverse<u8>, u64, LaneId, u64)>,
    kib: u64,
    /// The requests that have been shed, and do not know it yet.
    shed: BTreeSet<u64>,
    sequence: u64,
    /// The totals for each model; the empty name stands for none.
    pub(super) by_model: BTreeMap<Arc<str>, Backlog>,
}

impl Queue {
    /// Queues a request. One that `has_had_turn`, such as a retry, goes to the front.
    pub(crate) fn enter(&mut self, id: LaneId, request: u64, demand: &Demand, has_had_turn: bool) -> Ticket {
        let (lane, client) = (self.lanes.entry(id).or_default(), demand.client);
        let last = lane.clients.get(&client).and_then(|client| client.waiting.last()).map_or(0, |(due, _)| *due);
        let output = demand.max_output_tokens.map_or(MAX_CHARGED_OUTPUT, |limit| limit.clamp(1, MAX_CHARGED_OUTPUT));
        self.sequence += 1;
        let position = (if has_had_turn { 0 } else { last.max(lane.clock) + demand.tokens + output }, self.sequence);
        let kib = (demand.body_bytes / 1_024).max(MIN_REQUEST_KIB);
        let (model, tokens) = (demand.model.clone().unwrap_or_default(), demand.tokens);
        self.by_model.entry(model.clone()).or_default().add(Backlog { requests: 1, tokens });
        lane.waiting.insert(position, Waiter { request, client, kib, model, tokens });
        self.change_client(id, client, |own| (own.kib, _) = (own.kib + kib, own.waiting.insert(position)));
        while self.kib > MAX_WAITING_KIB
            && let Some(&(.., lane, client)) = self.backlogs.last()
            && let Some(&position) = self.lanes.get(&lane).and_then(|it| it.clients.get(&client)?.waiting.last())
            && let Some(request) = self.remove(Ticket { lane, position })
        {
            self.shed.insert(request);
        }
        Ticket { lane: id, position }
    }

    /// Removes a request that starts, ends or goes to another lane.
    pub(crate) fn leave(&mut self, ticket: Ticket, request: u64, is_served: bool) {
        if let Some(lane) = self.lanes.get_mut(&ticket.lane).filter(|_| is_served) {
            self.sequence += 1;
            (lane.clock, lane.served) = (lane.clock.max(ticket.position.0), self.sequence);
        }
        if self.remove(ticket).is_none() {
            self.shed.remove(&request);
        }
    }

    fn remove(&mut self, Ticket { lane: id, position }: Ticket) -> Option<u64> {
        let lane = self.lanes.get_mut(&id)?;
        let was_head = lane.head() == Some(position);
        let Waiter { request, client, kib, model, tokens } = lane.waiting.remove(&position)?;
        if let Some(all) = self.by_model.remove(&model).filter(|all| all.requests > 1) {
            self.by_model.insert(model, Backlog { requests: all.requests - 1, tokens: all.tokens - tokens });
        }
        lane.is_blocked &= !was_head;
        self.change_client(id, client, |own| (own.kib, _) = (own.kib - kib, own.waiting.remove(&position)));
        Some(request)
    }

    /// Changes one client's requests in a lane, and keeps the totals right.
    fn change_client(&mut self, id: LaneId, client: u64, change: impl FnOnce(&mut Client)) {
        let Some(lane) = self.lanes.get_mut(&id) else { return };
        let mut own = lane.clients.remove(&client).unwrap_or_default();
        self.backlogs.remove(&(id.urgency, own.kib, id, client));
        self.kib -= own.kib;
        change(&mut own);
        self.kib += own.kib;
        if own.kib > 0 {
            self.backlogs.insert((id.urgency, own.kib, id, client));
            lane.clients.insert(client, own);
        } else if lane.waiting.is_empty() {
            self.lanes.remove(&id);
        }
    }

    /// Whether the request has lost its place to keep the queue within its limit.
    pub(crate) fn was_shed(&self, ticket: Ticket) -> bool {
        self.lanes.get(&ticket.lane).is_none_or(|lane| !lane.waiting.contains_key(&ticket.position))
    }

    /// Records that a request has tried to start, and could not.
    pub(crate) fn block(&mut self, ticket: Ticket) {
        if let Some(lane) = self.lanes.get_mut(&ticket.lane) {
            lane.is_blocked |= lane.head() == Some(ticket.position);
        }
    }

    /// Records that capacity may have been freed.
    pub(crate) fn unblock(&mut self) {
        self.lanes.values_mut().for_each(|lane| lane.is_blocked = false);
    }

    /// The request that is to try next.
    pub(crate) fn next(&self) -> Option<u64> {
        let open = self.lanes.iter().filter(|(_, lane)| !lane.is_blocked);
        let head = || open.min_by_key(|(id, lane)| (id.urgency, lane.served))?.1.waiting.values().next();
        self.shed.first().copied().or_else(|| Some(head()?.request))
    }

    /// Whether a request that needs the same engines is ahead of this one, and has yet to try.
    pub(crate) fn is_behind(&self, own: LaneId, ticket: Option<Ticket>) -> bool {
        let ahead = self.lanes.range(..=own).filter(|(id, lane)| id.needs == own.needs && !lane.is_blocked);
        ahead
            .into_iter()
            .any(|(id, lane)| ticket.is_none_or(|it| it.lane == own && (*id, lane.head()) != (own, Some(it.position))))
    }

    pub(crate) fn has(&self, lane: LaneId) -> bool {
        self.lanes.contains_key(&lane)
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.lanes.is_empty()
    }
}

impl Lane {
    fn head(&self) -> Option<Position> {
        self.waiting.keys().next().copied()
    }
}
