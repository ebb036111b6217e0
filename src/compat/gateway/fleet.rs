//! The 0.2 type `Fleet`, as an adapter over `routing::Fleet`.

use std::collections::{BTreeMap, BTreeSet};

use super::{Ask, Class, Moving, News};
use crate::base::core::Mono;
use crate::base::model::{NodeName, Role};
use crate::compat::engine::{Card, Connector, Load, Pairing, Secret, Served, State};
use crate::cores::routing::{self, Address, EndpointId, StatusUpdate, Target};

/// An engine that was chosen for a leg.
#[deprecated = "does not identify the engine's data-parallel rank"]
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Chosen {
    pub node: NodeName,
    pub url: String,
    pub connector: Connector,
    pub why: String,
    target: Target,
}

impl Chosen {
    pub(super) fn of(target: Target, why: String) -> Self {
        let engine = &target.engine;
        Self {
            node: engine.name.clone(),
            url: engine.url.clone(),
            connector: engine.pairing.connector.into(),
            why,
            target,
        }
    }
}

/// The engines of a gateway, one per node.
#[deprecated = "supports only one engine per node, with one data-parallel rank"]
#[derive(Clone, Debug, Default)]
pub struct Fleet {
    pub(super) real: routing::Fleet,
    /// The status of each engine. These copies are kept only because the 0.2 methods return references to them.
    cards: BTreeMap<NodeName, Card>,
    departed: BTreeSet<NodeName>,
}

impl Fleet {
    pub fn member(&mut self, node: &NodeName, roles: &[Role]) {
        self.cards.entry(node.clone()).or_insert_with(|| Card { roles: roles.to_vec(), ..Card::default() });
        self.update_decode_hosts();
    }

    pub fn card(&mut self, now: Mono, node: &NodeName, mut card: Card) {
        let status = card.status();
        let credentials = card.credentials();
        let name = node.clone();
        let agent = Some(node.clone());
        self.real.update(
            now,
            StatusUpdate { name, agent, address: Address::default(), status, poll_began: None, age_ms: 0, credentials },
        );
        self.real.queue.unblock();
        self.real.expire(now);
        self.departed.remove(node);
        let known = self.cards.entry(node.clone()).or_default();
        if card.state != State::Up && card.models.is_empty() {
            card.models.clone_from(&known.models);
        }
        if card.state != State::Unknown || known.state == State::Unknown {
            *known = card;
        }
    }

    pub fn gone(&mut self, now: Mono, node: &NodeName) {
        self.real.mark_agent_gone(now, node);
        self.real.expire(now);
        self.real.engines.trust_orphan(self.real.now, node);
        self.departed.insert(node.clone());
        self.cards.retain(|node, _| !self.departed.contains(node) || self.real.engines.id_of(node).is_some());
        self.departed.retain(|node| self.cards.contains_key(node));
        self.update_decode_hosts();
    }

    fn update_decode_hosts(&mut self) {
        let decodes = self.cards.iter().filter(|(_, card)| card.roles.contains(&Role::Decode));
        self.real.engines.set_decode_hosts(decodes.map(|(node, _)| node.clone()).collect());
    }

    fn endpoint(&self, node: &NodeName) -> Option<EndpointId> {
        Some(EndpointId { engine: self.real.engines.id_of(node)?, rank: 0 })
    }

    pub fn blamed(&mut self, nodes: &[NodeName]) {
        self.real.engines.set_blamed(nodes);
    }

    pub fn cards(&self) -> impl Iterator<Item = (&NodeName, &Card)> {
        self.cards.iter()
    }

    #[must_use]
    pub fn any(&self) -> Option<&Card> {
        self.cards.get(&self.real.engines.any_engine()?.name)
    }

    #[must_use]
    pub fn has_left(&self, node: &NodeName) -> bool {
        self.departed.contains(node)
    }

    #[must_use]
    pub fn state(&self, node: &NodeName) -> State {
        self.real.engines.state(node)
    }

    #[must_use]
    pub fn url(&self, node: &NodeName) -> Option<&str> {
        self.cards.get(node).map(|card| card.url.as_str())
    }

    #[must_use]
    pub fn pairing(&self, node: &NodeName) -> Option<&Pairing> {
        self.cards.get(node).map(|card| &card.pairing)
    }

    #[must_use]
    pub fn priority(&self, node: &NodeName, class: Class) -> Option<u8> {
        self.cards.get(node)?.priority.of(class.urgency)
    }

    #[must_use]
    pub fn reach(&self, node: &NodeName) -> (Option<Secret>, Option<Secret>) {
        self.cards.get(node).map(|card| (card.key.clone(), card.ca.clone())).unwrap_or_default()
    }

    #[must_use]
    pub fn load(&self, node: &NodeName) -> Option<&Load> {
        self.real.engines.load(node)
    }

    #[must_use]
    pub fn models(&self) -> Vec<Served> {
        self.real.engines.models(self.real.now)
    }

    #[must_use]
    pub fn tells_models(&self) -> bool {
        self.real.engines.are_models_public()
    }

    #[must_use]
    pub fn can_serve(&self) -> bool {
        self.real.can_serve(true)
    }

    #[must_use]
    pub fn is_idle(&self) -> bool {
        self.real.is_idle()
    }

    #[must_use]
    pub fn misfits(&self) -> Vec<String> {
        self.real.engines.mismatches()
    }

    #[must_use]
    pub fn has_lost(&self, now: Mono, node: &NodeName, since: Mono) -> Option<String> {
        // Callers of this API cannot tell whether the request's connection is still open, so a failed health check
        // alone counts as losing the engine.
        let has_failed = self.cards.get(node).is_some_and(|card| card.state == State::Dead && !card.is_late);
        self.real
            .engines
            .loss(now, self.endpoint(node)?, false, (since, false))
            .or_else(|| if has_failed { self.has_died(node) } else { None })
    }

    #[must_use]
    pub fn has_died(&self, node: &NodeName) -> Option<String> {
        self.real.engines.death(self.endpoint(node)?, false, u64::MAX)
    }

    #[must_use]
    pub fn longest_prompt(&self, ask: &Ask) -> u64 {
        self.real.engines.max_prompt_tokens(&ask.demand())
    }

    #[must_use]
    pub fn moving(&self, ask: &Ask, prefill: &Chosen, decode: &NodeName) -> Moving {
        let per_token = self.real.engines.load(decode).map_or(0, |load| load.bytes_per_token);
        Moving {
            prefill: prefill.target.engine.name.clone(),
            decode: decode.clone(),
            bytes: per_token.saturating_mul(ask.demand().tokens),
            new_bytes: per_token.saturating_mul(prefill.target.uncached_tokens),
        }
    }

    #[must_use]
    pub fn fetcher(&self, _now: Mono, ask: &Ask, prefill: &NodeName) -> Option<(NodeName, String)> {
        let engine =
            self.real.placer().discarder(&ask.demand(), self.real.engines.id_of(prefill)?.first_rank())?.engine;
        Some((engine.name.clone(), engine.url.clone()))
    }

    #[must_use]
    pub fn news(&self, told: &mut Option<usize>) -> (News, usize) {
        self.real.peer_update(told)
    }

    pub fn hear(&mut self, gateway: &NodeName, news: &News) {
        self.real.apply_peer_update(gateway, news);
    }

    #[must_use]
    pub fn cached(&self, node: &NodeName) -> Vec<(u64, u64)> {
        self.real.engines.prefixes(node, 0)
    }

    pub fn inherit(&mut self, node: &NodeName, cached: &[(u64, u64)]) {
        self.real.inherit_prefixes(node, 0, cached);
    }

    pub fn computing(&self) -> impl Iterator<Item = &NodeName> {
        let is_prefill = |node: &&NodeName| self.cards.get(*node).is_some_and(|it| it.roles.contains(&Role::Prefill));
        self.real.engines.prompt_engines().map(|(node, _)| node).filter(is_prefill)
    }
}
