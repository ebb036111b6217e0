//! Lets an agent without a gateway answer questions about engines and checks, by asking a gateway of its mesh.

use seam_types::model::Role;
use serde_json::Value;

use super::{Service, ServiceError};
use crate::rpc::Rpc;
use crate::rpc::client::call_one;
use crate::rpc::gateway_call::GatewayCall;

impl Service {
    /// Serves the call here. With `may_forward`, an agent without a gateway passes it on instead. It asks the gateway
    /// whose name comes first, so that a check and its report concern the same one.
    pub(crate) async fn call_gateway(&self, call: GatewayCall, may_forward: bool) -> Result<Value, ServiceError> {
        let inner = self.inner()?;
        if may_forward && inner.engine_admin.require_gateway().is_err() {
            let rpc = Rpc::Gateway { call: call.clone() };
            for gateway in inner.cores.hosts(|host| host.roles.contains(&Role::Router)).into_keys() {
                // A member with that role may have no gateway, and then responds with null.
                match call_one::<Option<Result<Value, String>>>(&inner.cores, &inner.node, &gateway, &rpc).await {
                    Some(Some(Ok(response))) => return Ok(response),
                    Some(Some(Err(error))) => return Err(ServiceError::Conflict(format!("{gateway}: {error}"))),
                    Some(None) => {}
                    None => return Err(ServiceError::Conflict(format!("the gateway {gateway} does not respond"))),
                }
            }
        }
        self.serve_gateway_call(call).await
    }

    /// A large fleet's report takes long to build, so a thread that serves no requests builds it.
    pub(super) async fn serve_gateway_call(&self, call: GatewayCall) -> Result<Value, ServiceError> {
        let service = self.clone();
        let response = tokio::task::spawn_blocking(move || service.respond_to(&call)).await;
        response.map_err(|_| ServiceError::ShuttingDown)?
    }

    fn respond_to(&self, call: &GatewayCall) -> Result<Value, ServiceError> {
        Ok(match call {
            GatewayCall::Engines => serde_json::json!(self.engines()?),
            GatewayCall::CheckReport(query) => serde_json::json!(self.check_report(query)?),
            GatewayCall::OrderChecks(order) => serde_json::json!(self.order_checks(order)?),
        })
    }
}
