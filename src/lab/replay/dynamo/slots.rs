//! Estimates the time by which a request must have had a slot on its decode rank. Waiting for a slot lengthens a
//! handover just as a gray path does, so only the time after the wait counts against the path.
//!
//! A rank admits its requests in order, which gives three ways to tell when a request had a slot.
//!
//! First, the request had a slot immediately if its load, together with that of the requests ahead of it, is clearly
//! below a load that the rank is known to have run. Second, if some of the requests ahead of it ended before its first
//! token, it had a slot once the last of those had ended. Third, it had a slot by the time that a request which began
//! clearly later got its first token.

use std::collections::{BTreeMap, VecDeque};

use seam_findings::series::Histogram;
use seam_router::recorded::Rank;

use super::requests::Request;

/// When one request frees a slot for another, the frontend may see the old request's end up to this many milliseconds
/// after the new request's first token.
const END_LAG_MS: f64 = 100.0;
/// Handovers that begin within this many milliseconds of each other may reach their worker in either order.
const DISPATCH_LAG_MS: f64 = 250.0;
/// A load certainly fits on a rank if its number of requests is at most this fraction of the rank's peak, and its
/// tokens are within `SAFE_SHARE_OF_TOKENS`. The margin is needed because the trace omits some requests.
const SAFE_SHARE_OF_REQUESTS: f64 = 0.9;
/// The corresponding fraction of the rank's peak number of tokens. This margin is needed because the trace shows memory
/// use only roughly.
const SAFE_SHARE_OF_TOKENS: f64 = 0.75;
/// The maximum number of requests that are kept for one rank. A rank with more counts as full.
const MAX_AHEAD: usize = 2_048;

/// The time from which a request certainly had a slot, in milliseconds; `None` if it may never have had one.
pub(super) type SlotSince = Option<f64>;

#[derive(Clone, Copy, Default)]
struct Load {
    requests: f64,
    tokens: f64,
}

struct Occupant {
    /// The time of the request's first token. Infinite if the trace does not show that the request ever ran.
    running_from_ms: f64,
    ended_ms: f64,
    tokens: f64,
}

/// What one request needed in order to get a slot: room for a certain load, or else the end of earlier requests.
#[derive(Clone, Copy)]
struct Need {
    /// The combined load of the request and of the requests ahead of it.
    load: Load,
    /// The time after which the requests ahead can no longer have delayed this request.
    free_since_ms: f64,
}

/// The requests on a rank that come after the request being examined, in the order in which their handovers began.
#[derive(Default)]
struct Later<'a> {
    /// The requests whose handovers began within `DISPATCH_LAG_MS` of the examined one.
    close: VecDeque<&'a Request>,
    /// The time of the earliest first token among the requests that began later than those in `close`.
    first_token_ms: Option<f64>,
}

#[derive(Default)]
struct Occupancy {
    ahead: Vec<Occupant>,
    /// The latest end time of any request that did not fit into `ahead`. Until then, the rank's load is unknown.
    overflows_until_ms: f64,
    /// The highest load that the rank has run at one time.
    peak: Load,
}

#[derive(Default)]
pub(super) struct Slots {
    ranks: BTreeMap<Rank, Occupancy>,
    last_end_ms: f64,
    /// How long requests stayed on their decode workers.
    stays: Histogram,
}

impl Load {
    fn add(&mut self, tokens: f64) {
        self.requests += 1.0;
        self.tokens += tokens;
    }

    fn fits_into(self, peak: Self) -> bool {
        self.requests <= SAFE_SHARE_OF_REQUESTS * peak.requests && self.tokens <= SAFE_SHARE_OF_TOKENS * peak.tokens
    }
}

impl Occupant {
    fn of(request: &Request) -> Self {
        let running_from_ms = request.first_token_ms().unwrap_or(f64::INFINITY);
        let tokens = (request.new_tokens + request.output_tokens) as f64;
        Self { running_from_ms, ended_ms: request.ended_ms, tokens }
    }

    /// Whether this request ended early enough that `other` may have taken over its slot.
    fn has_made_room_for(&self, other: &Self) -> bool {
        self.ended_ms <= other.running_from_ms + END_LAG_MS
    }
}

impl Need {
    fn add_ahead(&mut self, ahead: &Occupant, own: &Occupant) {
        self.load.add(ahead.tokens);
        if ahead.has_made_room_for(own) {
            self.free_since_ms = self.free_since_ms.max(ahead.ended_ms);
        }
    }
}

impl Occupancy {
    /// Adds a request to the rank, and returns what may have delayed it. Returns `None` if the requests ahead of it
    /// were too many to track.
    fn admit(&mut self, request: &Request) -> Option<Need> {
        self.ahead.retain(|other| other.ended_ms > request.began_ms);
        let own = Occupant::of(request);
        let mut running = Load { requests: 1.0, tokens: own.tokens };
        let mut need = Need { load: running, free_since_ms: request.began_ms };
        for other in &self.ahead {
            need.add_ahead(other, &own);
            if other.running_from_ms <= own.running_from_ms && !other.has_made_room_for(&own) {
                running.add(other.tokens);
            }
        }
        if own.running_from_ms.is_finite() {
            self.peak.requests = self.peak.requests.max(running.requests);
            self.peak.tokens = self.peak.tokens.max(running.tokens);
        }
        let is_known = request.began_ms >= self.overflows_until_ms;
        if self.ahead.len() < MAX_AHEAD {
            self.ahead.push(own);
        } else {
            self.overflows_until_ms = self.overflows_until_ms.max(request.ended_ms);
        }
        if is_known { Some(need) } else { None }
    }
}

impl<'a> Later<'a> {
    /// Adds a request. Requests must be added in reverse order of their handovers.
    fn add(&mut self, request: &'a Request) {
        while self.close.back().is_some_and(|other| other.began_ms > request.began_ms + DISPATCH_LAG_MS) {
            let first_token_ms = self.close.pop_back().and_then(Request::first_token_ms);
            self.first_token_ms = self.first_token_ms.into_iter().chain(first_token_ms).min_by(f64::total_cmp);
        }
        self.close.push_front(request);
    }

    /// Adds to `need` the requests in `close` that started running before `request` did, and so were ahead of it.
    fn add_those_ahead(&self, request: &Request, mut need: Need) -> Need {
        let own = Occupant::of(request);
        for other in self.close.iter().map(|other| Occupant::of(other)) {
            if other.running_from_ms < own.running_from_ms.min(own.ended_ms) {
                need.add_ahead(&other, &own);
            }
        }
        need
    }
}

impl Slots {
    /// Records when a request ended and how long it stayed. Call this for every request as soon as it is read.
    pub(super) fn note_end(&mut self, request: &Request) {
        self.last_end_ms = self.last_end_ms.max(request.ended_ms);
        self.stays.record(request.ended_ms - request.first_token_ms().unwrap_or(request.began_ms));
    }

    /// Returns, for each request in `batch`, the time by which it had a slot. Requests must be passed in the order of
    /// their handovers. `following` holds the requests after the batch, which are needed because they may have reached
    /// their workers before the batch's last requests did.
    pub(super) fn find(&mut self, batch: &[Request], following: &[Request]) -> Vec<SlotSince> {
        let needs =
            Vec::from_iter(batch.iter().map(|request| self.ranks.entry(request.to).or_default().admit(request)));
        // Trust a rank's load only up to this time. The trace omits the requests that were still running when it ended,
        // so it understates the load near its end.
        let complete_until_ms = self.last_end_ms - self.stays.quantile(0.99).unwrap_or(0.0);
        let mut later = BTreeMap::<Rank, Later<'_>>::new();
        for request in following.iter().rev() {
            later.entry(request.to).or_default().add(request);
        }
        let mut slots = Vec::with_capacity(batch.len());
        for (request, need) in batch.iter().zip(needs).rev() {
            let peak = self.ranks.get(&request.to).map(|rank| rank.peak).unwrap_or_default();
            let later = later.entry(request.to).or_default();
            later.add(request);
            let overtaken_ms = later.first_token_ms.unwrap_or(f64::INFINITY);
            let since_ms = match need.map(|need| later.add_those_ahead(request, need)) {
                Some(need) if need.load.fits_into(peak) && request.began_ms <= complete_until_ms => request.began_ms,
                Some(need) => need.free_since_ms.min(overtaken_ms),
                None => overtaken_ms,
            };
            let has_had_slot = since_ms <= request.first_token_ms().unwrap_or(request.ended_ms);
            slots.push(if has_had_slot { Some(since_ms) } else { None });
        }
        slots.reverse();
        slots
    }
}
