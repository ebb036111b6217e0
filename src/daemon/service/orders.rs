//! Validates an operator's order and sends it to the mesh.

use std::collections::BTreeMap;

use seam_config::parse_duration;
use seam_findings::engines::as_member;
use seam_findings::{EVERY_INCARNATION, Kind, MAX_ORDERS, OrderLine, OrderRequest, Ordered};
use seam_router::{EngineRole, EngineView};
use seam_types::api::MemberLine;
use seam_types::diagnosis::names;
use seam_types::model::{Action, NodeName, Order, Role, WorkloadName};
use tokio::time::Instant;

use super::{Service, ServiceError, ServiceInner, millis};
use crate::rpc::client::{RpcResult, call_all};
use crate::rpc::{Ack, Rpc};

/// Maximum total size of one agent's orders, in bytes of JSON: they must fit in one mesh record.
const MAX_GIVEN_BYTES: usize = 12 * 1024;
/// Extra bytes reserved for cancellations, so that an order can always be cancelled.
const ENDS_BYTES: usize = 1_024;

impl Service {
    /// Gives an order, and waits briefly for its target hosts to confirm it.
    ///
    /// # Errors
    /// Bad input, an unknown host or class, or too many orders in effect.
    pub async fn order(&self, request: OrderRequest) -> Result<Ordered, ServiceError> {
        let (inner, cores) = self.inner().map(|inner| (inner, &inner.cores))?;
        let ttl = request.ttl.as_deref().map(parse_duration).transpose();
        let ttl = ttl.map_err(|detail| ServiceError::BadInput { field: "ttl", detail: detail.to_string() })?;
        let now = cores.clock.now();
        let build = |request: &OrderRequest| {
            let order = request.order(&inner.node, now, ttl.map(millis), &inner.parts.console.orders.book());
            order.map_err(|bad| ServiceError::BadInput { field: bad.field, detail: bad.detail })
        };
        let mut order = build(&request)?;
        // Let the order name a direct engine as if it were a host, unless the order is about a mode, which an engine
        // does not have.
        let mut members = if order.action.end() == Action::Normal { Vec::new() } else { inner.nameable_engines() };
        let is_direct = members.iter().any(|it| order.host.iter().chain(&order.to).any(|name| *name == it.node));
        if is_direct && order.rail.take().is_some() {
            // The gateway cannot choose a rail, so the order applies to the whole pair.
            order = build(&OrderRequest { path: order.path(), ..request })?;
        }
        members.extend(self.members().await?);
        if !order.action.is_end() || !inner.parts.console.orders.shared().iter().any(|(known, _)| order.covers(known)) {
            inner.check_names(&mut order, &members)?;
        }
        let kept = inner.parts.console.orders.shared().into_iter().map(|(known, _)| known);
        let given: Vec<Order> = kept.filter(|known| known.by == inner.node && !order.covers(known)).collect();
        let bytes = serde_json::to_vec(&(&given, &order)).map_or(usize::MAX, |json| json.len());
        if bytes > MAX_GIVEN_BYTES + if order.action.is_end() { ENDS_BYTES } else { 0 } {
            cores.metrics.dropped("orders");
            let why = format!(
                "{} has reached its limit with {} active orders; send this order to another agent",
                inner.node,
                given.len()
            );
            return Err(ServiceError::Conflict(why));
        }
        let replaced = OrderLine::replaced_by(&order, &inner.parts.console.orders.shared(), now.wall_ms);
        if !inner.parts.console.orders.insert(&order, order.for_ms) {
            return Err(ServiceError::Overloaded { what: "the table of orders", limit: MAX_ORDERS });
        }
        let is_applied = inner.order_applier.accept(&order, order.for_ms).await;
        let rpc = Rpc::Order { order: order.clone(), left_ms: order.for_ms };
        let responses = call_all::<Ack>(cores, &inner.node, cores.hosts(|_| true).into_keys(), &rpc).await;
        let responses = responses
            .into_iter()
            .map(|(host, result)| (host, matches!(result, RpcResult::Response(Ack { changed: 1.. }))));
        let mut confirmed: BTreeMap<_, _> = responses.chain([(inner.node.clone(), is_applied)]).collect();
        if let Some(host) = &order.host {
            let is_applied = if is_direct {
                if order.to.is_some() {
                    is_applied
                } else {
                    inner.await_draining(host, order.action == Action::Drain).await
                }
            } else if cores.router.read(|fleet, _| fleet.agent_of_direct(host).is_some_and(|it| it != host)) {
                is_applied
            } else {
                confirmed.get(host) == Some(&true)
            };
            // Each gateway applies an order about direct engines itself.
            let gateways = cores.hosts(|record| is_direct && record.has_role(Role::Router));
            confirmed.retain(|member, _| gateways.contains_key(member));
            confirmed.insert(host.clone(), is_applied);
        }
        let unconfirmed =
            confirmed.into_iter().filter(|(_, is_confirmed)| !is_confirmed).map(|(host, _)| host).collect();
        inner.parts.console.given.send_replace(Some(Instant::now()));
        let warnings = Vec::from_iter(inner.store_order(&order).await);
        Ok(Ordered { order: OrderLine::of(&order, now.wall_ms, order.for_ms), unconfirmed, replaced, warnings })
    }
}

impl ServiceInner {
    /// The direct engines, as members.
    fn nameable_engines(&self) -> Vec<MemberLine> {
        let member = |engine: &EngineView| {
            let (mut member, _) = as_member(engine, 0);
            if engine.role == EngineRole::Both {
                member.roles = vec![Role::Prefill, Role::Decode];
            }
            member
        };
        self.engine_views().iter().filter(|engine| engine.agent.is_none()).map(member).collect()
    }

    /// Writes the orders to disk. Returns a warning if a restart could lose this one.
    async fn store_order(&self, order: &Order) -> Option<String> {
        let node = &self.node;
        match &self.order_sync.file {
            Some(file) => {
                let error = file.save(&self.parts.console.orders).await.err()?;
                Some(format!("{node} failed to store this order; set node.data_dir to a writable directory: {error}"))
            }
            None if !order.action.is_end() && self.cores.hosts(|_| true).is_empty() => {
                Some(format!("a restart of {node} ends this order; set node.data_dir to keep orders"))
            }
            None => None,
        }
    }

    /// Rejects unknown names, since such an order would appear to be in effect but do nothing. Also marks a drain order
    /// so that it stays in effect when its host restarts.
    fn check_names(&self, order: &mut Order, members: &[MemberLine]) -> Result<(), ServiceError> {
        let alive = || members.iter().filter(|member| member.state != "down");
        let find = |field, node: &NodeName, what: &str, is: &dyn Fn(&MemberLine) -> bool| {
            // Accept a member that is down without checking its roles, because they are unknown and it may return.
            members.iter().find(|member| member.node == *node && (is(member) || member.state == "down")).ok_or_else(
                || {
                    let allowed = names(alive().filter(|member| is(member)).map(|member| &member.node));
                    let allowed = if allowed.is_empty() { "there is none".to_owned() } else { allowed };
                    ServiceError::BadInput { field, detail: format!("found {node}, allowed {what}: {allowed}") }
                },
            )
        };
        match (&order.host, &order.to) {
            (Some(source), Some(to)) => {
                find("path", source, "a prefill host before the >", &|it| it.roles.contains(&Role::Prefill))?;
                find("path", to, "a decode host after the >", &|it| it.roles.contains(&Role::Decode))?;
                let rails = self.cores.read_directory(|known| Some(known.peers().get(source)?.record.rails.clone()));
                let own = || self.config.borrow().rails.iter().map(|rail| rail.name.clone()).collect();
                let rails: Vec<_> = rails.map_or_else(own, |rails| rails.into_iter().map(|rail| rail.name).collect());
                if let Some(rail) = order.rail.as_ref().filter(|rail| !rails.is_empty() && !rails.contains(rail)) {
                    let detail = format!("found the rail {rail}, allowed a rail of {source}: {}", names(&rails));
                    return Err(ServiceError::BadInput { field: "path", detail });
                }
            }
            (Some(host), None) if order.action == Action::Drain => {
                let takes_work = |it: &MemberLine| it.roles != [Role::Prefill] || it.engine_url.is_some();
                // Also accept a host that was shut down cleanly. It is no longer a member, but it may come back after
                // its repair.
                let has_left = members.iter().all(|member| member.node != *host)
                    && self.parts.console.history.shared().iter().any(|it| it.kind == Kind::Gone && it.node == *host);
                if !has_left && !self.parts.console.orders.drained_hosts().contains(host) {
                    find("host", host, "a decode host, a gateway or a host with an engine", &takes_work)?;
                }
                order.life = Some(EVERY_INCARNATION);
            }
            (Some(host), None) => _ = find("host", host, "a member", &|_| true)?,
            (None, _) => {}
        }
        let classes: Vec<_> = self.config.borrow().workloads().into_iter().map(|class| class.name).collect();
        let all = || classes.iter().map(WorkloadName::as_str).collect::<Vec<_>>().join(", ");
        match order.class.as_ref().filter(|class| !classes.contains(class)) {
            Some(class) => {
                let detail = format!("found {class}, allowed a class that {} knows: {}", self.node, all());
                Err(ServiceError::BadInput { field: "class", detail })
            }
            None => Ok(()),
        }
    }
}
