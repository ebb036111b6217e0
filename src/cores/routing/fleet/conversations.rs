//! The conversations in progress, which make up the working sets of the endpoints (`working_set.rs`).
//!
//! A conversation is in progress while one of its turns runs, and for a pause afterwards. Its next turn is known by
//! the last block of the previous prompt, so clients need not name their sessions.

use std::collections::{BTreeMap, BTreeSet, HashMap};

use foldhash::fast::FixedState;
use serde::{Deserialize, Serialize};

use super::working_set::pause_ms;
use super::{Choice, Endpoint, EndpointId, Engine, Fleet, Pick};
use crate::base::core::Mono;
use crate::cores::routing::demand::hash_of;
use crate::cores::routing::recent::Recent;
use crate::cores::routing::{Blocks, Class, Demand};

/// The most conversations that pause at once.
const MAX_PAUSED: usize = 65_536;
/// Other gateways do not say whose prompts they have routed, so those count as one client's.
const CLIENT_OF_PEERS: u64 = u64::MAX;

/// A hash of a base model, and the urgency of a class.
type Group = (u64, u8);

/// The tokens of one group's conversations in progress.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
struct Shares {
    total: u64,
    by_client: BTreeMap<u64, u64>,
}

/// One conversation's part of a working set.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
struct Residence {
    endpoint: EndpointId,
    group: Group,
    client: u64,
    last_block: u64,
    tokens: u64,
}

/// A request's place in its conversation.
#[derive(Clone, Copy, Debug, Default, Serialize, Deserialize)]
pub(crate) struct Turn {
    /// The prefix that was cached before the conversation began, such as a system prompt, in tokens. `None` for a new
    /// conversation.
    shared_tokens: Option<u64>,
    /// Where the conversation counts now.
    residence: Option<Residence>,
}

impl Turn {
    pub(crate) fn is_first(&self) -> bool {
        self.shared_tokens.is_none()
    }
}

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(super) struct Conversations {
    /// The shared tokens of each conversation that may continue, by the last block of its last prompt.
    pub(super) known: Recent<u64>,
    /// Each with the end of its pause, by the last block of its last prompt.
    paused: HashMap<u64, (Mono, Residence), FixedState>,
    pause_ends: BTreeSet<(Mono, u64)>,
    shares: BTreeMap<Group, Shares>,
    /// The conversations that were not remembered for lack of space.
    pub(super) dropped: u64,
    /// The requests that have waited so that the working sets stay cached.
    pub(super) deferred: u64,
}

fn group_of(engine: &Engine, class: Class) -> Group {
    (hash_of(engine.base_model()), class.urgency)
}

impl Endpoint {
    /// The tokens that the cache can take before it evicts a conversation in progress; `u64::MAX` if that does not
    /// matter, or is not known.
    #[inline]
    pub(super) fn spare_tokens(&self) -> u64 {
        let limit = self.working_set.limit(self.cache_tokens()).filter(|_| self.knows_cache_size());
        limit.map_or(u64::MAX, |limit| limit.saturating_sub(self.work().working_set_tokens.into()))
    }

    /// Whether a new conversation may start here. An idle endpoint takes any.
    #[inline]
    pub(super) fn admits_conversation(&self, demand: &Demand) -> bool {
        let spare_tokens = self.spare_tokens();
        self.is_idle() || spare_tokens == u64::MAX || demand.tokens - self.hits(demand).tokens <= spare_tokens
    }
}

impl Fleet {
    /// Finds the conversation that a prompt extends, and ends its pause. A prompt that adds no block to an earlier one
    /// extends none: it may be one of several samples, or a short question after a system prompt.
    pub(crate) fn arrive(&mut self, blocks: &Blocks) -> Turn {
        let known = &mut self.conversations.known;
        let found = blocks.iter().rev().find_map(|block| Some((*block, known.get(*block)?)));
        let Some((block, shared_tokens)) = found.filter(|(block, _)| blocks.last() != Some(block)) else {
            return Turn::default();
        };
        known.remove(block);
        Turn { shared_tokens: Some(shared_tokens), residence: self.end_pause(block, true) }
    }

    /// Counts a turn in the working set of the endpoint that computes its prompt, if that endpoint will cache it.
    pub(crate) fn begin_turn(&mut self, turn: &mut Turn, (demand, class): (&Demand, Class), choice: &Choice) {
        self.end_turn(turn, false);
        let endpoint = choice.target.endpoint;
        let engine = self.engines.by_id(endpoint.engine).filter(|engine| !engine.status.lacks_prefix_cache);
        let Some((engine, &last_block)) = engine.zip(demand.blocks.last()).filter(|_| choice.remembers_prompt) else {
            return;
        };
        let shared_tokens = turn.shared_tokens.unwrap_or(demand.tokens - choice.target.uncached_tokens);
        let (group, tokens) = (group_of(engine, class), demand.tokens.saturating_sub(shared_tokens).max(1));
        self.remember_conversation(demand.client, last_block, shared_tokens);
        self.engines.endpoint_mut(endpoint).into_iter().for_each(|it| it.working_set.tokens += tokens);
        let shares = self.conversations.shares.entry(group).or_default();
        shares.total += tokens;
        *shares.by_client.entry(demand.client).or_default() += tokens;
        turn.residence = Some(Residence { endpoint, group, client: demand.client, last_block, tokens });
    }

    /// Follows a turn that another gateway has routed, and now counts. `cached_tokens` were cached where it went.
    pub(super) fn follow_turn(&mut self, blocks: &Blocks, cached_tokens: u64) {
        let mut turn = self.arrive(blocks);
        self.end_turn(&mut turn, false);
        let shared_tokens = turn.shared_tokens.unwrap_or(cached_tokens);
        blocks.last().into_iter().for_each(|block| self.remember_conversation(CLIENT_OF_PEERS, *block, shared_tokens));
    }

    fn remember_conversation(&mut self, client: u64, last_block: u64, shared_tokens: u64) {
        if self.conversations.known.get(last_block).is_none() {
            self.conversations.known.insert_for(client, self.now, last_block, shared_tokens);
        }
    }

    /// Begins a conversation's pause after a turn that was served, and otherwise stops counting it.
    pub(crate) fn end_turn(&mut self, turn: &mut Turn, is_served: bool) {
        let Some(residence) = turn.residence.take() else { return };
        let Conversations { paused, dropped, .. } = &mut self.conversations;
        // Of several requests with the same blocks, the one that has computed them stands for all.
        let is_kept = is_served && paused.get(&residence.last_block).is_none_or(|(_, it)| it.tokens < residence.tokens);
        let is_full = paused.len() >= MAX_PAUSED;
        *dropped += u64::from(is_kept && is_full);
        let Some(endpoint) = self.engines.endpoint_mut(residence.endpoint).filter(|_| is_kept && !is_full) else {
            return self.release_residence(residence);
        };
        let until = self.now.plus_ms(pause_ms(endpoint.cache_tokens(), endpoint.pace.usual_us));
        self.end_pause(residence.last_block, false).into_iter().for_each(|smaller| self.release_residence(smaller));
        self.conversations.paused.insert(residence.last_block, (until, residence));
        self.conversations.pause_ends.insert((until, residence.last_block));
    }

    pub(super) fn expire_conversations(&mut self, now: Mono) {
        while let Some(&(_, block)) = self.conversations.pause_ends.first().filter(|(until, _)| *until <= now) {
            self.end_pause(block, false).into_iter().for_each(|ended| self.release_residence(ended));
        }
    }

    fn end_pause(&mut self, last_block: u64, has_returned: bool) -> Option<Residence> {
        let (until, residence) = self.conversations.paused.remove(&last_block)?;
        self.conversations.pause_ends.remove(&(until, last_block));
        if let Some(endpoint) = self.engines.endpoint_mut(residence.endpoint) {
            endpoint.working_set.record_pause(residence.tokens, has_returned);
        }
        Some(residence)
    }

    fn release_residence(&mut self, Residence { endpoint, group, client, tokens, .. }: Residence) {
        if let Some(Endpoint { working_set, .. }) = self.engines.endpoint_mut(endpoint) {
            working_set.tokens = working_set.tokens.saturating_sub(tokens);
        }
        if let Some(mut shares) = self.conversations.shares.remove(&group).filter(|shares| shares.total > tokens) {
            shares.total -= tokens;
            let rest = shares.by_client.remove(&client).filter(|own| *own > tokens);
            shares.by_client.extend(rest.map(|own| (client, own - tokens)));
            self.conversations.shares.insert(group, shares);
        }
    }

    /// Whether a wait for spare cache on engines like that of `pick` would be fair: no less urgent class has
    /// conversations in progress, and the client's own have at least half of an equal share among its class.
    pub(crate) fn may_defer(&self, demand: &Demand, class: Class, pick: &Pick<'_>) -> bool {
        let group @ (model, _) = group_of(pick.engine, class);
        let least_urgent = self.conversations.shares.range((model, 0)..=group).next();
        least_urgent.is_some_and(|(found, Shares { total, by_client })| {
            *found == group
                && by_client.get(&demand.client).is_some_and(|own| 2 * own * by_client.len() as u64 >= *total)
        })
    }

    pub(crate) fn count_deferral(&mut self) {
        self.conversations.deferred += 1;
    }
}
