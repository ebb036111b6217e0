//! Looks up a request across the mesh: its gateway has the attempts, and each attempt's prefill host has the decision.

use super::{Service, ServiceError};
use crate::agent::rpc::Rpc;
use crate::agent::rpc::client::{RpcResult, call_all};
use crate::cores::console::found::Found;

impl Service {
    /// Finds a request by its request id or by the name of one of its attempts. Queries every member; an unresponsive
    /// member is waited for only once.
    ///
    /// # Errors
    /// The agent is shutting down.
    pub async fn request(&self, name: &str) -> Result<Found, ServiceError> {
        let (inner, cores) = self.inner().map(|inner| (inner, &inner.cores))?;
        let mut found = Found::default();
        let mut known: Vec<String> = Vec::new();
        let mut pending = vec![name.to_owned()];
        // Gateways return the attempt names, under which prefill hosts store the decisions.
        while !pending.is_empty() {
            found.merge(inner.parts.find_requests(&pending));
            let hosts = cores.hosts(|record| !found.not_asked.contains(&record.node)).into_keys();
            for (host, result) in call_all(cores, &inner.node, hosts, &Rpc::Requests { names: pending.clone() }).await {
                match result {
                    RpcResult::Response(response) => found.merge(response),
                    RpcResult::Declined | RpcResult::Unreachable => found.not_asked.push(host),
                }
            }
            known.append(&mut pending);
            let attempts = found.requests.iter().flat_map(|request| &request.tries).map(|attempt| &attempt.name);
            pending = attempts.filter(|name| !known.contains(name)).cloned().collect();
        }
        found.not_asked.sort();
        Ok(found)
    }
}
