//! The requests that wait in the gateway, and the order in which freed capacity is offered to them.
//!
//! Requests of one urgency that need the same engines share a *lane*. After anything that may have freed capacity, the
//! head of each lane tries to start, the most urgent first. A head that fails blocks its lane until the next such
//! event, so the work for an event does not grow with the queue. A class that is below its minimum share goes before
//! more urgent ones (`shares.rs`).
//!
//! Within a lane, clients take turns by tokens: this is self-clocked fair queueing (Golestani, 1994). A request is
//! *due* at the virtual time at which it would finish if all clients were served at the same rate. Each client's own
//! requests are ordered by `priority`, then by the time at which they are due, and then by arrival. `account.rs` counts the tokens.

mod account;
mod demand_meter;
mod expected;
mod growth;
mod scaling;
mod shares;
mod utilization;

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use seam_types::core::Mono;
use serde::{Deserialize, Serialize};

use super::engines::{EndpointId, EngineRole};
use super::request::RequestProfile;
use account::{Account, OutputRatio, Size};
use demand_meter::Backlog;
pub(super) use demand_meter::{Backlogs, DemandMeter};
pub(super) use expected::{Expectation, ExpectedTraffic, Rivals};
use shares::Shares;
pub(super) use shares::{COMMON_SHARE, ShareClaim};
pub use utilization::{ModelUse, RoleUse};

/// The limit on the total size of the bodies of all waiting requests, in KiB. It is half of the memory that the gateway
/// allows for request bodies.
const MAX_WAITING_KIB: u64 = 2 << 20;
/// Each request counts as at least this many KiB. At most 13,107 requests can therefore wait, which leaves connections
/// free for other requests.
const MIN_REQUEST_KIB: u64 = 160;

/// Why a request waits in the gateway. If it has waited for several reasons, the one that comes last in this list is
/// reported.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum WaitReason {
    /// The request's prompt yields to requests that are due earlier. See `lifecycle/state/turns.rs`.
    Turn,
    /// The request's endpoints are full, or reserved for other classes. `gateway.wait` limits this.
    Capacity,
    /// The request's engines are paused, asleep, being polled or expected to start. `gateway.wait` limits this too.
    Engine,
    /// The request would evict young (recently used) tokens from a cache. `gateway.new_conversation_wait` limits this.
    Cache,
}

impl WaitReason {
    /// Each reason with its label in metrics.
    pub const ALL: [(Self, &str); 4] =
        [(Self::Turn, "turn"), (Self::Capacity, "capacity"), (Self::Engine, "engine"), (Self::Cache, "cache")];

    pub(crate) fn explanation(self) -> &'static str {
        match self {
            Self::Turn => "so that requests that are due earlier stay in time",
            Self::Capacity => "because its engines were full",
            Self::Engine => "until an engine was back",
            Self::Cache => "so that prompts that are about to return stay cached",
        }
    }
}

/// The kinds of prompts that wait for a turn on an endpoint, in the order in which a class's prompts get one.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) enum Yielding {
    /// The request could have met its target, but its endpoint was too busy.
    Late,
    /// Some slices of the prompt have been computed.
    Started,
    New,
}

/// Identifies a lane. More urgent ones sort first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct LaneId {
    pub urgency: Reverse<u8>,
    /// A hash of what the requests need.
    pub(crate) needs: u64,
    /// The requests wait for room in a cache.
    pub(crate) is_deferred: bool,
    /// Set if the requests wait for a turn.
    pub(crate) yielding: Option<Yielding>,
    /// The endpoint whose turn they wait for, unless any will do.
    pub(crate) endpoint: Option<EndpointId>,
}

impl LaneId {
    /// Whether the requests of both lanes wait for the same thing.
    fn competes_with(self, other: Self) -> bool {
        self.needs == other.needs
            && self.yielding.is_some() == other.yielding.is_some()
            && self.endpoint == other.endpoint
    }
}

/// The order in which lanes try to start a request, lowest first.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct Precedence {
    has_its_share: bool,
    urgency: Reverse<u8>,
    yielding: Option<Yielding>,
}

/// A request's place among its client's requests, lowest first.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) struct Order {
    /// `None` for a request that was already admitted, which is also not charged again.
    pub(crate) priority: Option<i64>,
    /// Set for a prompt that waits for a turn.
    pub(crate) due: Option<Mono>,
}

/// A request's order, and its arrival number.
type Position = (Order, u64);

/// What keeps the first request of a lane from starting.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Obstacle {
    #[default]
    Capacity,
    /// It waits for a turn: on this endpoint, or on any.
    Turn(Option<EndpointId>),
}

/// A request's place in the queue.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub struct Ticket {
    pub lane: LaneId,
    client: u64,
    position: Position,
}

/// What a request's client was charged when the request started. Pass it to [`Queue::settle`] when the request ends.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub struct Charge {
    ticket: Ticket,
    size: Size,
    estimate: u64,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
struct Waiter {
    request: u64,
    /// The size that the client is charged for when the request starts; `None` if the request was already admitted
    /// once.
    size: Option<Size>,
    kib: u64,
    model: Arc<str>,
    tokens: u64,
    awaits_prefill: bool,
}

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
struct Client {
    waiting: BTreeMap<Position, Waiter>,
    kib: u64,
    account: Account,
}

impl Client {
    /// The virtual time, in tokens, at which the client's first request is due, and that request's arrival number.
    fn due(&self) -> Option<(u64, u64)> {
        let ((_, number), waiter) = self.waiting.first_key_value()?;
        Some((waiter.size.map_or(self.account.clock, |size| self.account.due(size)), *number))
    }
}

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
struct Lane {
    /// The clients in the order of their turns.
    turns: BTreeMap<(u64, u64), u64>,
    /// The clients that have waiting requests, or unsettled charges.
    clients: BTreeMap<u64, Client>,
    /// The sequence number of the lane's first request. Older charges belong to an earlier lane with the same id, which
    /// was removed when it emptied.
    opened: u64,
    kib: u64,
    ratio: OutputRatio,
    /// The lane's virtual time, which is when the last served request was due.
    clock: u64,
    /// The sequence number at which the lane last started a request. Lanes of equal urgency use it to take turns.
    served: u64,
    /// The claim of the lane's class on its minimum share. `None` if no engine is known for the lane.
    claim: Option<ShareClaim>,
    /// The number of more urgent requests for the same pool that have started since this lane last started one.
    passed_over: u32,
    /// The lane's first request has failed to start since capacity was last freed.
    is_blocked: bool,
    /// The reason of the last such failure.
    obstacle: Obstacle,
}

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct Queue {
    /// The lanes that have waiting requests. A lane is removed when it empties.
    lanes: BTreeMap<LaneId, Lane>,
    /// The size of each client's waiting requests in KiB, sorted for shedding. Within a class, the client with the
    /// largest backlog sorts last, and its requests are shed first.
    backlogs: BTreeSet<(Reverse<u8>, u64, LaneId, u64)>,
    kib: u64,
    /// The requests that have been shed, but not yet woken up to be rejected.
    shed: BTreeSet<u64>,
    sequence: u64,
    /// The totals for each model. Requests without a model count under the empty name.
    pub(super) by_model: BTreeMap<Arc<str>, Backlog>,
    pub shares: Shares,
    pub(crate) expected: ExpectedTraffic,
    /// The time of the router's last input.
    pub now: Mono,
    /// The gateway is stopping, so requests wait for capacity, but not for a cache or for engines that are down.
    pub is_closed: bool,
    /// The number of waits since startup, by reason.
    pub(super) waits: BTreeMap<WaitReason, u64>,
}

impl Queue {
    pub(crate) fn enter(
        &mut self,
        lane: LaneId,
        request: u64,
        demand: &RequestProfile,
        order: Order,
        claim: Option<ShareClaim>,
        awaited: EngineRole,
    ) -> Ticket {
        self.sequence += 1;
        let ticket = Ticket { lane, client: demand.client, position: (order, self.sequence) };
        let waiter = Waiter {
            request,
            size: if order.priority.is_some() { Some(Size::of(demand)) } else { None },
            kib: (demand.body_bytes / 1_024).max(MIN_REQUEST_KIB),
            model: demand.model.clone().unwrap_or_default(),
            tokens: demand.tokens,
            awaits_prefill: awaited == EngineRole::Prefill,
        };
        self.by_model.entry(waiter.model.clone()).or_default().add(Backlog {
            requests: 1,
            tokens: waiter.tokens,
            deferred: lane.is_deferred.into(),
            for_prefill: waiter.awaits_prefill.into(),
        });
        self.change_client(ticket, |own| {
            own.kib += waiter.kib;
            own.waiting.insert(ticket.position, waiter);
        });
        // A prompt that becomes the first of its lane has to find out when its turn comes.
        if lane.yielding.is_some()
            && let Some(lane) = self.lanes.get_mut(&lane)
        {
            lane.is_blocked &= !lane.is_head(ticket);
        }
        if let Some(lane) = self.lanes.get_mut(&lane)
            && lane.claim != claim
        {
            if let Some(claim) = claim {
                self.shares.open_lane(self.now, claim);
            }
            if let Some(earlier) = std::mem::replace(&mut lane.claim, claim) {
                self.shares.close_lane(self.now, earlier);
            }
        }
        while self.kib > MAX_WAITING_KIB && self.shed_one().is_some() {}
        ticket
    }

    /// Finds the least urgent class that takes a larger share of the queue than its reserve, and returns one of its
    /// lanes. Classes within their reserve are spared from shedding, because a class needs some queue space to get its
    /// minimum share.
    fn lane_over_reserve(&self) -> Option<LaneId> {
        let mut kib_by_class = BTreeMap::<Reverse<u8>, u64>::new();
        for (id, lane) in self.lanes.iter().rev() {
            let kib = kib_by_class.entry(id.urgency).or_default();
            *kib += lane.kib;
            if *kib as f64 > lane.claim.map_or(0.0, |claim| claim.share.unwrap_or(COMMON_SHARE)) * self.kib as f64 {
                return Some(*id);
            }
        }
        None
    }

    /// Sheds one request, and returns it. It picks the least urgent class that is over its reserve, then the client
    /// with the largest backlog in that class, and then that client's last request.
    pub(crate) fn shed_one(&mut self) -> Option<u64> {
        let of_class = self.lane_over_reserve().or(self.lanes.keys().next_back().copied())?;
        let &(.., lane, client) = self.backlogs.range(..=(of_class.urgency, u64::MAX, of_class, 0)).next_back()?;
        let position = *self.lanes.get(&lane)?.clients.get(&client)?.waiting.last_key_value()?.0;
        let (request, _) = self.remove(Ticket { lane, client, position }, false)?;
        self.shed.insert(request);
        Some(request)
    }

    pub fn count_wait(&mut self, reason: WaitReason) {
        *self.waits.entry(reason).or_default() += 1;
    }

    /// Removes a request that starts, ends or goes to another lane.
    pub fn leave(&mut self, ticket: Ticket, request: u64, is_served: bool) -> Option<Charge> {
        let Some((_, charge)) = self.remove(ticket, is_served) else {
            self.shed.remove(&request);
            return None;
        };
        charge
    }

    /// Corrects a charge by the request's real output, if that is known.
    pub fn settle(&mut self, Charge { ticket, size, estimate }: Charge, output: Option<u64>) {
        let Some(lane) = self.lanes.get_mut(&ticket.lane).filter(|lane| lane.opened <= ticket.position.1) else {
            return;
        };
        if let Some(output) = output {
            lane.ratio.record(size, output);
        }
        self.change_client(ticket, |own| own.account.settle(size, estimate, output));
    }

    /// Removes a request from its lane. Returns its id, and its charge if it is served.
    fn remove(&mut self, ticket: Ticket, is_served: bool) -> Option<(u64, Option<Charge>)> {
        let lane = self.lanes.get_mut(&ticket.lane)?;
        let client = lane.clients.get(&ticket.client)?;
        let Waiter { request, size, kib, model, tokens, awaits_prefill } =
            client.waiting.get(&ticket.position)?.clone();
        let mut account = client.account;
        let mut charge = None;
        if is_served {
            charge = size.map(|size| Charge { ticket, size, estimate: account.charge(size) });
            self.sequence += 1;
            lane.clock = lane.clock.max(account.clock);
            lane.served = self.sequence;
            lane.passed_over = 0;
        }
        lane.is_blocked &= !lane.is_head(ticket);
        if let Some(all) = self.by_model.remove(&model).filter(|all| all.requests > 1) {
            let deferred = all.deferred - u64::from(ticket.lane.is_deferred);
            let for_prefill = all.for_prefill - u64::from(awaits_prefill);
            let rest = Backlog { requests: all.requests - 1, tokens: all.tokens - tokens, deferred, for_prefill };
            self.by_model.insert(model, rest);
        }
        self.change_client(ticket, |own| {
            own.kib -= kib;
            own.account = account;
            own.waiting.remove(&ticket.position);
        });
        Some((request, charge))
    }

    /// Applies `change` to a ticket's client, and updates the totals and the order of turns to match.
    fn change_client(&mut self, Ticket { lane: id, client, position }: Ticket, change: impl FnOnce(&mut Client)) {
        let lane = self.lanes.entry(id).or_insert_with(|| Lane { opened: position.1, ..Lane::default() });
        let newcomer = || Client { account: Account::new(lane.ratio), ..Client::default() };
        let mut own = lane.clients.remove(&client).unwrap_or_else(newcomer);
        if let Some(due) = own.due() {
            lane.turns.remove(&due);
            self.backlogs.remove(&(id.urgency, own.kib, id, client));
        } else {
            // A client cannot save up turns while it has no request waiting.
            own.account.clock = lane.clock;
        }
        self.kib -= own.kib;
        lane.kib -= own.kib;
        change(&mut own);
        self.kib += own.kib;
        lane.kib += own.kib;
        if let Some(due) = own.due() {
            lane.turns.insert(due, client);
            self.backlogs.insert((id.urgency, own.kib, id, client));
        }
        if lane.turns.is_empty() {
            if let Some(claim) = self.lanes.remove(&id).and_then(|lane| lane.claim) {
                self.shares.close_lane(self.now, claim);
            }
        } else if !own.waiting.is_empty() || own.account.unsettled > 0 {
            lane.clients.insert(client, own);
        }
    }

    /// Whether the request has lost its place to keep the queue within its limit.
    pub(crate) fn was_shed(&self, ticket: Ticket) -> bool {
        let client = self.lanes.get(&ticket.lane).and_then(|lane| lane.clients.get(&ticket.client));
        client.is_none_or(|client| !client.waiting.contains_key(&ticket.position))
    }

    /// Records that a request has tried to start, and could not.
    pub(crate) fn block(&mut self, ticket: Ticket, obstacle: Obstacle) {
        if let Some(lane) = self.lanes.get_mut(&ticket.lane)
            && lane.is_head(ticket)
        {
            lane.is_blocked = true;
            lane.obstacle = obstacle;
        }
    }

    /// Records that capacity may have been freed. A lane that waits for a turn on one endpoint stays blocked, because a
    /// busy fleet has such a lane for each of its endpoints.
    pub(crate) fn unblock(&mut self) {
        for lane in self.lanes.values_mut() {
            lane.is_blocked &= matches!(lane.obstacle, Obstacle::Turn(Some(_)));
        }
    }

    /// Records that an endpoint has computed a prompt. `None` stands for all endpoints.
    pub(crate) fn unblock_turns(&mut self, endpoint: Option<EndpointId>) {
        for lane in self.lanes.values_mut() {
            if matches!(lane.obstacle, Obstacle::Turn(awaited) if endpoint.is_none() || awaited == endpoint) {
                lane.is_blocked = false;
            }
        }
    }

    /// Whether requests of this urgency wait for the model `pool` because they can no longer be in time.
    pub(crate) fn has_late(&self, pool: u64, urgency: u8) -> bool {
        self.lanes.iter().any(|(id, lane)| {
            id.yielding == Some(Yielding::Late) && lane.claim.is_some_and(|it| (it.pool, it.urgency) == (pool, urgency))
        })
    }

    /// Counts a request that starts, whether or not it has waited, until [`Shares::end`].
    pub(crate) fn record_start(&mut self, claim: ShareClaim) {
        self.shares.start(self.now, claim);
        for lane in self.lanes.values_mut() {
            if lane.claim.is_some_and(|own| own.pool == claim.pool && own.urgency < claim.urgency) {
                lane.passed_over = lane.passed_over.saturating_add(1);
            }
        }
    }

    /// Whether the class of a lane's requests is below its minimum share. `claim` is used only if the lane does not
    /// exist yet.
    pub(crate) fn is_owed(&self, id: LaneId, claim: Option<ShareClaim>) -> bool {
        let (claim, passed_over) = self.lanes.get(&id).map_or((claim, 0), |lane| (lane.claim, lane.passed_over));
        claim.is_some_and(|claim| self.shares.is_owed(claim, passed_over))
    }

    fn precedence(&self, id: LaneId, claim: Option<ShareClaim>) -> Precedence {
        // A class that waits for turns gets its share as time on the endpoints, and does not go first for it.
        let awaits_turn = self.lanes.get(&id).is_some_and(|lane| lane.obstacle != Obstacle::Capacity);
        Precedence {
            has_its_share: awaits_turn || !self.is_owed(id, claim),
            urgency: id.urgency,
            // Nothing is gained by letting others have the capacity first, and the lane would starve in an overload.
            yielding: if awaits_turn { id.yielding } else { None },
        }
    }

    /// The request that should try to start next.
    pub fn next(&self) -> Option<u64> {
        let open = self.lanes.iter().filter(|(_, lane)| !lane.is_blocked);
        let head = || open.min_by_key(|(id, lane)| (self.precedence(**id, None), lane.served))?.1.head();
        self.shed.first().copied().or_else(|| Some(head()?.1.request))
    }

    /// Whether another request that needs the same engines is ahead of this one in the queue, and has not yet tried to
    /// start.
    pub(crate) fn is_behind(&self, own: LaneId, ticket: Option<Ticket>, claim: Option<ShareClaim>) -> bool {
        if ticket.is_some_and(|it| it.lane != own) {
            return false;
        }
        let precedence = self.precedence(own, claim);
        self.lanes.iter().filter(|(id, lane)| id.competes_with(own) && !lane.is_blocked).any(|(id, lane)| {
            if *id == own { ticket.is_none_or(|it| !lane.is_head(it)) } else { self.precedence(*id, None) < precedence }
        })
    }

    pub(crate) fn has_other_head(&self, lane: LaneId, ticket: Option<Ticket>) -> bool {
        self.lanes.get(&lane).is_some_and(|lane| ticket.is_none_or(|it| !lane.is_head(it)))
    }

    pub fn has(&self, lane: LaneId) -> bool {
        self.lanes.contains_key(&lane)
    }

    /// Whether a request waits for something other than its turn.
    #[cfg(test)]
    pub(crate) fn has_waiter_without_turn(&self) -> bool {
        self.lanes.keys().any(|id| id.yielding.is_none())
    }

    pub fn is_empty(&self) -> bool {
        self.lanes.is_empty()
    }
}

impl Lane {
    fn head(&self) -> Option<(&Position, &Waiter)> {
        self.clients.get(self.turns.values().next()?)?.waiting.first_key_value()
    }

    fn is_head(&self, ticket: Ticket) -> bool {
        self.head().is_some_and(|(position, _)| *position == ticket.position)
    }
}
