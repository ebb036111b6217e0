//! Puts what the agents' probes have found into the pairs' records.
//!
//! Probes are estimates, so they only rank. A fault that all pairs with agents share, as when a firewall begins to drop
//! the probes, ranks nothing and is left to the handovers.

use super::{MAX_PAIRS, Pair, Paths};
use crate::base::model::Role;
use crate::cores::routing::fleet::{Engine, Fleet};
use crate::engines::LinkFault;

impl Paths {
    #[inline]
    pub(super) fn link_fault(&self, pair: Pair) -> Option<&LinkFault> {
        if self.lossy.is_empty() { None } else { self.records.get(&pair)?.link_fault.as_ref() }
    }
}

/// A fault ends with the agent that measures it, because nothing else could clear it.
fn fault_between<'a>(prefill: &'a Engine, decode: &Engine) -> Option<&'a LinkFault> {
    let (_, host) = prefill.live_agent().zip(decode.live_agent())?;
    prefill.status.link_faults.iter().find(|fault| fault.to == *host)
}

impl Fleet {
    pub(super) fn read_link_faults(&mut self) {
        let Self { engines, paths, .. } = self;
        for pair in std::mem::take(&mut paths.lossy) {
            paths.records.entry(pair).and_modify(|record| record.link_fault = None);
        }
        let mut models =
            Vec::from_iter(engines.iter().filter(|it| !it.status.link_faults.is_empty()).map(Engine::model_key));
        models.sort_unstable();
        models.dedup();
        for model in models {
            let serves = |it: &&Engine| {
                it.is_up() && it.live_agent().is_some() && !it.status.aggregated_only && it.model_key() == model
            };
            let [prefills, decodes] = [Role::Prefill, Role::Decode]
                .map(|role| Vec::from_iter(engines.iter().filter(serves).filter(|it| it.has_role(role))));
            let pairs = prefills
                .iter()
                .flat_map(|from| decodes.iter().map(move |to| ((from.id, to.id), fault_between(from, to))));
            let severity = |fault: Option<&LinkFault>| fault.map(|it| it.is_severe);
            let least = pairs.clone().map(|(_, fault)| severity(fault)).min().flatten();
            for (pair, fault) in pairs.filter(|(_, fault)| severity(*fault) > least) {
                if paths.records.len() < MAX_PAIRS || paths.records.contains_key(&pair) {
                    paths.records.entry(pair).or_default().link_fault = fault.cloned();
                    paths.lossy.insert(pair);
                } else {
                    paths.dropped += 1;
                }
            }
        }
    }
}
