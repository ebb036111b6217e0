//! Lets a baseline policy choose a KV path in a recorded fleet. The policy picks the prefill endpoint first, and then
//! the decode endpoint.

use std::collections::BTreeMap;

use seam_cores::policy::decide::Load;
use seam_router::{EndpointId, Fleet, OfferedEndpoint, engine_path};
use seam_sim::baselines::{Ask, Choosable, Policy, Rival, Sight};
use seam_types::model::PathHealth;

use super::playback::{RankPath, Request};
use super::tally::verdict;

/// The maximum number of instances of one policy. At this limit, all instances are discarded and start with fresh
/// state.
const MAX_INSTANCES: usize = 4_096;

/// An endpoint, together with the health of a KV path to or from it.
type Candidate = (OfferedEndpoint, PathHealth);

pub(super) struct Baseline {
    pub(super) policy: Policy,
    view: Choosable,
    /// The instances of the policy. The instance with the key `None` chooses the prefill endpoint. Each prefill
    /// endpoint then has its own instance, which chooses the decode endpoint. With separate instances, round robin
    /// visits all pairs of endpoints.
    instances: BTreeMap<Option<EndpointId>, Option<Box<dyn Rival + Send>>>,
}

impl Baseline {
    pub(super) fn new(policy: Policy, view: Choosable) -> Self {
        Self { policy, view, instances: BTreeMap::new() }
    }

    pub(super) fn choose(&mut self, fleet: &Fleet, request: &Request) -> Option<RankPath> {
        let view = self.view;
        let partners = |from: EndpointId| {
            fleet.engines.offered_decodes(from, &request.demand).filter_map(move |decode| {
                let health = fleet.path_health(from, decode.id);
                let is_seen = match view {
                    Choosable::UpAndNotFull => health.state.carries(),
                    Choosable::AdmissibleOnly => verdict(&request.limits, &health).admits(),
                };
                // Do not filter out full endpoints. The recorded choice for this very request may be what filled the
                // endpoint.
                if is_seen { Some((decode, health)) } else { None }
            })
        };
        let prefills = fleet.engines.offered_prefills(&request.demand);
        let prefills = prefills.filter_map(|prefill| best_health(partners(prefill.id)).map(|health| (prefill, health)));
        let prefill = self.pick(None, prefills.collect())?;
        let decode = self.pick(Some(prefill.id), partners(prefill.id).collect())?;
        let connector = fleet.engines.by_id(prefill.id.engine)?.status.pairing.connector;
        Some(RankPath { from: prefill.id, to: decode.id, name: engine_path(&prefill.name, &decode.name), connector })
    }

    fn pick(&mut self, prefill: Option<EndpointId>, candidates: Vec<Candidate>) -> Option<OfferedEndpoint> {
        let names = Vec::from_iter(candidates.iter().map(|(endpoint, _)| endpoint.name.to_string()));
        let sights = Vec::from_iter(candidates.iter().zip(&names).map(|((endpoint, health), name)| Sight {
            name,
            state: health.state,
            gfs: health.gfs,
            latency_ms: health.p99_latency_ms,
            load: Load::of(&endpoint.capacity),
        }));
        if self.instances.len() >= MAX_INSTANCES {
            self.instances.clear();
        }
        // The seed and the time can be 0, because none of the supported baselines uses them.
        let instance = self.instances.entry(prefill).or_insert_with(|| self.policy.rival(0)).as_mut()?;
        let chosen = instance.choose(&Ask { at_ms: 0.0, prefix_blocks: None }, &sights)?;
        candidates.into_iter().nth(chosen).map(|(endpoint, _)| endpoint)
    }
}

/// Returns the health of a prefill endpoint's best path, which is used to rate the endpoint. The search stops early at
/// a path that is not degraded and has no delay.
fn best_health(partners: impl Iterator<Item = Candidate>) -> Option<PathHealth> {
    let key = |health: &PathHealth| (health.state.is_degraded(), health.p99_latency_ms);
    let mut best = None;
    for (_, health) in partners {
        if key(&health) <= (false, 0.0) {
            return Some(health);
        }
        if best.as_ref().is_none_or(|best| key(&health) < key(best)) {
            best = Some(health);
        }
    }
    best
}
