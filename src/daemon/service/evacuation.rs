//! Evacuation (`seamctl drain --now`): asks every gateway to move the streams of a drained host to other engines.

use seam_types::api::MemberLine;
use seam_types::model::NodeName;
use serde::{Deserialize, Serialize};

use super::{Service, ServiceError, ServiceInner};
use crate::rpc::client::{RpcResult, call_all};
use crate::rpc::{Ack, Rpc};

/// The response to `POST /v1/evacuations`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Evacuation {
    /// The host or engine that is evacuated.
    pub host: NodeName,
    /// The gateways that accepted the request.
    pub gateways: Vec<NodeName>,
    /// The members that may run a gateway and did not confirm.
    pub unconfirmed: Vec<NodeName>,
}

impl Service {
    /// Evacuates a drained host or engine, by default this host. Does not wait for the streams to move.
    pub(crate) async fn evacuate(&self, host: Option<NodeName>) -> Result<Evacuation, ServiceError> {
        let inner = self.inner()?;
        let cores = &inner.cores;
        let own = &inner.node;
        let host = host.unwrap_or_else(|| own.clone());
        let members = self.members().await?;
        inner.check_evacuation(&host, &members)?;
        // A member's record does not show whether it runs a gateway, so every member is asked.
        let nodes: Vec<NodeName> = cores.hosts(|_| true).into_keys().chain([own.clone()]).collect();
        let rpc = Rpc::Evacuate { host: host.clone() };
        let mut gateways = Vec::new();
        let mut unconfirmed = Vec::new();
        for (node, result) in call_all::<Ack>(cores, own, nodes, &rpc).await {
            match result {
                RpcResult::Response(Ack { changed: 0 }) => {}
                RpcResult::Response(_) => gateways.push(node),
                RpcResult::Declined | RpcResult::Unreachable => unconfirmed.push(node),
            }
        }
        gateways.sort();
        unconfirmed.sort();
        tracing::info!(%host, gateways = gateways.len(), unconfirmed = unconfirmed.len(), "evacuation requested");
        Ok(Evacuation { host, gateways, unconfirmed })
    }
}

impl ServiceInner {
    /// Rejects an evacuation that would appear to succeed but move nothing.
    fn check_evacuation(&self, host: &NodeName, members: &[MemberLine]) -> Result<(), ServiceError> {
        let member = members.iter().find(|member| member.node == *host);
        let is_own = *host == self.node;
        let mut engines = self.engine_views();
        engines.retain(|engine| engine.name == *host || engine.agent.as_ref() == Some(host));
        if member.is_none() && engines.is_empty() {
            let detail = format!("found {host}, allowed a mesh member or an engine that {} routes to", self.node);
            return Err(ServiceError::BadInput { field: "host", detail });
        }
        let has_engine = !engines.is_empty()
            || member.is_some_and(|member| member.engine_url.is_some())
            || (is_own && self.parts.hosted.get().is_some());
        if !has_engine {
            return Err(ServiceError::Conflict(format!(
                "{host} has no engine of its own, so it has no streams to move; name an engine or its host"
            )));
        }
        // Check the local state and the orders too, because a new drain appears there before any status shows it.
        // Orders are looked up by generation, which is 0 if `host` names an engine and not a member.
        let now = self.cores.clock.now().mono;
        let generation = member.map_or(0, |member| member.generation);
        let is_drained = (is_own && self.cores.drain.is_operator_drained())
            || self.parts.console.orders.book().drains(now, host, generation)
            || member.is_some_and(|member| member.draining)
            || engines.iter().any(|engine| engine.draining);
        if !is_drained {
            return Err(ServiceError::Conflict(format!("{host} is not drained; run `seamctl drain {host} --now`")));
        }
        Ok(())
    }
}
