//! Who has which engine, how loaded it is, and what it has cached: what a request's hosts are chosen by.

mod breaker;
mod host;
mod retries;

use std::collections::{BTreeMap, BTreeSet};

use super::ask::Ask;
use super::handovers::Moving;
use crate::core::Mono;
use crate::engine::{Card, Load, Secret, Served, State};
use crate::model::{NodeName, Role};
use breaker::{Breakers, Who};
use host::Host;
use retries::Retries;

/// A token that is computed though another host has it costs a place in a cache too: it weighs as much as so
/// many that wait. Of 1 to 10 on recorded conversations, 3 and more were best.
const OWN_TOKENS_WEIGH: u64 = 5;
/// Long prompts that one engine computes beside its decoding at once.
const LONG_AT_ONCE: u32 = 2;
/// An engine that said it is busy is passed over for so long, in milliseconds.
const BUSY_MS: u64 = 250;
/// And for twice as long each time that it says so again, so often at most: 4 s.
const MAX_BUSY_TIMES: u32 = 4;
/// One that hands over no KV is so for longer: that is how it was started.
const NO_KV_MS: u64 = 30_000;
/// An agent that did not answer is not asked for so long, in milliseconds.
const SILENT_MS: u64 = 3_000;
/// An engine that counts no request for so long, though it was sent one, has lost it.
const LOST_MS: u64 = 30_000;
/// One that answers nothing, not even how it is, may be busy for so long beyond that.
const SILENCE_MS: u64 = 10_000;
/// So long after the first engine the others have been heard of too.
const NEW_MS: u64 = 10_000;
/// Requests that may wait for room.
const MAX_WAITING: u32 = 8_192;
/// Hosts that a question names as not to be used at most.
const MAX_EXCLUDED: usize = 1_000;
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
    /// Whether its agent can be asked.
    pub(super) has_agent: bool,
    /// Tokens that it computes for the request and had not cached.
    pub(super) computes: u64,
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
    hosts: BTreeMap<NodeName, Host>,
    breakers: Breakers,
    retries: Retries,
    uses: u64,
    /// Requests that no engine has room for.
    waiting: u32,
    /// Requests whose prompts are being computed, which will need a decode host.
    coming: u32,
    /// When the first engine was heard of.
    since: Option<Mono>,
}

impl Fleet {
    /// What an agent says of its engine.
    pub fn card(&mut self, now: Mono, node: &NodeName, mut card: Card) {
        self.since.get_or_insert(now);
        let host = self.hosts.entry(node.clone()).or_default();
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
    }

    /// A host's agent is gone. Its engine may live: it is used after all others, for as long as it answers. One that
    /// does not may come back: until then its models are known, and not there.
    pub fn gone(&mut self, now: Mono, node: &NodeName) {
        let left = self.hosts.values().filter(|host| host.has_left).count();
        let Some(host) = self.hosts.get_mut(node) else { return };
        let left_at = *host.left_at.get_or_insert(now);
        let is_over = !host.may_serve() && host.is_idle() && now.ms_since(left_at) >= BACK_MS;
        if is_over || host.card.models.is_empty() || (!host.has_left && left >= MAX_LEFT) {
            self.hosts.remove(node);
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
        self.hosts
            .entry(node.clone())
            .or_insert_with(|| Host { card: Card { roles: roles.to_vec(), ..Card::default() }, ..Host::default() });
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
        self.waiting == 0 && self.hosts.values().all(Host::is_idle)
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

    /// Whether a host can be sent a request now.
    fn is_able(&self, now: Mono, node: &NodeName, host: &Host, ask: &Ask, passed: &BTreeSet<NodeName>) -> bool {
        host.is_up(now)
            && host.serves(ask)
            && !passed.contains(node)
            && !self.breakers.is_out(now, &Who::Host(node.clone()))
    }

    /// The prefill host with the least of: tokens that wait there, and five times those of this prompt that it
    /// has not cached. One whose agent is gone, or that is blamed for its paths, is taken after all others.
    pub(super) fn prefill(&mut self, now: Mono, ask: &Ask, passed: &BTreeSet<NodeName>) -> Result<Chosen, NoHost> {
        let computes = |host: &Host| host.is(Role::Prefill) && !host.card.draining && host.hands_over(now);
        let hosts =
            self.hosts.iter().filter(|(node, host)| computes(host) && self.is_able(now, node, host, ask, passed));
        let cost = |host: &Host| {
            let cached = ask.cached(host.cache.cached_tokens(&ask.blocks));
            let own = OWN_TOKENS_WEIGH * (ask.tokens - cached);
            (host.has_left, host.is_blamed, host.waiting_tokens.saturating_add(own), host.used, cached)
        };
        let able: Vec<_> = hosts.map(|(node, host)| (cost(host), node)).collect();
        let of = able.len();
        let Some(((_, is_blamed, _, _, cached), node)) = able.into_iter().min() else {
            let is_busy = |(node, host): (&NodeName, &Host)| {
                computes(host) && host.is_busy(now) && host.serves(ask) && !passed.contains(node)
            };
            return Err(if self.hosts.iter().any(is_busy) { NoHost::Busy } else { NoHost::None });
        };
        let node = node.clone();
        self.uses += 1;
        self.breakers.tries(now, &Who::Host(node.clone()));
        let host = self.hosts.get_mut(&node).ok_or(NoHost::None)?;
        let (waiting, computes) = (host.waiting_tokens, ask.tokens - cached);
        host.used = self.uses;
        host.waiting_tokens += computes;
        self.coming += 1;
        let room = host.cache_tokens();
        host.cache.take(&ask.blocks, room);
        let blame = if is_blamed { "; all are blamed for their paths" } else { "" };
        let why = format!(
            "the least work of {of}: {waiting} tokens wait there, {cached} of {} are cached{blame}",
            ask.tokens
        );
        Ok(Chosen { node, url: host.card.url.clone(), why, has_agent: host.has_agent(now), computes })
    }

    /// What a prefill host was chosen to compute has come back, or will not.
    pub(super) fn computed(&mut self, chosen: &Chosen) {
        self.coming = self.coming.saturating_sub(1);
        if let Some(host) = self.hosts.get_mut(&chosen.node) {
            host.waiting_tokens = host.waiting_tokens.saturating_sub(chosen.computes);
        }
    }

    /// Whether there are decode hosts for a request, and none has room beside those that are on their way.
    pub(super) fn is_full(&self, now: Mono, ask: &Ask) -> bool {
        let nobody = BTreeSet::new();
        let decodes =
            |host: &Host| host.is(Role::Decode) && host.may_serve() && host.serves(ask) && !host.card.keeps_kv;
        let mut hosts = self.hosts.iter().filter(|(_, host)| decodes(host)).peekable();
        let is_free = |(node, host): &(&NodeName, &Host)| {
            !host.is_full(ask.tokens) && self.is_able(now, node, host, ask, &nobody)
        };
        let is_any = hosts.peek().is_some();
        let places = hosts.filter(is_free).map(|(_, host)| host.places());
        is_any && places.fold(0, u32::saturating_add) <= self.coming
    }

    /// Whether no decode engine that has the model could fetch KV: none has a connector.
    pub(super) fn fetches_nothing(&self, ask: &Ask) -> bool {
        let decodes = |host: &&Host| host.is(Role::Decode) && host.may_serve() && host.serves(ask);
        let mut hosts = self.hosts.values().filter(decodes).peekable();
        hosts.peek().is_some() && hosts.all(|host| host.card.keeps_kv)
    }

    /// The decode hosts that cannot go on from `prefill`, for whoever decides by paths alone.
    pub(super) fn unfit(&self, now: Mono, ask: &Ask, prefill: &NodeName, passed: &BTreeSet<NodeName>) -> Vec<NodeName> {
        let is_apart = |decode: &NodeName| {
            self.breakers.is_out(now, &Who::Pair { prefill: prefill.clone(), decode: decode.clone() })
        };
        let unfit = |(node, host): &(&NodeName, &Host)| {
            let is_unfit = host.card.keeps_kv || !self.is_able(now, node, host, ask, passed) || is_apart(node);
            host.is(Role::Decode) && is_unfit
        };
        self.hosts.iter().filter(unfit).map(|(node, _)| node.clone()).take(MAX_EXCLUDED).collect()
    }

    /// The KV bytes of a request on whichever decode host it comes to.
    pub(super) fn kv_bytes(&self, ask: &Ask) -> u64 {
        let able = self.hosts.values().filter(|host| host.is(Role::Decode) && host.serves(ask));
        let bytes = able.map(|host| host.card.load.bytes_per_token).max().unwrap_or(0);
        bytes.saturating_mul(ask.tokens).max(1)
    }

    /// A decode host for KV that is at `prefill`, where no agent can decide: `only_left` if that is only so for
    /// hosts whose own agents are gone.
    pub(super) fn decode(
        &mut self,
        now: Mono,
        ask: &Ask,
        prefill: &NodeName,
        passed: &BTreeSet<NodeName>,
        only_left: bool,
    ) -> Option<Chosen> {
        let unfit = self.unfit(now, ask, prefill, passed);
        let can = |node: &NodeName, host: &Host| {
            host.is(Role::Decode)
                && node != prefill
                && !host.card.draining
                && !unfit.contains(node)
                && (host.has_left || !only_left)
        };
        let able: Vec<_> = self.hosts.iter().filter(|(node, host)| can(node, host)).collect();
        let node = soonest(&able)?;
        self.choose(now, &node)
    }

    /// Whether a host that was decided on earlier can still be sent a request.
    pub(super) fn still_serves(&self, node: &NodeName) -> bool {
        self.hosts.get(node).is_some_and(|host| matches!(host.card.state, State::Up | State::Unknown))
    }

    /// Whoever can fetch KV that is at `prefill` and that nobody wants any more, and where its engine is.
    pub fn fetcher(&self, now: Mono, ask: &Ask, prefill: &NodeName) -> Option<(NodeName, String)> {
        let nobody = BTreeSet::new();
        let unfit = self.unfit(now, ask, prefill, &nobody);
        let mut able =
            self.hosts.iter().filter(|(node, host)| host.is(Role::Decode) && *node != prefill && !unfit.contains(node));
        able.next().map(|(node, host)| (node.clone(), host.card.url.clone()))
    }

    /// The decode engine that is soonest done with a request all by itself: few requests, quick tokens. Where
    /// none is well a prefill engine does it.
    pub(super) fn alone(
        &mut self,
        now: Mono,
        ask: &Ask,
        is_long: bool,
        passed: &BTreeSet<NodeName>,
    ) -> Result<Chosen, NoHost> {
        let knows = |host: &Host| host.card.state == State::Up && host.serves(ask) && !host.card.draining;
        let decodes =
            self.hosts.iter().any(|(node, host)| host.is(Role::Decode) && knows(host) && !passed.contains(node));
        let able: Vec<_> = self
            .hosts
            .iter()
            .filter(|(node, host)| knows(host) && (host.is(Role::Decode) || !decodes) && !passed.contains(*node))
            .collect();
        if able.is_empty() {
            return Err(NoHost::None);
        }
        let free: Vec<_> = able
            .into_iter()
            .filter(|(node, host)| {
                // Nobody is asked for a place that is known not to be there.
                let has_room = !host.is_full(ask.tokens) && (!is_long || host.long < LONG_AT_ONCE);
                has_room && self.is_able(now, node, host, ask, passed)
            })
            .collect();
        let node = soonest(&free).ok_or(NoHost::Busy)?;
        let chosen = self.choose(now, &node).ok_or(NoHost::None)?;
        if let Some(host) = self.hosts.get_mut(&node) {
            host.long += u32::from(is_long);
            host.answering += 1;
        }
        Ok(chosen)
    }

    fn choose(&mut self, now: Mono, node: &NodeName) -> Option<Chosen> {
        self.uses += 1;
        self.breakers.tries(now, &Who::Host(node.clone()));
        let host = self.hosts.get_mut(node)?;
        host.used = self.uses;
        let time = host.card.load.token_time_ms.map_or_else(String::new, |ms| format!(", {ms} ms a token"));
        let why = format!("soonest done: {} requests there{time}", host.requests());
        let has_agent = host.has_agent(now);
        Some(Chosen { node: node.clone(), url: host.card.url.clone(), why, has_agent, computes: 0 })
    }

    /// A host answers a request whose prompt `prefill` computed.
    pub(super) fn answers(&mut self, now: Mono, node: &NodeName, prefill: &NodeName) {
        self.breakers.tries(now, &Who::Host(node.clone()));
        self.breakers.tries(now, &Who::Pair { prefill: prefill.clone(), decode: node.clone() });
        if let Some(host) = self.hosts.get_mut(node) {
            host.answering += 1;
        }
    }

    /// A host is done with a request; `is_long` if it counted as one with a long prompt.
    pub(super) fn answered(&mut self, node: &NodeName, is_long: bool) {
        if let Some(host) = self.hosts.get_mut(node) {
            host.answering = host.answering.saturating_sub(1);
            host.long = host.long.saturating_sub(u32::from(is_long));
        }
    }

    /// A long prompt has been computed by the engine that answers it.
    pub(super) fn long_is_computed(&mut self, node: &NodeName) {
        if let Some(host) = self.hosts.get_mut(node) {
            host.long = host.long.saturating_sub(1);
        }
    }

    /// One request more waits for room, or one fewer; false if as many do as may.
    pub(super) fn waits(&mut self, one_more: bool) -> bool {
        match one_more {
            true if self.waiting >= MAX_WAITING => return false,
            true => self.waiting += 1,
            false => self.waiting = self.waiting.saturating_sub(1),
        }
        true
    }

    /// A request has come.
    pub(super) fn came(&mut self, now: Mono) {
        self.retries.request(now);
    }

    /// Whether a request may begin anew now; if not, when to ask again.
    pub(super) fn may_retry(&mut self, now: Mono) -> Result<(), Mono> {
        self.retries.take(now)
    }

    /// An engine has done what it was asked, with what `prefill` had computed if that was another one.
    pub(super) fn worked(&mut self, node: &NodeName, prefill: Option<&NodeName>) {
        if let Some(host) = self.hosts.get_mut(node) {
            host.busy_times = 0;
        }
        self.breakers.worked(&Who::Host(node.clone()));
        if let Some(prefill) = prefill {
            self.breakers.worked(&Who::Pair { prefill: prefill.clone(), decode: node.clone() });
        }
    }

    /// An engine failed a request: others are taken for a while.
    pub(super) fn failed(&mut self, now: Mono, node: &NodeName) {
        if let Some(host) = self.hosts.get_mut(node).filter(|host| host.has_left) {
            // Nobody will say that it is back, unless its agent comes back too.
            host.card.state = State::Dead;
        }
        self.breakers.failed(now, Who::Host(node.clone()));
    }

    /// An engine answered a request with an error of its own, going on from the KV of `prefill` if that was another
    /// one. Where several do so in a row, it or the two are kept out of the way for a while.
    pub(super) fn erred(&mut self, now: Mono, node: &NodeName, prefill: Option<&NodeName>) {
        let who = match prefill {
            Some(prefill) => Who::Pair { prefill: prefill.clone(), decode: node.clone() },
            None => Who::Host(node.clone()),
        };
        self.breakers.erred(now, who);
        if let Some(host) = self.hosts.get_mut(node).filter(|host| host.has_left) {
            // Nobody looks after it.
            host.card.state = State::Dead;
        }
    }

    /// A host had no place for a request: others are asked first for a moment.
    pub(super) fn has_no_room(&mut self, now: Mono, node: &NodeName) {
        if let Some(host) = self.hosts.get_mut(node).filter(|host| !host.is_busy(now)) {
            host.busy_until = Some(now.plus_ms(BUSY_MS));
        }
    }

    /// An engine said that it is busy, which is no failure. One that says so again is left alone for longer.
    pub(super) fn is_busy(&mut self, now: Mono, node: &NodeName) {
        if let Some(host) = self.hosts.get_mut(node).filter(|host| !host.is_busy(now)) {
            host.busy_until = Some(now.plus_ms(BUSY_MS << host.busy_times.min(MAX_BUSY_TIMES)));
            host.busy_times += 1;
        }
    }

    /// A prefill engine handed over no KV.
    pub(super) fn hands_over_nothing(&mut self, now: Mono, node: &NodeName) {
        if let Some(host) = self.hosts.get_mut(node) {
            host.no_kv_until = Some(now.plus_ms(NO_KV_MS));
        }
    }

    /// An agent did not answer: its engine is used without it.
    pub(super) fn is_silent(&mut self, now: Mono, node: &NodeName) {
        if let Some(host) = self.hosts.get_mut(node) {
            host.silent_until = Some(now.plus_ms(SILENT_MS));
        }
    }
}

/// Of some hosts the one that is soonest done with one request more; one whose agent is gone after all others.
fn soonest(hosts: &[(&NodeName, &Host)]) -> Option<NodeName> {
    let times: Vec<f64> = hosts.iter().filter_map(|(_, host)| host.card.load.token_time_ms).collect();
    let usual = if times.is_empty() { 1.0 } else { times.iter().sum::<f64>() / times.len() as f64 };
    let cost = |host: &Host| {
        let time = host.card.load.token_time_ms.unwrap_or(usual).max(0.01);
        f64::from(host.requests().saturating_add(1)) * time
    };
    let order = |one: &&(&NodeName, &Host), other: &&(&NodeName, &Host)| {
        let left = one.1.has_left.cmp(&other.1.has_left);
        left.then(cost(one.1).total_cmp(&cost(other.1))).then(one.1.used.cmp(&other.1.used))
    };
    hosts.iter().min_by(order).map(|(node, _)| (*node).clone())
}

#[cfg(test)]
pub(super) mod tests;
