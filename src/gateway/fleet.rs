//! Who has which engine, how loaded it is, and what it has cached: what a request's hosts are chosen by.

mod breaker;
mod choice;
mod host;
mod lines;
mod others;
mod outcomes;
mod pace;
mod pairs;
mod retries;
mod room;

use std::collections::BTreeSet;

use foldhash::fast::FixedState;
use indexmap::IndexMap;

use super::ask::Ask;
use super::class::Class;
use super::handovers::Moving;
use crate::core::Mono;
use crate::engine::{Card, Connector, Load, Secret, Served, State};
use crate::model::{NodeName, Role};
use breaker::Breakers;
use host::Host;
use lines::Lines;
pub(super) use lines::Ticket;
pub use others::News;
use others::Sent;
use retries::Retries;

/// An engine that counts no request for so long, though it was sent one, has lost it.
const LOST_MS: u64 = 30_000;
/// One that answers nothing, not even how it is, may be busy for so long beyond that.
const SILENCE_MS: u64 = 10_000;
/// So long after the first engine the others have been heard of too.
const NEW_MS: u64 = 10_000;
/// Hosts whose agents are gone that are kept at most.
const MAX_LEFT: usize = 1_024;
/// A host that is gone, and whose engine is not known to live, may come back within so long, in milliseconds.
const BACK_MS: u64 = 600_000;

/// A host that was chosen, and by which numbers.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Chosen {
    /// The host.
    pub node: NodeName,
    /// Its engine.
    pub url: String,
    /// Why this one, in words.
    pub why: String,
    /// What moves its KV.
    pub connector: Connector,
    /// Whether its agent can be asked.
    pub(super) has_agent: bool,
    /// Tokens that it computes for the request and had not cached.
    pub(super) computes: u64,
    /// Tokens of others that waited there.
    pub(super) behind: u64,
    /// The request counts at no decode host yet.
    pub(super) is_coming: bool,
}

/// Why no host is chosen.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum NoHost {
    /// None has the model and is well.
    None,
    /// Each is busy, is to be tried again later, or computes as many long prompts as it may.
    Busy,
}

/// Every engine of the mesh.
#[derive(Clone, Debug, Default)]
pub struct Fleet {
    /// In one piece of memory, as every request goes through them several times; sorted by name, which choices rely on.
    hosts: IndexMap<NodeName, Host, FixedState>,
    breakers: Breakers,
    retries: Retries,
    sent: Sent,
    uses: u64,
    pub(super) lines: Lines,
    /// When the first engine was heard of.
    since: Option<Mono>,
}

impl Fleet {
    /// What an agent says of its engine.
    pub fn card(&mut self, now: Mono, node: &NodeName, mut card: Card) {
        self.since.get_or_insert(now);
        self.member(node, &[]);
        let Some(host) = self.hosts.get_mut(node) else { return };
        if card.state == State::Unknown && host.card.state != State::Unknown {
            // Its agent has just started, and knows less than is known here.
            return host.is_back();
        }
        if card.state != State::Up && card.models.is_empty() {
            // An engine that starts lists nothing yet: what it had it will have.
            card.models.clone_from(&host.card.models);
        }
        if host.card.state != State::Up && card.state == State::Up {
            // Another process, or one that has lost what it was doing.
            host.cache.clear();
            self.breakers.forget(node);
        }
        host.hear(now, card);
        if host.card.state == State::Up
            && host.idle_since.is_some()
            && host.is(Role::Prefill)
            && !host.card.serves_alone()
        {
            self.writes_nothing(now, node);
        }
    }

    /// A host's agent is gone. Its engine may live: it is used after all others, for as long as it answers. One that
    /// does not may come back: until then its models are known, and not there.
    pub fn gone(&mut self, now: Mono, node: &NodeName) {
        let left = self.hosts.values().filter(|host| host.has_left).count();
        let Some(host) = self.hosts.get_mut(node) else { return };
        host.free_rooms(now);
        let left_at = *host.left_at.get_or_insert(now);
        let is_over = !host.may_serve() && host.is_idle() && now.ms_since(left_at) >= BACK_MS;
        if is_over || host.card.models.is_empty() || (!host.has_left && left >= MAX_LEFT) {
            self.hosts.shift_remove(node);
        } else {
            host.has_left = true;
        }
    }

    /// The hosts that, as senders, are blamed for their paths.
    pub fn blamed(&mut self, nodes: &[NodeName]) {
        for (node, host) in &mut self.hosts {
            host.is_blamed = nodes.contains(node);
        }
    }

    /// Every model of every engine, once each.
    #[must_use]
    pub fn models(&self) -> Vec<Served> {
        let (mut known, mut found) = (BTreeSet::new(), Vec::new());
        let hosts = self.hosts.values().filter(|host| !host.has_left || host.may_serve());
        for model in hosts.flat_map(|host| &host.card.models) {
            if known.insert(&model.id) {
                found.push(model.clone());
            }
        }
        // Clients take the first: a model, not an adapter of one.
        found.sort_by_key(|model| model.parent.is_some());
        found
    }

    /// Whether any engine can answer now.
    #[must_use]
    pub fn can_serve(&self) -> bool {
        self.hosts.values().any(|host| host.card.state == State::Up && !host.card.models.is_empty())
    }

    /// Hosts that cannot serve, and why in a word: a few of them.
    pub(super) fn troubles(&self) -> String {
        let trouble = |(node, host): (&NodeName, &Host)| match host.card.state {
            State::Up if host.card.models.is_empty() => Some(format!("{node} lists no models")),
            State::Up => None,
            state => Some(format!("{node} is {}", state.as_str())),
        };
        self.hosts.iter().filter_map(trouble).take(5).collect::<Vec<_>>().join(", ")
    }

    /// Whether a host's agent is gone, so that its card is only its last word.
    #[must_use]
    pub fn has_left(&self, node: &NodeName) -> bool {
        self.hosts.get(node).is_some_and(|host| host.has_left)
    }

    /// Each host's engine, for whoever shows them.
    pub fn cards(&self) -> impl Iterator<Item = (&NodeName, &Card)> {
        self.hosts.iter().map(|(node, host)| (node, &host.card))
    }

    /// A member that may have an engine, of which nothing is known yet.
    pub fn member(&mut self, node: &NodeName, roles: &[Role]) {
        if !self.hosts.contains_key(node) {
            let card = Card { roles: roles.to_vec(), ..Card::default() };
            self.hosts.insert_sorted(node.clone(), Host { card, ..Host::default() });
        }
    }

    /// How a host's engine is, as far as that is known.
    #[must_use]
    pub fn state(&self, node: &NodeName) -> State {
        self.hosts.get(node).map_or(State::Unknown, |host| host.card.state)
    }

    /// How loaded a host's engine is, while its agent tells of it.
    #[must_use]
    pub fn load(&self, node: &NodeName) -> Option<&Load> {
        self.hosts.get(node).filter(|host| !host.has_left).map(|host| &host.card.load)
    }

    /// The KV of a request that `decode` is to fetch.
    #[must_use]
    pub fn moving(&self, ask: &Ask, prefill: &Chosen, decode: &NodeName) -> Moving {
        let per_token = self.load(decode).map_or(0, |load| load.bytes_per_token);
        let (bytes, new_bytes) = (per_token.saturating_mul(ask.tokens), per_token.saturating_mul(prefill.computes));
        Moving { prefill: prefill.node.clone(), decode: decode.clone(), bytes, new_bytes }
    }

    /// Where a host's engine is reached.
    #[must_use]
    pub fn url(&self, node: &NodeName) -> Option<&str> {
        self.hosts.get(node).map(|host| host.card.url.as_str())
    }

    /// The key that a host's engine asks for, and the authorities that its certificate may be from.
    #[must_use]
    pub fn reach(&self, node: &NodeName) -> (Option<Secret>, Option<Secret>) {
        self.hosts.get(node).map(|host| (host.card.key.clone(), host.card.ca.clone())).unwrap_or_default()
    }

    /// Whether any engine tells everybody of its models.
    #[must_use]
    pub fn tells_models(&self) -> bool {
        let mut hosts = self.hosts.values().filter(|host| !host.card.models.is_empty()).peekable();
        hosts.peek().is_none() || hosts.any(|host| host.card.key.is_none())
    }

    /// Any engine that is up.
    #[must_use]
    pub fn any(&self) -> Option<&Card> {
        let up = self.hosts.values().filter(|host| host.card.state == State::Up);
        up.min_by_key(|host| host.has_left).map(|host| &host.card)
    }

    /// Whether nothing is under way.
    #[must_use]
    pub fn is_idle(&self) -> bool {
        self.lines.is_empty() && self.hosts.values().all(Host::is_idle)
    }

    /// Why a request that was sent to a host at `since` will not be answered, if that can be said.
    #[must_use]
    pub fn has_lost(&self, now: Mono, node: &NodeName, since: Mono) -> Option<String> {
        let host = self.hosts.get(node)?;
        if host.has_left {
            return None;
        }
        if !matches!(host.card.state, State::Up | State::Unknown) {
            let is_sure = !host.card.is_late || host.ill_since.is_some_and(|since| now.ms_since(since) >= SILENCE_MS);
            return is_sure.then(|| format!("the engine is {}: {}", host.card.state.as_str(), host.card.detail));
        }
        let idle_ms = now.ms_since(host.idle_since?.max(since));
        (idle_ms >= LOST_MS).then(|| format!("the engine has counted no request for {} s", idle_ms / 1_000))
    }

    /// Why an answer that has begun and fell silent will not go on, if that can be said. One that was put to sleep
    /// goes on when it wakes.
    #[must_use]
    pub fn has_died(&self, node: &NodeName) -> Option<String> {
        let host = self.hosts.get(node).filter(|host| !host.has_left)?;
        let is_over = matches!(host.card.state, State::Dead | State::Stuck);
        is_over.then(|| format!("the engine of {node} is {}: {}", host.card.state.as_str(), host.card.detail))
    }

    /// Whether there may be engines that have not been heard of yet.
    pub(super) fn is_new(&self, now: Mono) -> bool {
        let is_young = self.since.is_none_or(|since| now.ms_since(since) < NEW_MS);
        is_young && self.hosts.values().any(|host| host.card.state == State::Unknown)
    }

    /// Whether an engine has, or had, the model.
    pub(super) fn knows(&self, ask: &Ask) -> bool {
        self.hosts.values().any(|host| host.serves(ask))
    }

    /// The `priority` that a host's engine is to give a request, if it takes any.
    #[must_use]
    pub fn priority(&self, node: &NodeName, class: Class) -> Option<u8> {
        self.hosts.get(node)?.card.priority.of(class.urgency)
    }
}

#[cfg(test)]
pub(super) mod tests;
