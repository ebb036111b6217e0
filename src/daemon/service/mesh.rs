//! Mesh-wide queries. Any member can serve them, by querying the others.

use std::collections::BTreeMap;
use std::time::Duration;

use futures_util::Stream;
use seam_findings::{Decided, Decisions, OrderLine, Overview, PathDetail, Paths, Report};
use seam_types::model::{NodeName, NodeRecord};
use serde::de::DeserializeOwned;
use tokio::time::Instant;

use super::{DecisionFilter, Service, ServiceError, ServiceInner};
use crate::console::Seen;
use crate::rpc::Rpc;
use crate::rpc::client::{RpcResult, call_all};

/// The time for which a cached overview is reused.
const CACHE_TTL: Duration = Duration::from_millis(200);
/// The terms of the interval between streamed overviews, as (time per member, time per cell of the path matrix,
/// minimum). The interval is the sum over all members and cells, but at least the minimum. The times per member and per
/// cell are a few hundred times the CPU time needed to collect their data.
const PACE: (Duration, Duration, Duration) =
    (Duration::from_millis(15), Duration::from_micros(200), Duration::from_secs(1));

impl Service {
    /// A current overview. An unresponsive member delays it by at most a second.
    ///
    /// # Errors
    /// The agent is shutting down.
    pub async fn overview(&self) -> Result<Seen, ServiceError> {
        self.seen(|_| CACHE_TTL).await
    }

    /// Streams overviews, the first immediately, until the agent shuts down.
    pub fn overviews(&self) -> impl Stream<Item = Seen> + Send + use<> {
        futures_util::stream::unfold((self.clone(), None), async |(service, last): (Self, Option<Seen>)| {
            if let Some(last) = last {
                let mut given = service.inner().ok()?.parts.console.given.subscribe();
                let _ = tokio::time::timeout_at(last.at + last.pace, given.wait_for(|at| *at > Some(last.begun))).await;
            }
            let seen = service.seen(|seen| seen.pace).await.ok()?;
            Some((seen.clone(), (service, Some(seen))))
        })
    }

    async fn seen(&self, max_age: fn(&Seen) -> Duration) -> Result<Seen, ServiceError> {
        let (inner, cores) = self.inner().map(|inner| (inner, &inner.cores))?;
        let mut newest = inner.parts.console.seen.lock().await;
        let begun = Instant::now();
        let given = *inner.parts.console.given.borrow();
        if let Some(seen) =
            newest.as_ref().filter(|seen| seen.at.elapsed() < max_age(seen) && given <= Some(seen.begun))
        {
            return Ok(seen.clone());
        }
        let members = self.members().await?;
        let alive: Vec<_> = members.iter().filter(|it| it.state != "down").map(|it| it.node.clone()).collect();
        let mut results = BTreeMap::from_iter(call_all::<Box<Report>>(cores, &inner.node, alive, &Rpc::Report).await);
        let members = members.into_iter().map(|member| {
            let outcome = match results.remove(&member.node) {
                Some(RpcResult::Response(report)) => Some(*report),
                _ => None,
            };
            (member, outcome)
        });
        let direct = inner.direct_members().into_iter();
        let members = members.chain(direct.map(|(member, report)| (member, Some(report))));
        let members = members.collect();
        let now_ms = cores.clock.now().wall_ms;
        let orders = OrderLine::all(&inner.parts.console.orders.shared(), now_ms);
        let history = inner.parts.console.history.shared();
        let drained = inner.parts.console.orders.drained_hosts();
        let mut mesh = Overview::of((inner.node.clone(), now_ms), members, drained, orders, history);
        inner.add_routing_state(&mut mesh.hosts);
        let times = |each: Duration, count: usize| each.saturating_mul(u32::try_from(count).unwrap_or(u32::MAX));
        let cells = mesh.rows.iter().map(|row| row.cells.len()).sum();
        let pace = (times(PACE.0, mesh.hosts.len()) + times(PACE.1, cells)).max(PACE.2);
        mesh.next_in_ms = super::millis(pace);
        let json = serde_json::to_string(&mesh).map_err(|error| ServiceError::Conflict(error.to_string()))?;
        Ok(newest.insert(Seen { json: json.into(), begun, at: Instant::now(), pace }).clone())
    }

    /// The paths of all sending hosts and gateways, filtered by `from` and `to`. With `to`, includes samples and rules.
    ///
    /// # Errors
    /// The agent is shutting down.
    pub(crate) async fn all_paths(&self, from: Option<NodeName>, to: Option<NodeName>) -> Result<Paths, ServiceError> {
        let is_match = |node: &NodeRecord| node.sends() && from.as_ref().is_none_or(|from| *from == node.node);
        let inner = self.inner()?;
        let rpc = Rpc::Paths { to: to.clone() };
        let ((mut paths, not_asked), of_engines) =
            tokio::join!(inner.collect::<PathDetail>(is_match, &rpc), inner.engine_paths(from.as_ref(), to.as_ref()));
        paths.extend(of_engines);
        paths.sort_by(|one, other| one.path.cmp(&other.path));
        Ok(Paths { paths, not_asked })
    }

    /// The newest decisions of all hosts.
    ///
    /// # Errors
    /// The agent is shutting down.
    pub(crate) async fn all_decisions(&self, filter: DecisionFilter) -> Result<Decisions, ServiceError> {
        let limit = filter.limit;
        let (mut decisions, not_asked) = self.inner()?.collect::<Decided>(|_| true, &Rpc::Decisions(filter)).await;
        decisions.sort_by_key(|decided| std::cmp::Reverse(decided.ts));
        decisions.truncate(limit);
        Ok(Decisions { decisions, not_asked })
    }
}

impl ServiceInner {
    /// Queries every member that matches `filter`, including this one. Returns the joined lists and the members that
    /// sent none.
    async fn collect<T: DeserializeOwned>(
        &self,
        filter: impl Fn(&NodeRecord) -> bool,
        rpc: &Rpc,
    ) -> (Vec<T>, Vec<NodeName>) {
        let own = filter(&self.record).then(|| self.node.clone());
        let hosts: Vec<_> = self.cores.hosts(filter).into_keys().chain(own).collect();
        let mut all = Vec::new();
        let mut not_asked = Vec::new();
        for (host, result) in call_all::<Vec<T>>(&self.cores, &self.node, hosts, rpc).await {
            match result {
                RpcResult::Response(list) => all.extend(list),
                RpcResult::Declined | RpcResult::Unreachable => not_asked.push(host),
            }
        }
        (all, not_asked)
    }
}
