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
        hosts.extend(self.engines.unreported_hosts.iter().map(|host| HostEstimate {
            host,
            estimate: unknown,
            offered_ms: None,
        }));
        let order = |it: &HostEstimate<'_>| {
            (it.offered_ms.is_none(), self.cost_for(&it.estimate, &search.excluded.limits).unwrap_or(u32::MAX))
        };
        hosts.sort_unstable_by(|a, b| a.host.cmp(b.host).then_with(|| order(a).cmp(&order(b))));
        hosts.dedup_by_key(|it| it.host);
        let exclude = hosts.iter().filter(|it| it.offered_ms.is_none()).map(|it| it.host.clone());
        let costs = hosts.iter().filter_map(|it| Some((it.host.clone(), it.offered_ms?)));
        // If there are too many hosts for one query, leave out the unavailable ones. That changes nothing, because an
        // agent never chooses a host for which it has no estimate.
        let listed = hosts.iter().filter(|it| hosts.len() <= MAX_QUERY_HOSTS || it.estimate.unavailable.is_none());
        PlacementQuery {
            kv_bytes: self.engines.kv_bytes(search.demand),
            estimates: listed.take(MAX_QUERY_HOSTS).map(|it| (it.host.clone(), it.estimate)).collect(),
            exclude: exclude.take(MAX_QUERY_HOSTS).collect(),
            costs: costs.take(MAX_QUERY_HOSTS).collect(),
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
