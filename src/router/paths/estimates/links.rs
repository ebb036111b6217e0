//! Imports the faults that the agents' probes have found on the network between each pair of engines.
//!
//! Probes are indirect evidence, so they affect only the ranking of paths. A fault that all pairs with agents share, as
//! when a firewall starts to drop the probes, is ignored. If it is real, the handovers will reveal it.

use std::collections::{BTreeMap, BTreeSet};

use seam_cores::health::gfs_of_state;
use seam_cores::policy::limits::Limits;
use seam_engines::LinkFault;
use seam_types::model::{NodeName, PathHealth, PathState, Role};

use super::Estimates;
use crate::engines::{Engine, EngineId, Engines};
use crate::paths::part::Pair;
use crate::paths::scales::MAX_PAIRS;

/// The health of a path with this fault. It has a state but no delays, because probes do not measure transfers.
pub(crate) fn link_health(fault: &LinkFault) -> PathHealth {
    let state = if fault.is_severe { PathState::QuarantineCandidate } else { PathState::DegradedRestricted };
    PathHealth { state, gfs: gfs_of_state(state), sample_count: 1, ..PathHealth::UNKNOWN }
}

pub(crate) fn link_admits(fault: &LinkFault, limits: Limits) -> bool {
    limits.verdict(&link_health(fault), 0.0, 1.0).admits()
}

impl Estimates {
    /// Rebuilds the link faults from the engines' status. The work grows with the number of engines and faults, rather
    /// than with the number of pairs.
    pub(crate) fn read_link_faults(&mut self, engines: &Engines) {
        self.link_faults.clear();
        let reporting = engines.iter().filter(|it| !it.status.link_faults.is_empty());
        for model in BTreeSet::from_iter(reporting.map(Engine::model_key)) {
            let (faults, pairs) = faults_of_model(engines, model);
            let is_everywhere = faults.len() >= pairs;
            let least = faults.values().map(|it| it.is_severe).min();
            for (pair, fault) in faults.into_iter().filter(|(_, it)| !is_everywhere || Some(it.is_severe) > least) {
                if self.link_faults.len() < MAX_PAIRS {
                    self.link_faults.insert(pair, fault.clone());
                } else {
                    self.dropped_link_faults += 1;
                }
            }
        }
    }
}

/// Returns the link faults between a model's engines, and the number of the model's pairs that have agents. A fault is
/// dropped when the agent that measures it is gone, because nothing else could clear it.
fn faults_of_model(engines: &Engines, model: u64) -> (BTreeMap<Pair, &LinkFault>, usize) {
    let mut prefills = Vec::new();
    let mut decodes = BTreeMap::<&NodeName, Vec<EngineId>>::new();
    for engine in engines.iter().filter(|it| it.is_up() && !it.status.aggregated_only && it.model_key() == model) {
        let Some(host) = engine.live_agent() else { continue };
        if engine.has_role(Role::Prefill) {
            prefills.push(engine);
        }
        if engine.has_role(Role::Decode) {
            decodes.entry(host).or_default().push(engine.id);
        }
    }
    let mut faults = BTreeMap::new();
    for prefill in &prefills {
        for fault in &prefill.status.link_faults {
            for decode in decodes.get(&fault.to).into_iter().flatten() {
                faults.entry((prefill.id, *decode)).or_insert(fault);
            }
        }
    }
    (faults, prefills.len() * decodes.values().map(Vec::len).sum::<usize>())
}
