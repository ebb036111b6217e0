//! Takes what the agents' probes have found on the network between each pair.
//!
//! Probes are estimates, so they only rank. A fault that all pairs with agents share, as when a firewall begins to drop
//! the probes, ranks nothing and is left to the handovers.

use super::MAX_PAIRS;
use crate::cores::routing::engines::Engine;
use crate::cores::routing::fleet::Fleet;

use crate::base::model::Role;
use crate::engines::LinkFault;

/// A fault ends with the agent that measures it, because nothing else could clear it.
fn fault_between<'a>(prefill: &'a Engine, decode: &Engine) -> Option<&'a LinkFault> {
    let (_, host) = prefill.live_agent().zip(decode.live_agent())?;
    prefill.status.link_faults.iter().find(|fault| fault.to == *host)
}

impl Fleet {
    pub(super) fn read_link_faults(&mut self) {
        let Self { engines, paths, .. } = self;
        paths.link_faults.clear();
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
                if paths.link_faults.len() < MAX_PAIRS {
                    paths.link_faults.extend(fault.map(|fault| (pair, fault.clone())));
                } else {
                    paths.dropped += 1;
                }
            }
        }
    }
}
