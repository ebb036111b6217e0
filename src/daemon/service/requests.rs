//! Looks up a request across the mesh: its gateway has the attempts, and each attempt's prefill host has the decision.

use std::collections::BTreeSet;

use seam_findings::found::Found;

use super::{Service, ServiceError};
use crate::rpc::Rpc;
use crate::rpc::client::{RpcResult, call_all};

impl Service {
    /// Finds a request by its request id, the name of one of its attempts or the id of one of its decisions. Queries
    /// every member; an unresponsive member is waited for only once.
    ///
    /// # Errors
    /// The agent is shutting down.
    pub async fn request(&self, name: &str) -> Result<Found, ServiceError> {
        let (inner, cores) = self.inner().map(|inner| (inner, &inner.cores))?;
        let mut found = Found::default();
        let mut known: Vec<String> = Vec::new();
        let mut pending = vec![name.to_owned()];
        // Search in rounds, because one result can lead to another: a gateway returns the names of the request's
        // attempts, and prefill hosts store their decisions under those names.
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
            let attempts = found.requests.iter().flat_map(|request| &request.tries).map(|attempt| &*attempt.name);
            let decided = found.decisions.iter().filter_map(|record| record.request_id.as_ref()).map(|id| id.as_str());
            // Follow only ids that name a gateway's attempt. Other callers of an agent may reuse one id for many
            // decisions that have nothing to do with this request.
            let decided = decided.filter(|id| has_attempt_number(id));
            let names = BTreeSet::from_iter(attempts.chain(decided));
            pending = names.into_iter().filter(|name| known.iter().all(|it| it != name)).map(str::to_owned).collect();
        }
        found.not_asked.sort();
        Ok(found)
    }
}

/// Whether an id has the form of a gateway's name for an attempt.
fn has_attempt_number(id: &str) -> bool {
    id.rsplit_once('.').is_some_and(|(_, number)| number.parse::<u32>().is_ok())
}
