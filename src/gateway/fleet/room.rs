//! Whether decode hosts have room for a request, and whether that room is another one's.

use std::collections::BTreeSet;

use super::host::Host;
use super::{Fleet, Ticket};
use crate::core::Mono;
use crate::gateway::{Ask, Class};
use crate::model::NodeName;

impl Fleet {
    /// Whether there are decode hosts for a request, and none has room beside those that are on their way.
    pub(in crate::gateway) fn is_full(&self, now: Mono, ask: &Ask) -> bool {
        let nobody = BTreeSet::new();
        let mut hosts = self.paired(ask).peekable();
        let is_free = |(node, host): &(&NodeName, &Host)| {
            !host.is_full(ask.tokens) && self.is_able(now, node, host, ask, &nobody)
        };
        let is_any = hosts.peek().is_some();
        let places = hosts.filter(is_free).map(|(_, host)| host.places());
        is_any && places.fold(0, u32::saturating_add) <= self.coming(ask)
    }

    /// Whether all room is kept for more urgent classes, or is theirs who wait before it.
    pub(in crate::gateway) fn gives_way(
        &self,
        now: Mono,
        ask: &Ask,
        class: Class,
        ticket: &Ticket,
        split: bool,
    ) -> bool {
        if class.leaves <= 0.0 && !self.lines.has_more_urgent(ticket) {
            return false;
        }
        let mut hosts: Vec<_> = if split { self.paired(ask).collect() } else { Vec::new() };
        if hosts.is_empty() {
            hosts.extend(self.hosts.iter().filter(|(_, host)| host.decodes(ask) && host.card.serves_alone()));
        }
        let able = hosts.into_iter().filter(|(node, host)| self.is_able(now, node, host, ask, &BTreeSet::new()));
        let hosts: Vec<&Host> = able.map(|(_, host)| host).collect();
        let sum = |of: &dyn Fn(&Host) -> u64| hosts.iter().map(|host| of(host)).fold(0, u64::saturating_add);
        let kept = |all: u64| (all as f64 * class.leaves) as u64;
        let is_short_of_kv = sum(&|host| host.card.load.kv_tokens_free) < kept(sum(&|host| host.card.load.kv_tokens));
        if is_short_of_kv && hosts.iter().any(|host| host.requests() > 0) {
            return true;
        }
        let taken = kept(sum(&|host| host.card.load.max_sessions.into())) + u64::from(self.coming(ask));
        let free = sum(&|host| host.sure_places(ask.tokens).into()).saturating_sub(taken);
        let competes = |model: Option<&str>| hosts.iter().any(|host| host.has(model));
        !hosts.is_empty() && self.lines.has_before(ticket, free, competes)
    }

    /// Requests whose prompts are being computed, which will need the same decode hosts.
    fn coming(&self, ask: &Ask) -> u32 {
        self.hosts
            .values()
            .filter(|host| host.serves(ask))
            .map(|host| host.of_all(|work| work.computing))
            .fold(0, u32::saturating_add)
    }
}
