//! Collects what the gateways know about the KV paths between their engines.

use std::collections::BTreeMap;

use seam_findings::PathDetail;
use seam_findings::pairs::{EnginePair, MAX_PAIRS, Pairs, PathReporter};
use seam_router::{Finding, PathFinding};
use seam_types::api::OverrideLine;
use seam_types::diagnosis::Fault;
use seam_types::model::{Action, NodeName, PathState};

use super::{Service, ServiceError, ServiceInner};
use crate::rpc::Rpc;
use crate::rpc::client::{RpcResult, call_all};

impl Service {
    /// The pairs of all gateways. With `from` and `to`, the pairs of those two engines' ranks.
    pub async fn pairs(&self, from: Option<NodeName>, to: Option<NodeName>) -> Result<Pairs, ServiceError> {
        if from.is_some() != to.is_some() {
            let detail = "found only one of from and to, allowed both or neither".to_owned();
            return Err(ServiceError::BadInput { field: if from.is_some() { "to" } else { "from" }, detail });
        }
        Ok(self.inner()?.all_pairs(from.zip(to)).await)
    }
}

impl ServiceInner {
    /// Collects the pairs of all gateways. This queries every member, because any may have a gateway.
    async fn all_pairs(&self, ranks_of: Option<(NodeName, NodeName)>) -> Pairs {
        let mut responses = vec![self.own_pairs(ranks_of.as_ref())];
        let mut not_asked = Vec::new();
        let hosts = Vec::from_iter(self.cores.hosts(|_| true).into_keys());
        for (host, result) in call_all(&self.cores, &self.node, hosts, &Rpc::Pairs { ranks_of }).await {
            match result {
                RpcResult::Response(pairs) => responses.push(pairs),
                RpcResult::Declined | RpcResult::Unreachable => not_asked.push(host),
            }
        }
        Pairs::merge(responses, not_asked)
    }

    /// The paths between engines, which are listed alongside the paths between agents.
    pub(super) async fn engine_paths(&self, from: Option<&NodeName>, to: Option<&NodeName>) -> Vec<PathDetail> {
        let Pairs { mut pairs, .. } = self.all_pairs(None).await;
        pairs.retain(|it| from.is_none_or(|from| *from == it.prefill) && to.is_none_or(|to| *to == it.decode));
        // A query for one destination also asks for the rules behind each path's state. If a path between agents covers
        // an engine pair, that path has the rules, so leave the pair out.
        if to.is_some() {
            pairs.retain(|it| !it.is_covered_by_agents());
        }
        pairs.iter().filter_map(EnginePair::detail).collect()
    }

    /// The pairs of this agent's gateway.
    pub(super) fn own_pairs(&self, ranks_of: Option<&(NodeName, NodeName)>) -> Pairs {
        if self.parts.gateway.get().is_none() {
            return Pairs::default();
        }
        let reporter = self.path_reporter();
        let (mut pairs, omitted) = self.cores.router.read(|fleet, _| {
            let (cells, omitted) = match ranks_of {
                Some((from, to)) => fleet.rank_matrix(from, to, MAX_PAIRS),
                None => fleet.engine_matrix(MAX_PAIRS),
            };
            (Vec::from_iter(cells.into_iter().map(|cell| reporter.pair(fleet, cell))), omitted)
        });
        let times = self.parts.gateway_log.transfer_times();
        for pair in pairs.iter_mut().filter(|it| it.prefill_rank.or(it.decode_rank).is_none()) {
            pair.transfers = times.get(&(pair.prefill.clone(), pair.decode.clone())).copied();
        }
        let book = self.parts.console.orders.book();
        for (order, until) in book.holding(reporter.now.mono).filter(|(order, _)| order.action == Action::TakeOut) {
            let Some(ends) = order.host.clone().zip(order.to.clone()) else { continue };
            let (from, to, has_open_rail) = self.cores.router.read(|fleet, _| {
                let engines =
                    |name: &NodeName| BTreeMap::from_iter(fleet.engines.engines_named_by(&[name.clone()].into()));
                (engines(&ends.0), engines(&ends.1), fleet.engines.restrictions.with_open_rails.contains(&ends))
            });
            // If the order leaves another rail open, a pair whose engines have agents stays in service, because the
            // agents can choose that rail. A pair without agents cannot, so it is taken out.
            let is_named = |it: &&mut EnginePair| {
                from.contains_key(&it.prefill) && to.contains_key(&it.decode) && !(has_open_rail && it.hosts.is_some())
            };
            for pair in pairs.iter_mut().filter(is_named) {
                pair.taken_out = Some(OverrideLine {
                    target: pair.path().to_string(),
                    state: PathState::Quarantined,
                    reason: order.reason.clone(),
                    expires_in_ms: until.ms_since(reporter.now.mono),
                });
            }
        }
        let resolutions = self.cores.router.read(|fleet, _| fleet.resolutions());
        Pairs { pairs, omitted, not_asked: Vec::new(), resolutions }
    }

    /// The problems that the router knows of. `wrong` are the output check's findings.
    pub(super) fn router_faults(&self, wrong: &[Finding]) -> Vec<Fault> {
        let reporter = self.path_reporter();
        let mut in_use = reporter.classes.clone();
        in_use.retain(|(name, _)| reporter.in_use.contains(name));
        let last_errors = &self.cores.router.last_errors;
        self.cores.router.read_router(|router| {
            let fleet = router.fleet();
            let rules = router.rules();
            let of_path = |finding: &PathFinding| reporter.fault(fleet, rules, finding);
            let mut all = fleet.faults(&self.node, wrong, |engine| last_errors.get(engine), of_path);
            all.extend(fleet.ignored_faults(&self.node, rules));
            all.extend(fleet.unseen_limits(&in_use));
            all
        })
    }

    fn path_reporter(&self) -> PathReporter {
        let config = self.config.borrow().clone();
        let classes = config.workloads().iter().map(|class| (class.name.clone(), config.limits(class))).collect();
        PathReporter { classes, in_use: self.parts.gateway_log.classes_in_use(), now: self.cores.clock.now() }
    }
}
