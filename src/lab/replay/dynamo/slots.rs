//! Finds out from when a request certainly had a slot on its decode rank. A full worker makes handovers as long as a
//! gray path does, so only the time after that counts against the path.
//!
//! A rank admits its requests in order. So a request has a slot
//! - at once, if the rank has at some time run clearly more than the requests that are ahead of it;
//! - after the last of those has left, of the ones that left before its first token;
//! - when a clearly later request gets its first token.

use std::collections::{BTreeMap, VecDeque};

use super::requests::Request;
use crate::cores::console::series::Histogram;
use crate::cores::routing::recorded::Rank;

/// The frontend may see the end of a stream this many milliseconds after the first token that its slot has allowed.
const END_LAG_MS: f64 = 100.0;
/// Handovers that begin within this many milliseconds of each other may reach their worker in either order.
const DISPATCH_LAG_MS: f64 = 250.0;
/// The shares of a rank's peak that certainly fit. The trace omits some requests, and shows memory only roughly.
const SAFE_SHARE_OF_REQUESTS: f64 = 0.9;
const SAFE_SHARE_OF_TOKENS: f64 = 0.75;
/// The most requests that are kept for one rank. A rank with more counts as full.
const MAX_AHEAD: usize = 2_048;

/// The time from which a request certainly had a slot, in milliseconds; `None` if it may never have had one.
pub(super) type SlotSince = Option<f64>;

#[derive(Clone, Copy, Default)]
struct Load {
    requests: f64,
    tokens: f64,
}

struct Occupant {
    /// Infinite if the trace does not show that it ran.
    running_from_ms: f64,
    ended_ms: f64,
    tokens: f64,
}

/// What has stood between a request and its slot.
#[derive(Clone, Copy)]
struct Need {
    /// Its own load, and that of the requests ahead of it.
    load: Load,
    /// The time from which none of those can have held it up.
    free_since_ms: f64,
}

/// The requests of a rank from some handover on.
#[derive(Default)]
struct Later<'a> {
    /// Those within the lag of the dispatch.
    close: VecDeque<&'a Request>,
    /// The earliest first token of the others.
    first_token_ms: Option<f64>,
}

#[derive(Default)]
struct Occupancy {
    ahead: Vec<Occupant>,
    /// The last end of a request that did not fit into `ahead`.
    overflows_until_ms: f64,
    /// The most that the rank has run at once.
    peak: Load,
}

#[derive(Default)]
pub(super) struct Slots {
    ranks: BTreeMap<Rank, Occupancy>,
    last_end_ms: f64,
    /// The times that requests have stayed on their decode workers.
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

    /// Whether its slot may be the one that the other has got.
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
    /// `None` if the requests ahead of this one are too many to know.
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
    /// Takes the requests from the last to the first.
    fn add(&mut self, request: &'a Request) {
        while self.close.back().is_some_and(|other| other.began_ms > request.began_ms + DISPATCH_LAG_MS) {
            let first_token_ms = self.close.pop_back().and_then(Request::first_token_ms);
            self.first_token_ms = self.first_token_ms.into_iter().chain(first_token_ms).min_by(f64::total_cmp);
        }
        self.close.push_front(request);
    }

    /// Counts the close requests that have run first as ahead of this one.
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
    /// Takes every request as soon as it is read.
    pub(super) fn note_end(&mut self, request: &Request) {
        self.last_end_ms = self.last_end_ms.max(request.ended_ms);
        self.stays.record(request.ended_ms - request.first_token_ms().unwrap_or(request.began_ms));
    }

    /// Takes the next requests in the order of their handovers, and gives a result for each. The `following` ones may
    /// have reached their workers before the last of them.
    pub(super) fn find(&mut self, batch: &[Request], following: &[Request]) -> Vec<SlotSince> {
        let needs =
            Vec::from_iter(batch.iter().map(|request| self.ranks.entry(request.to).or_default().admit(request)));
        // The requests that still ran when the trace ended are missing from it, so its last loads are too low.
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
