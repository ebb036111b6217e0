//! What the gateway needs to know in order to send the legs of a split request.

use seam_cores::policy::forecast::{PathEstimate, Unavailable};

use super::Placer;
use super::choice::{DecodeSearch, Scope};
use super::estimates::HostEstimate;
use super::exclusions::Exclusions;
use super::pick::Pick;
use super::query::PlacementQuery;
use crate::engines::{EndpointId, EngineId, Engines, Target};
use crate::request::RequestProfile;
use crate::rules::Policy;

/// The maximum number of hosts in each list of a placement query.
const MAX_QUERY_HOSTS: usize = 1_000;

impl Engines {
    /// Whether the request's KV cache can be freed without a transfer, by having this decode engine reject the decode
    /// leg. That works if the engine tells the prefill engine to free the cache of a leg that it rejects.
    pub fn frees_by_rejection(&self, demand: &RequestProfile, decode: EngineId) -> bool {
        self.by_id(decode).is_some_and(|engine| {
            !engine.status.pairing.connector.protocol().pushes_by_id
                && engine.status.frees_rejected_kv(demand.route.path())
        })
    }
}

impl Placer<'_> {
    /// Builds the query that asks the prefill engine's agent to choose a decode host. A host counts as available if it
    /// has a suitable endpoint whose verdict is as good as that of `best`, the router's own choice.
    pub(crate) fn placement_query(self, search: DecodeSearch<'_>, best: Option<&Pick<'_>>) -> PlacementQuery {
        let mut hosts = self.host_estimates(search, best);
        let unknown = PathEstimate { unavailable: Some(Unavailable::Unknown), ..PathEstimate::default() };
        hosts.extend(self.engines.unreported_hosts.iter().map(|host| HostEstimate { host, estimate: unknown }));
        let mut hosts = Vec::from_iter(
            hosts.into_iter().map(|it| (it.host, self.cost_for(&it.estimate, &search.excluded.limits), it.estimate)),
        );
        // Of a host's several engines, keep the cheapest one that is available.
        hosts.sort_unstable_by_key(|&(host, cost_ms, _)| (host, cost_ms.is_none(), cost_ms));
        hosts.dedup_by_key(|(host, ..)| *host);
        let exclude = hosts.iter().filter(|(_, cost_ms, _)| cost_ms.is_none()).map(|&(host, ..)| host.clone());
        let own = best.and_then(|pick| pick.engine.agent.as_ref()).map(|agent| &agent.host);
        let cheapest = hosts.iter().filter_map(|&(host, cost_ms, _)| Some((cost_ms?, Some(host) != own, host))).min();
        // If there are too many hosts for one query, leave out the unavailable ones. That changes nothing, because an
        // agent never chooses a host for which it has no estimate.
        let listed =
            hosts.iter().filter(|(.., estimate)| hosts.len() <= MAX_QUERY_HOSTS || estimate.unavailable.is_none());
        PlacementQuery {
            kv_bytes: self.engines.kv_bytes(search.demand),
            estimates: listed.take(MAX_QUERY_HOSTS).map(|&(host, _, estimate)| (host.clone(), estimate)).collect(),
            exclude: exclude.take(MAX_QUERY_HOSTS).collect(),
            cheapest: cheapest.map(|(.., host)| host.clone()),
        }
    }

    /// A decode endpoint that can fetch, and so free, an abandoned KV cache.
    pub fn discarder(self, demand: &RequestProfile, prefill: EndpointId) -> Option<Target> {
        let policy = Policy::Seam;
        let excluded = &Exclusions::default();
        let pick = self.choose_decode(DecodeSearch { demand, prefill, policy, excluded, scope: Scope::Any })?;
        Some(pick.choice(demand).target)
    }
}
