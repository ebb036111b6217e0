//! Applies operators' orders to the engines: drains, and pairs that are taken out.

use std::collections::BTreeSet;

use seam_types::model::NodeName;

use super::engine::Engine;
use super::registry::Engines;
use super::restrictions::Restrictions;
use super::target::EngineId;
use crate::placement::Exclusions;
use crate::request::RequestProfile;

impl Restrictions {
    /// Whether an order has taken out a path between these engines, or between their hosts.
    pub fn takes_out(&self, prefill: &Engine, decode: &Engine) -> bool {
        self.taken_out.iter().any(|pair| names_pair(pair, prefill, decode))
    }

    /// Whether operators' orders have taken out every path between the two engines. A rail (one of a host's KV
    /// networks) that the orders leave open counts as a path only if both engines have agents, because only agents can
    /// choose a rail.
    fn separates(&self, prefill: &Engine, decode: &Engine) -> bool {
        let has_agents = prefill.live_agent().is_some() && decode.live_agent().is_some();
        let mut pairs = self.taken_out.iter().filter(|pair| names_pair(pair, prefill, decode));
        pairs.any(|pair| !has_agents || !self.with_open_rails.contains(pair))
    }

    /// Whether a drain order names the engine or its host. It does not matter who polls the engine.
    pub fn drains(&self, engine: &Engine) -> bool {
        engine.name_among(&self.drained).is_some()
    }
}

fn names_pair((from, to): &(NodeName, NodeName), prefill: &Engine, decode: &Engine) -> bool {
    prefill.names_in_orders().any(|name| name == from) && decode.names_in_orders().any(|name| name == to)
}

impl Engine {
    fn names_in_orders(&self) -> impl Iterator<Item = &NodeName> {
        self.last_host.iter().chain(&self.direct_name)
    }

    fn name_among(&self, names: &BTreeSet<NodeName>) -> Option<&NodeName> {
        self.names_in_orders().find(|name| names.contains(*name))
    }
}

impl Engines {
    /// The engines that would be affected by draining the hosts and engines in `names`, each with the name that matches
    /// it.
    pub fn engines_named_by(&self, names: &BTreeSet<NodeName>) -> Vec<(NodeName, NodeName)> {
        self.iter().filter_map(|it| Some((it.contact.name.clone(), it.name_among(names)?.clone()))).collect()
    }

    /// Excludes the decode engines that `prefill` cannot reach because orders have taken out all paths to them.
    pub(crate) fn exclude_taken_out(&self, prefill: EngineId, from: &mut Exclusions) {
        if !self.restrictions.taken_out.is_empty()
            && let Some(source) = self.by_id(prefill)
        {
            let separated = self.iter().filter(|decode| self.restrictions.separates(source, decode));
            separated.for_each(|decode| from.add_engine(decode.id));
        }
    }

    /// Excludes the prefill engines that orders have separated from all their partners in service.
    pub(crate) fn exclude_isolated(&self, demand: &RequestProfile, from: &mut Exclusions) {
        if self.restrictions.taken_out.is_empty() {
            return;
        }
        let context = self.needed_context(demand);
        for prefill in self.iter().filter(|engine| engine.can_prefill(demand, context)) {
            let mut partners = self.partners(prefill, demand, context).filter(|it| it.is_serving()).peekable();
            if partners.peek().is_some() && partners.all(|decode| self.restrictions.separates(prefill, decode)) {
                from.add_engine(prefill.id);
            }
        }
    }

    pub(crate) fn set_restrictions(&mut self, restrictions: Restrictions) {
        for engine in self.all.iter_mut().filter(|engine| !engine.is_removed()) {
            engine.status.draining = engine.reports_draining || restrictions.drains(engine);
        }
        self.restrictions = restrictions;
    }
}
