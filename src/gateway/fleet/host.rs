//! One host's engine, as its agent and this gateway's own requests show it.

use std::collections::BTreeMap;

use super::super::ask::Ask;
use super::super::prefix::Cache;
use super::others::Work;
use super::pace::Pace;
use crate::core::Mono;
use crate::engine::{Card, State};
use crate::model::{NodeName, Role};

/// SGLang keeps a cancelled room for so long at most, until its prefill engine has stopped writing, in milliseconds.
const CANCELLED_MS: u64 = 30_000;

#[derive(Clone, Debug, Default)]
pub(super) struct Host {
    pub(super) card: Card,
    /// Its agent is gone; the card is its last word.
    pub(super) has_left: bool,
    /// Since when.
    pub(super) left_at: Option<Mono>,
    /// Its agent did not answer lately.
    pub(super) silent_until: Option<Mono>,
    /// As a sender it is blamed for its paths.
    pub(super) is_blamed: bool,
    /// It handed over no KV lately.
    pub(super) no_kv_until: Option<Mono>,
    /// It said that it is busy.
    pub(super) busy_until: Option<Mono>,
    /// How often, since it worked last.
    pub(super) busy_times: u32,
    /// Since when it is not up.
    pub(super) ill_since: Option<Mono>,
    /// Since when it has counted no request, if it counts any at all.
    pub(super) idle_since: Option<Mono>,
    /// Tokens that were sent there and have not come back, without those that it had cached.
    pub(super) waiting_tokens: u64,
    /// The requests that those are of, until they count at a decode host.
    pub(super) computing: u32,
    pub(super) pace: Pace,
    /// Requests that it was sent to answer since its agent's last word.
    pub(super) unheard: u32,
    /// Requests of this gateway that it answers.
    pub(super) answering: u32,
    /// How many of them have long prompts that it computes itself.
    pub(super) long: u32,
    /// Rooms whose requests were cancelled while KV may have moved into them: when, and from whom.
    pub(super) cancelled: Vec<(Mono, NodeName)>,
    /// What other gateways have under way there.
    pub(super) others: BTreeMap<NodeName, Work>,
    pub(super) cache: Cache,
    /// When it was chosen last, as a number that grows.
    pub(super) used: u64,
}

impl Host {
    pub(super) fn hear(&mut self, now: Mono, card: Card) {
        let is_idle = card.load.is_read && card.load.running == 0 && card.load.waiting == 0;
        let counts_prefills = card.pairing.connector.protocol().counts_running_prefills;
        let is_idle = is_idle && (counts_prefills || card.load.kv_tokens_free == card.load.kv_tokens);
        self.free_rooms(now);
        self.idle_since = is_idle.then(|| self.idle_since.unwrap_or(now));
        let is_ill = !matches!(card.state, State::Up | State::Unknown);
        self.ill_since = is_ill.then(|| self.ill_since.unwrap_or(now));
        self.is_back();
        self.unheard = 0;
        self.card = card;
    }

    /// It is sent one request more to answer.
    pub(super) fn answers(&mut self) {
        self.answering += 1;
        self.unheard = self.unheard.saturating_add(1);
    }

    /// Its agent can be asked.
    pub(super) fn is_back(&mut self) {
        (self.has_left, self.left_at) = (false, None);
        self.silent_until = None;
    }

    pub(super) fn is_up(&self, now: Mono) -> bool {
        self.card.state == State::Up && !self.is_busy(now)
    }

    pub(super) fn is_busy(&self, now: Mono) -> bool {
        self.busy_until.is_some_and(|until| until > now)
    }

    pub(super) fn has_agent(&self, now: Mono) -> bool {
        !self.has_left && self.silent_until.is_none_or(|until| until <= now)
    }

    pub(super) fn hands_over(&self, now: Mono) -> bool {
        !self.card.keeps_kv && self.no_kv_until.is_none_or(|until| until <= now)
    }

    pub(super) fn serves(&self, ask: &Ask) -> bool {
        self.has(ask.model.as_deref())
    }

    pub(super) fn has(&self, model: Option<&str>) -> bool {
        model.is_none_or(|model| self.card.models.iter().any(|served| served.id == model))
    }

    /// It is a decode host that takes requests of this model.
    pub(super) fn decodes(&self, ask: &Ask) -> bool {
        self.is(Role::Decode) && self.may_serve() && self.serves(ask)
    }

    pub(super) fn longest_prompt(&self) -> u64 {
        self.card.pairing.max_prompt_tokens.unwrap_or(u64::MAX)
    }

    /// It is a prefill host that hands over prompts of this model and length.
    pub(super) fn computes(&self, ask: &Ask, length: u64) -> bool {
        self.is(Role::Prefill)
            && self.may_serve()
            && self.serves(ask)
            && !self.card.keeps_kv
            && self.longest_prompt() >= length
    }

    /// Whatever fits one fits the other.
    pub(super) fn is_like(&self, other: &Self) -> bool {
        let (own, its) = (&self.card.pairing, &other.card.pairing);
        own.connector == its.connector && own.facts == its.facts
    }

    pub(super) fn takes_alone(&self, length: u64) -> bool {
        self.card.serves_alone() && self.longest_prompt() >= length
    }

    /// The two can serve a prompt of this length together.
    pub(super) fn fits(&self, other: &Self, length: u64) -> bool {
        let can = |host: &Self| !host.card.keeps_kv && host.longest_prompt() >= length;
        can(self) && can(other) && self.card.pairing.fits(&other.card.pairing)
    }

    /// Rooms that nobody writes into any more are free.
    pub(super) fn free_rooms(&mut self, now: Mono) {
        self.cancelled.retain(|(at, _)| now.ms_since(*at) < CANCELLED_MS);
    }

    /// It has no place beside its cancelled rooms, of which its agent knows nothing.
    pub(super) fn is_out_of_rooms(&self) -> bool {
        self.of_all(|work| work.cancelled) > 0 && self.places() == 0
    }

    pub(super) fn is(&self, role: Role) -> bool {
        self.card.roles.contains(&role)
    }

    pub(super) fn cache_tokens(&self) -> u64 {
        if self.card.load.kv_tokens == 0 { u64::MAX } else { self.card.load.kv_tokens }
    }

    pub(super) fn own_work(&self) -> Work {
        let tokens = u32::try_from(self.waiting_tokens).unwrap_or(u32::MAX);
        Work { tokens, computing: self.computing, answering: self.answering, cancelled: self.cancelled.len() as u32 }
    }

    /// A count of all gateways together.
    pub(super) fn of_all(&self, count: impl Fn(&Work) -> u32) -> u32 {
        self.others.values().map(&count).fold(count(&self.own_work()), u32::saturating_add)
    }

    /// Tokens of all gateways that wait there.
    pub(super) fn backlog(&self) -> u64 {
        self.of_all(|work| work.tokens).into()
    }

    pub(super) fn requests(&self) -> u32 {
        // Its agent's word is up to half a second old: what gateways know better counts.
        let counted = self.card.load.running.saturating_add(self.card.load.waiting);
        counted.max(self.of_all(|work| work.answering)).saturating_add(self.of_all(|work| work.cancelled))
    }

    /// Requests that it could still take, as far as that is known.
    pub(super) fn places(&self) -> u32 {
        if self.card.load.max_sessions == 0 {
            u32::MAX
        } else {
            self.card.load.max_sessions.saturating_sub(self.requests())
        }
    }

    /// Those of its places that its own agent counts as free too, which learns of an answer's end only by the next
    /// reading.
    pub(super) fn sure_places(&self, tokens: u64) -> u32 {
        let load = &self.card.load;
        let counted = load.running.saturating_add(load.waiting).saturating_add(self.unheard.min(self.answering));
        if self.is_full(tokens) { 0 } else { self.places().saturating_sub(counted.saturating_sub(self.requests())) }
    }

    /// Its engine takes requests, even if nobody speaks for it.
    pub(super) fn may_serve(&self) -> bool {
        self.card.state == State::Up && !self.card.draining
    }

    pub(super) fn is_full(&self, tokens: u64) -> bool {
        let load = &self.card.load;
        // What never fits is the engine's to refuse, and one that does nothing has all the room that it will have.
        let waits_for_kv = load.kv_tokens_free < tokens && tokens <= load.kv_tokens && self.requests() > 0;
        (load.max_sessions > 0 && self.requests() >= load.max_sessions) || waits_for_kv
    }

    /// Whether nothing of this gateway is under way there.
    pub(super) fn is_idle(&self) -> bool {
        (self.waiting_tokens, self.answering, self.long) == (0, 0, 0)
    }
}
