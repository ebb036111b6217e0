//! Lists the endpoints from which a baseline policy, without Seam's estimates, could choose for a split request. Used
//! only in replays.

use seam_types::model::Capacity;

use super::exclusions::Exclusions;
use crate::engines::{EndpointId, EndpointName, Engine, Engines};
use crate::request::RequestProfile;

/// An endpoint that is up and can take a leg of a request.
#[derive(Clone, Debug)]
pub struct OfferedEndpoint {
    pub id: EndpointId,
    pub name: EndpointName,
    pub capacity: Capacity,
}

/// The engine's endpoints that are up. An engine that picks the rank itself counts as one endpoint.
fn offers<'a>(engine: &'a Engine, demand: &RequestProfile) -> impl Iterator<Item = OfferedEndpoint> + use<'a> {
    let count = if engine.obeys_rank(demand) { engine.endpoints.len() } else { 1 };
    let up = engine.ranks().filter(|(_, rank)| engine.is_serving() && !rank.state.is_down());
    up.take(count).map(move |(id, endpoint)| {
        let rank = if count > 1 { endpoint.global_rank } else { None };
        let active_sessions = endpoint.batch_size();
        let max_capacity = active_sessions.saturating_add(endpoint.free_sessions()).max(1);
        let capacity = Capacity { active_sessions, max_capacity, soft_fraction: 1.0 };
        OfferedEndpoint { id, name: EndpointName { engine: engine.contact.name.clone(), rank }, capacity }
    })
}

impl Engines {
    pub fn offered_prefills<'a>(&'a self, demand: &'a RequestProfile) -> impl Iterator<Item = OfferedEndpoint> {
        let context = self.needed_context(demand);
        self.iter().filter(move |it| it.can_prefill(demand, context)).flat_map(|it| offers(it, demand))
    }

    pub fn offered_decodes<'a>(
        &'a self,
        prefill: EndpointId,
        demand: &'a RequestProfile,
    ) -> impl Iterator<Item = OfferedEndpoint> {
        let context = self.needed_context(demand);
        let mut taken_out = Exclusions::default();
        self.exclude_taken_out(prefill.engine, &mut taken_out);
        let prefill = self.by_id(prefill.engine).into_iter();
        let partners = prefill.flat_map(move |it| self.partners(it, demand, context));
        partners.filter(move |it| !taken_out.covers_engine(it.id)).flat_map(|it| offers(it, demand))
    }
}
