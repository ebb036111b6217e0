//! Which host computes a prompt, and which one answers where no agent decides that.

use std::collections::BTreeSet;
use std::fmt::Write as _;

use super::breaker::Who;
use super::host::Host;
use super::{Chosen, Fleet, NoHost};
use crate::core::Mono;
use crate::engine::State;
use crate::gateway::Ask;
use crate::model::{NodeName, Role};

/// A token that is computed though another host has it costs a place in a cache too: it weighs as much as so
/// many that wait. Of 1 to 10 on recorded conversations, 3 and more were best.
const OWN_TOKENS_WEIGH: u64 = 5;
/// Long prompts that one engine computes beside its decoding at once.
const LONG_AT_ONCE: u32 = 2;
/// Hosts that a question names as not to be used at most.
const MAX_EXCLUDED: usize = 1_000;

impl Fleet {
    /// Whether a host can be sent a request now.
    pub(super) fn is_able(
        &self,
        now: Mono,
        node: &NodeName,
        host: &Host,
        ask: &Ask,
        passed: &BTreeSet<NodeName>,
    ) -> bool {
        host.is_up(now) && host.serves(ask) && !passed.contains(node) && !self.breakers.is_host_out(now, node)
    }

    /// The prefill host with the least of: tokens that wait there, and five times those of this prompt that it
    /// has not cached. One whose partners are full, whose agent is gone, or that is blamed for its paths, is taken after
    /// all others.
    pub(in crate::gateway) fn prefill(
        &mut self,
        now: Mono,
        ask: &Ask,
        passed: &BTreeSet<NodeName>,
    ) -> Result<Chosen, NoHost> {
        let length = self.length(ask);
        let mut kinds = self.kinds(ask, length);
        kinds.retain(|kind| self.partners(kind, ask, length).next().is_some());
        let mut stranded = kinds.clone();
        stranded.retain(|kind| self.partners(kind, ask, length).all(|partner| partner.is_full(ask.tokens)));
        let computes = |host: &Host| {
            host.computes(ask, length) && host.hands_over(now) && kinds.iter().any(|kind| kind.is_like(host))
        };
        let hosts =
            self.hosts.iter().filter(|(node, host)| computes(host) && self.is_able(now, node, host, ask, passed));
        let cost = |host: &Host| {
            let cached = ask.cached(host.cache.cached_tokens(&ask.blocks));
            let own = OWN_TOKENS_WEIGH * (ask.tokens - cached);
            let is_stranded = stranded.iter().any(|kind| kind.is_like(host));
            ((is_stranded, host.has_left), host.is_blamed, host.backlog().saturating_add(own), host.used, cached)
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
        let (waiting, computes) = (host.backlog(), ask.tokens - cached);
        host.used = self.uses;
        host.waiting_tokens += computes;
        host.computing += 1;
        let room = host.cache_tokens();
        host.cache.take(&ask.blocks, room);
        self.sent.note(&node, &ask.blocks);
        let blame = if is_blamed { "; all are blamed for their paths" } else { "" };
        let (mut why, all) = (String::with_capacity(96), ask.tokens);
        // Text takes whatever is written.
        let _ = write!(why, "the least work of {of}: {waiting} tokens wait there, {cached} of {all} are cached{blame}");
        Ok(Chosen {
            node,
            url: host.card.url.clone(),
            why,
            connector: host.card.pairing.connector,
            has_agent: host.has_agent(now),
            computes,
            behind: waiting,
            is_coming: true,
        })
    }

    /// Whether there is a prefill engine, and no decode engine that could go on from one.
    pub(in crate::gateway) fn fetches_nothing(&self, ask: &Ask) -> bool {
        self.hosts.values().any(|host| host.computes(ask, 0)) && !self.can_split(ask)
    }

    /// The decode hosts that cannot go on from `prefill`, for whoever decides by paths alone; in order.
    pub(in crate::gateway) fn unfit(
        &self,
        now: Mono,
        ask: &Ask,
        prefill: &NodeName,
        passed: &BTreeSet<NodeName>,
    ) -> Vec<NodeName> {
        let is_apart = |decode: &NodeName| self.breakers.is_pair_out(now, prefill, decode);
        let (source, length) = (self.hosts.get(prefill), self.length(ask));
        let fits = |host: &Host| source.is_some_and(|source| source.fits(host, length)) && !host.is_out_of_rooms();
        let unfit = |(node, host): &(&NodeName, &Host)| {
            let is_unfit = !fits(host) || !self.is_able(now, node, host, ask, passed) || is_apart(node);
            host.is(Role::Decode) && is_unfit
        };
        self.hosts.iter().filter(unfit).map(|(node, _)| node.clone()).take(MAX_EXCLUDED).collect()
    }

    /// The KV bytes of a request on whichever decode host it comes to.
    pub(in crate::gateway) fn kv_bytes(&self, ask: &Ask) -> u64 {
        let able = self.hosts.values().filter(|host| host.is(Role::Decode) && host.serves(ask));
        let bytes = able.map(|host| host.card.load.bytes_per_token).max().unwrap_or(0);
        bytes.saturating_mul(ask.tokens).max(1)
    }

    /// A decode host for KV that is at `prefill`, where no agent can decide: `only_left` if that is only so for
    /// hosts whose own agents are gone.
    pub(in crate::gateway) fn decode(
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
                && unfit.binary_search(node).is_err()
                // SGLang turns nothing away, and would hold up its prefill engine too.
                && (host.card.serves_alone() || host.places() > 0)
                && (host.has_left || !only_left)
        };
        let able: Vec<_> = self.hosts.iter().filter(|(node, host)| can(node, host)).collect();
        let node = soonest(&able)?;
        self.choose(now, &node)
    }

    /// Whether a host that was decided on earlier can still be sent a request.
    pub(in crate::gateway) fn still_serves(&self, node: &NodeName) -> bool {
        self.hosts.get(node).is_some_and(|host| matches!(host.card.state, State::Up | State::Unknown))
    }

    /// Whoever can fetch KV that is at `prefill` and that nobody wants any more, and where its engine is.
    pub fn fetcher(&self, now: Mono, ask: &Ask, prefill: &NodeName) -> Option<(NodeName, String)> {
        let nobody = BTreeSet::new();
        let unfit = self.unfit(now, ask, prefill, &nobody);
        let fits = |node: &NodeName| node != prefill && unfit.binary_search(node).is_err();
        let mut able = self.hosts.iter().filter(|(node, host)| host.is(Role::Decode) && fits(node));
        able.next().map(|(node, host)| (node.clone(), host.card.url.clone()))
    }

    /// The decode engine that is soonest done with a request all by itself: few requests, quick tokens. Where
    /// none is well a prefill engine does it.
    pub(in crate::gateway) fn alone(
        &mut self,
        now: Mono,
        ask: &Ask,
        is_long: bool,
        passed: &BTreeSet<NodeName>,
    ) -> Result<Chosen, NoHost> {
        let length = self.length(ask);
        let knows = |host: &Host| host.may_serve() && host.serves(ask) && host.takes_alone(length);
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
            host.answers();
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
        Some(Chosen {
            node: node.clone(),
            url: host.card.url.clone(),
            why,
            connector: host.card.pairing.connector,
            has_agent,
            computes: 0,
            behind: 0,
            is_coming: false,
        })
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
