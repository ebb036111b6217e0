//! What the gateway needs to know in order to send the legs of a split request.

use super::{DecodeSearch, EndpointId, EngineId, Exclusions, Fleet, Scope, Target, Verdict};
use crate::base::model::{NodeName, Role};
use crate::cores::routing::{Demand, PlacementQuery, Policy};

/// The maximum number of hosts that a placement query excludes, and of those that it has costs for.
const MAX_QUERY_HOSTS: usize = 1_000;

impl Fleet {
    /// The query for the agent of the prefill engine. An agent decides by paths and leases alone, so the query excludes
    /// the hosts that have no suitable endpoint with a verdict as good as `best`.
    pub(crate) fn placement_query(&self, search: DecodeSearch<'_>, best: Verdict) -> PlacementQuery {
        let mut costs = self.placer().host_costs(search, best);
        let decodes = self.engines.iter().filter(|engine| engine.has_role(Role::Decode));
        let hosts = decodes.filter_map(|engine| Some(&engine.agent.as_ref()?.host)).chain(&self.unreported_hosts);
        let has_no_cost = |host: &&NodeName| costs.binary_search_by(|(known, _)| known.cmp(host)).is_err();
        let mut exclude: Vec<NodeName> = hosts.filter(has_no_cost).cloned().collect();
        exclude.sort();
        exclude.dedup();
        exclude.truncate(MAX_QUERY_HOSTS);
        costs.truncate(MAX_QUERY_HOSTS);
        PlacementQuery { kv_bytes: self.engines.kv_bytes(search.demand), exclude, costs }
    }

    /// A decode endpoint that can fetch, and so free, an abandoned KV cache.
    pub(crate) fn discarder(&self, demand: &Demand, prefill: EndpointId) -> Option<Target> {
        let (policy, excluded) = (Policy::Seam, &Exclusions::default());
        let pick =
            self.placer().choose_decode(DecodeSearch { demand, prefill, policy, excluded, scope: Scope::Any })?;
        Some(pick.choice(demand).target)
    }

    /// Whether this engine has its prefill engine free a KV cache by rejecting the request's leg, which takes no transfer.
    pub(crate) fn frees_by_rejection(&self, demand: &Demand, decode: EngineId) -> bool {
        self.engines.by_id(decode).is_some_and(|engine| {
            !engine.status.pairing.connector.protocol().pushes_by_id
                && engine.status.frees_rejected_kv(demand.route.path())
        })
    }
}
