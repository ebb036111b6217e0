//! Collects the traffic of all gateways for the console.

use seam_findings::traffic::{GatewayTraffic, MAX_MINUTES, MeshTraffic, TrafficQuery};

use super::{Service, ServiceError, ServiceInner};
use crate::rpc::Rpc;
use crate::rpc::client::{RpcResult, call_all};

impl Service {
    /// Collects the traffic of all gateways. This queries every member, because any may have a gateway.
    pub async fn traffic(&self, query: TrafficQuery) -> Result<MeshTraffic, ServiceError> {
        if !(1..=MAX_MINUTES).contains(&query.minutes) {
            let detail = format!("found {}, allowed 1 to {MAX_MINUTES}", query.minutes);
            return Err(ServiceError::BadInput { field: "minutes", detail });
        }
        let (inner, cores) = self.inner().map(|inner| (inner, &inner.cores))?;
        // This agent comes first, so that its own view of an engine is the one shown.
        let hosts: Vec<_> = [inner.node.clone()].into_iter().chain(cores.hosts(|_| true).into_keys()).collect();
        let mut responses = Vec::new();
        let mut not_asked = Vec::new();
        for (host, result) in call_all(cores, &inner.node, hosts, &Rpc::Traffic(query.clone())).await {
            match result {
                RpcResult::Response(Some(traffic)) => responses.push((host, traffic)),
                RpcResult::Response(None) => {}
                RpcResult::Declined | RpcResult::Unreachable => not_asked.push(host),
            }
        }
        Ok(MeshTraffic::of(&query, cores.clock.now().wall_ms, responses, not_asked))
    }
}

impl ServiceInner {
    /// The traffic of this agent's gateway.
    pub(super) fn traffic(&self, query: &TrafficQuery) -> GatewayTraffic {
        let mut traffic = self.parts.gateway_log.traffic(query);
        traffic.engines = self.engine_views();
        // Keep only the base model, because an engine may list thousands of adapters after it.
        traffic.engines.iter_mut().for_each(|engine| engine.models.truncate(1));
        traffic
    }
}
