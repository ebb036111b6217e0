//! Which engines can serve a request together, and which alone.

use std::collections::BTreeSet;

use super::Fleet;
use super::host::Host;
use crate::core::Mono;
use crate::engine::Pairing;
use crate::gateway::Ask;
use crate::model::{NodeName, Role};

/// Hosts that are named as having no partner at most.
const MAX_NAMED: usize = 5;

impl Fleet {
    /// How a host's engine hands KV over.
    #[must_use]
    pub fn pairing(&self, node: &NodeName) -> Option<&Pairing> {
        self.hosts.get(node).map(|host| &host.card.pairing)
    }

    /// Tokens of the longest prompt that any engine, or any two, can take for this request; `u64::MAX` where that is
    /// left to them.
    #[must_use]
    pub fn longest_prompt(&self, ask: &Ask) -> u64 {
        // Those that are down count: what they take is not its client's fault.
        let (mut alone, mut prefill, mut decode) = (None, None, None);
        for host in self.hosts.values().filter(|host| host.serves(ask)) {
            let longest = |is: bool| is.then(|| host.longest_prompt());
            alone = alone.max(longest(host.card.serves_alone()));
            prefill = prefill.max(longest(host.is(Role::Prefill)));
            decode = decode.max(longest(host.is(Role::Decode)));
        }
        alone.max(prefill.min(decode)).unwrap_or(u64::MAX)
    }

    /// The length that an engine has to take. Tokens are a guess: what seems too long for all is tried on the largest.
    pub(super) fn length(&self, ask: &Ask) -> u64 {
        // Mostly the first host that is looked at settles it.
        let is_taken = self.hosts.values().any(|host| host.serves(ask) && host.takes_alone(ask.tokens));
        if is_taken { ask.tokens } else { ask.tokens.min(self.longest_prompt(ask)) }
    }

    /// The decode hosts that could go on from a prefill host with a prompt of this length.
    pub(super) fn partners<'a>(
        &'a self,
        prefill: &'a Host,
        ask: &'a Ask,
        length: u64,
    ) -> impl Iterator<Item = &'a Host> {
        self.hosts.values().filter(move |host| host.decodes(ask) && prefill.fits(host, length))
    }

    /// One prefill host of each kind that could compute it: there are few kinds, however many hosts.
    pub(super) fn kinds(&self, ask: &Ask, length: u64) -> Vec<&Host> {
        let mut kinds: Vec<&Host> = Vec::new();
        for host in self.hosts.values().filter(|host| host.computes(ask, length)) {
            if !kinds.iter().any(|kind| kind.is_like(host)) {
                kinds.push(host);
            }
        }
        kinds
    }

    /// The decode hosts that could go on from any prefill host.
    pub(super) fn paired<'a>(&'a self, ask: &'a Ask) -> impl Iterator<Item = (&'a NodeName, &'a Host)> {
        let length = self.length(ask);
        let kinds = self.kinds(ask, length);
        self.hosts.iter().filter(move |(_, host)| host.decodes(ask) && kinds.iter().any(|kind| kind.fits(host, length)))
    }

    /// Whether there are engines for both legs.
    pub(in crate::gateway) fn can_split(&self, ask: &Ask) -> bool {
        self.paired(ask).next().is_some()
    }

    /// The prefill hosts whose legs go at once, and all of whose pairs fail lately or are `passed`.
    pub(in crate::gateway) fn cut_off(
        &self,
        now: Mono,
        ask: &Ask,
        passed: impl Fn(&NodeName, &NodeName) -> bool,
    ) -> BTreeSet<NodeName> {
        let is_out = |prefill: &NodeName, decode: &NodeName| {
            passed(prefill, decode) || self.breakers.is_pair_out(now, prefill, decode)
        };
        let (length, decodes) = (self.length(ask), self.paired(ask).collect::<Vec<_>>());
        let hosts = self
            .hosts
            .iter()
            .filter(|(_, host)| host.card.pairing.connector.is_together() && host.computes(ask, length));
        let hosts = hosts.filter(|(prefill, host)| {
            decodes.iter().all(|(decode, other)| !host.fits(other, length) || is_out(prefill, decode))
        });
        hosts.map(|(node, _)| node.clone()).collect()
    }

    /// Whether an engine that serves it alone is known, up or not.
    pub(in crate::gateway) fn knows_alone(&self, ask: &Ask) -> bool {
        self.hosts.values().any(|host| host.serves(ask) && host.card.serves_alone())
    }

    /// Rooms for its model that are taken though their requests were cancelled.
    pub(in crate::gateway) fn cancelled_rooms(&self, ask: &Ask) -> u64 {
        self.hosts
            .values()
            .filter(|host| host.serves(ask))
            .map(|host| u64::from(host.of_all(|work| work.cancelled)))
            .sum()
    }

    /// Whether it has a decode engine that serves only in pairs.
    pub(in crate::gateway) fn has_rooms(&self, ask: &Ask) -> bool {
        self.hosts.values().any(|host| host.decodes(ask) && !host.card.serves_alone())
    }

    /// Whether there are engines for it, and none that serves a request alone.
    pub(in crate::gateway) fn needs_pair(&self, ask: &Ask) -> bool {
        let mut hosts = self.hosts.values().filter(|host| host.may_serve() && host.serves(ask)).peekable();
        let length = self.length(ask);
        hosts.peek().is_some() && !hosts.any(|host| host.takes_alone(length))
    }

    /// Engines that fit none of the other role with their model, and why, in words.
    #[must_use]
    pub fn misfits(&self) -> Vec<String> {
        let hosts = || self.hosts.iter().filter(|(_, host)| host.may_serve() && !host.card.keeps_kv);
        let misfit = |(node, host): (&NodeName, &Host)| {
            let role = if host.is(Role::Prefill) { Role::Decode } else { Role::Prefill };
            let model = &host.card.models.first()?.id;
            let mut others = hosts().filter(|(_, other)| other.is(role) && other.has(Some(model))).peekable();
            let &(name, first) = others.peek()?;
            others.all(|(_, other)| !host.fits(other, 0)).then(|| {
                let difference = host.card.pairing.difference(&first.card.pairing);
                format!("no request is split over {node}: its engine fits no other. It and {name} have {difference}")
            })
        };
        hosts().filter_map(misfit).take(MAX_NAMED).collect()
    }
}
