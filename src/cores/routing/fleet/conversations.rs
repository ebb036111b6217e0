//! The conversations in progress, and the KV memory that each endpoint needs to keep them cached: its *working set*.
//!
//! A conversation is in progress while one of its turns runs, and for a pause afterwards. Its next turn is known by
//! the last block of the previous prompt, so clients need not name their sessions.
//!
//! The pause is limited to a part of the time that the endpoint would take to compute its whole cache. A working set
//! that outgrows the cache therefore proves more than a small cache: if each turn evicted the next, computing them
//! again would overload the endpoint. That is thrashing (Denning, 1968), and its cure is to admit fewer conversations.

use std::collections::{BTreeMap, BTreeSet, HashMap};

use foldhash::fast::FixedState;
use serde::{Deserialize, Serialize};

use super::{Choice, Endpoint, EndpointId, Fleet};
use crate::base::core::Mono;
use crate::cores::routing::demand::hash_of;
use crate::cores::routing::{Blocks, Class, Demand};

/// The share of a cache that conversations may fill, in percent. Shared prefixes and answers need the rest.
const USABLE_PERCENT: u64 = 95;
/// The longest pause, as a percentage of the time to compute the whole cache, and in milliseconds.
const PAUSE_PERCENT: u64 = 40;
const MAX_PAUSE_MS: u64 = 30_000;
/// A working set is protected while at least this share of its turns is followed by another within the pause.
const MIN_RETURN_SHARE: f64 = 0.4;
/// The weight of a new sample in the moving average of that share.
const WEIGHT: f64 = 0.0625;
/// The most conversations that pause at once.
const MAX_PAUSED: usize = 65_536;

/// This gateway's part of one endpoint's working set.
#[derive(Clone, Copy, Debug, Default, Serialize, Deserialize)]
pub(super) struct WorkingSet {
    pub(super) tokens: u64,
    return_share: f64,
}

/// One client's conversations of one class with one model.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
struct Owner {
    model: u64,
    urgency: u8,
    client: u64,
}

/// One conversation's part of a working set.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub(crate) struct Residence {
    endpoint: EndpointId,
    owner: Owner,
    last_block: u64,
    /// The prefix that was cached before the conversation began, such as a system prompt.
    shared_tokens: u64,
    own_tokens: u64,
}

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(super) struct Conversations {
    /// Each with the end of its pause, by the last block of its last prompt.
    paused: HashMap<u64, (Mono, Residence), FixedState>,
    pause_ends: BTreeSet<(Mono, u64)>,
    tokens_by_owner: BTreeMap<Owner, u64>,
    /// The conversations that were not remembered for lack of space.
    pub(super) dropped: u64,
    /// The requests that have waited so that the working sets stay cached.
    pub(super) deferred: u64,
}

impl Owner {
    fn of(demand: &Demand, class: Class) -> Self {
        Self { model: hash_of(&demand.model), urgency: class.urgency, client: demand.client }
    }
}

impl Endpoint {
    /// The tokens that the cache can take before it evicts a conversation in progress; `u64::MAX` if that does not
    /// matter, or is not known.
    #[inline]
    pub(super) fn spare_tokens(&self) -> u64 {
        if self.working_set.return_share < MIN_RETURN_SHARE || self.load.kv_tokens == 0 {
            return u64::MAX;
        }
        (self.cache_tokens() / 100 * USABLE_PERCENT).saturating_sub(self.work().working_set_tokens.into())
    }

    /// Whether a new conversation with this many uncached tokens may start here. An idle endpoint takes any.
    #[inline]
    pub(super) fn admits_conversation(&self, tokens: u64) -> bool {
        tokens <= self.spare_tokens() || self.is_idle()
    }

    fn pause_ms(&self) -> u64 {
        (self.cache_tokens().saturating_mul(self.pace.usual_us) / 100_000 * PAUSE_PERCENT).min(MAX_PAUSE_MS)
    }
}

impl Fleet {
    /// Ends the pause of the conversation that this prompt continues, if there is one, and returns its shared tokens.
    pub(crate) fn resume_conversation(&mut self, blocks: &Blocks) -> Option<u64> {
        let paused = &self.conversations.paused;
        let block = blocks.iter().rev().find(|block| paused.contains_key(block))?;
        self.end_pause(*block, true).map(|residence| residence.shared_tokens)
    }

    /// Counts a turn in the working set of the endpoint that computes its prompt, if that endpoint will cache it.
    /// `shared_tokens` is from [`resume_conversation`](Self::resume_conversation).
    pub(crate) fn begin_turn(
        &mut self,
        (demand, class): (&Demand, Class),
        choice: &Choice,
        shared_tokens: Option<u64>,
    ) -> Option<Residence> {
        let last_block = *demand.blocks.last().filter(|_| choice.remembers_prompt)?;
        let shared_tokens = shared_tokens.unwrap_or(demand.tokens - choice.target.uncached_tokens);
        let (endpoint, owner) = (choice.target.endpoint, Owner::of(demand, class));
        let own_tokens = demand.tokens.saturating_sub(shared_tokens).max(1);
        self.engines.endpoint_mut(endpoint)?.working_set.tokens += own_tokens;
        *self.conversations.tokens_by_owner.entry(owner).or_default() += own_tokens;
        Some(Residence { endpoint, owner, last_block, shared_tokens, own_tokens })
    }

    /// Begins a conversation's pause after a turn that was served, and otherwise stops counting it.
    pub(crate) fn end_turn(&mut self, residence: Residence, is_served: bool) {
        let is_full = self.conversations.paused.len() >= MAX_PAUSED;
        self.conversations.dropped += u64::from(is_served && is_full);
        match self.engines.endpoint_mut(residence.endpoint).filter(|_| is_served && !is_full) {
            Some(endpoint) => {
                let until = self.now.plus_ms(endpoint.pause_ms());
                self.end_pause(residence.last_block, true);
                self.conversations.paused.insert(residence.last_block, (until, residence));
                self.conversations.pause_ends.insert((until, residence.last_block));
            }
            None => self.release_residence(residence),
        }
    }

    pub(super) fn expire_conversations(&mut self, now: Mono) {
        while let Some(&(_, block)) = self.conversations.pause_ends.first().filter(|(until, _)| *until <= now) {
            self.end_pause(block, false);
        }
    }

    fn end_pause(&mut self, last_block: u64, has_returned: bool) -> Option<Residence> {
        let (until, residence) = self.conversations.paused.remove(&last_block)?;
        self.conversations.pause_ends.remove(&(until, last_block));
        if let Some(Endpoint { working_set, .. }) = self.engines.endpoint_mut(residence.endpoint) {
            working_set.return_share += WEIGHT * (f64::from(has_returned) - working_set.return_share);
        }
        self.release_residence(residence);
        Some(residence)
    }

    fn release_residence(&mut self, Residence { endpoint, owner, own_tokens, .. }: Residence) {
        if let Some(Endpoint { working_set, .. }) = self.engines.endpoint_mut(endpoint) {
            working_set.tokens = working_set.tokens.saturating_sub(own_tokens);
        }
        let by_owner = &mut self.conversations.tokens_by_owner;
        if let Some(tokens) = by_owner.remove(&owner).filter(|tokens| *tokens > own_tokens) {
            by_owner.insert(owner, tokens - own_tokens);
        }
    }

    /// Whether a new conversation would wait only for its own client's turn: no less urgent class has conversations in
    /// progress, and the client has at least half of an equal share among those of its class.
    pub(crate) fn has_share_of_caches(&self, demand: &Demand, class: Class) -> bool {
        let (owner, by_owner) = (Owner::of(demand, class), &self.conversations.tokens_by_owner);
        let first = Owner { client: 0, ..owner };
        let Some(own) = by_owner.get(&owner) else { return false };
        if by_owner.range(Owner { urgency: 0, ..first }..first).next().is_some() {
            return false;
        }
        let peers = by_owner.range(first..=Owner { client: u64::MAX, ..owner });
        let (count, total) = peers.fold((0, 0), |(count, total), (_, tokens)| (count + 1, total + tokens));
        2 * own * count >= total
    }

    pub(crate) fn count_deferral(&mut self) {
        self.conversations.deferred += 1;
    }
}
