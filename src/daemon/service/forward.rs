//! Forwards route requests to a prefill host. A node with only the `router` role has no KV cache to send, so the
//! prefill host that has it decides, using its own paths.

use std::hash::{DefaultHasher, Hash, Hasher};
use std::sync::Arc;

use seam_cores::policy::record::DecisionRecord;
use seam_types::api::RouteRequest;
use seam_types::model::{LeaseId, NodeName, RequestId, Role};

use super::{Service, ServiceError, ServiceInner, not_decode, overloaded};
use crate::rpc::client::call_one;
use crate::rpc::{Ack, RouteResponse, RouteRpc, Rpc};

/// Maximum number of prefill hosts tried for one request.
const MAX_ATTEMPTS: usize = 3;
/// Maximum number of prefill hosts listed in the error for a route request sent to a decode host.
const MAX_NAMED: usize = 8;

impl ServiceInner {
    /// Whether to forward the request to a prefill host. Only a node with the `router` role forwards, in two cases. In
    /// the first, the caller names another host as the source. In the second, the caller names no source, and this node
    /// has no KV cache to send but knows a prefill host.
    pub(super) fn should_forward(&self, request: &RouteRequest) -> bool {
        let roles = &self.config.borrow().node.roles;
        if !roles.contains(&Role::Router) {
            return false;
        }
        match &request.source {
            Some(source) => *source != self.node && !request.dry_run,
            None => !roles.contains(&Role::Prefill) && self.arena_bytes.is_none() && self.has_prefill_hosts(),
        }
    }

    /// Rejects a route request on a decode-only host: a route starts where the KV cache is sent from.
    pub(super) fn check_sends_kv(&self, request: &RouteRequest) -> Result<(), ServiceError> {
        if request.source.is_some() || self.config.borrow().node.roles != [Role::Decode] {
            return Ok(());
        }
        let hosts = self.cores.hosts(|record| record.has_role(Role::Prefill)).into_keys();
        let named: Vec<_> = hosts.take(MAX_NAMED).map(|host| host.to_string()).collect();
        let named = if named.is_empty() { "none is known here yet".to_owned() } else { named.join(", ") };
        let node = &self.node;
        Err(ServiceError::Conflict(format!(
            "{node} is a decode host and sends no KV caches: ask a prefill host ({named})"
        )))
    }

    fn has_prefill_hosts(&self) -> bool {
        !self.cores.hosts(|record| record.has_role(Role::Prefill)).is_empty()
    }

    /// The prefill hosts, those with a healthy engine first. The list is rotated by a hash of the request id, so that a
    /// retry reaches the same host.
    fn prefill_hosts(&self, request: &RequestId) -> Vec<NodeName> {
        let mut hosts: Vec<NodeName> = self.cores.hosts(|record| record.has_role(Role::Prefill)).into_keys().collect();
        if !hosts.is_empty() {
            let mut rotation = DefaultHasher::new();
            request.hash(&mut rotation);
            let rotation = rotation.finish() % hosts.len() as u64;
            hosts.rotate_left(usize::try_from(rotation).unwrap_or_default());
        }
        let hosts_up = self.cores.router.read(|fleet, _| fleet.engines.hosts_up());
        hosts.sort_by_key(|host| !hosts_up.contains(host));
        hosts
    }

    /// Sends `rpc` to the holder of a forwarded lease, and returns whether it changed anything. `None` if the
    /// lease was not forwarded.
    pub(super) async fn call_lease_holder(&self, lease: &LeaseId, rpc: Rpc) -> Option<Result<bool, ServiceError>> {
        Some(self.call_holder(self.holders.leases.get(lease)?, rpc).await)
    }

    /// Asks the holder to renew a lease that this host granted.
    pub(super) async fn renew_by_holder(&self, lease: &LeaseId, rpc: Rpc) -> Result<(), ServiceError> {
        let cannot = |why: &str| Err(ServiceError::Conflict(format!("lease {lease} cannot be renewed: {why}")));
        let ledger = self.cores.ledger.get().ok_or_else(not_decode)?;
        let id = lease.clone();
        let holder = ledger.read(move |ledger, _| ledger.holder_of(&id).cloned()).await;
        let Some(holder) = holder.map_err(|full| overloaded("ledger", full))?.flatten() else {
            return cannot("it is not known here, or is no longer waiting for its transfer");
        };
        if self.call_holder(holder.clone(), rpc).await? {
            Ok(())
        } else {
            cannot(&format!("its holder, {holder}, no longer needs it"))
        }
    }

    /// Cancels a request on the host that decided it; `None` if it was not forwarded.
    pub(super) async fn forward_cancel(&self, request_id: &RequestId) -> Option<Result<bool, ServiceError>> {
        let rpc = Rpc::Cancel { request_id: request_id.clone() };
        Some(self.call_holder(self.holders.requests.get(request_id)?, rpc).await)
    }

    pub(super) async fn call_holder(&self, holder: NodeName, rpc: Rpc) -> Result<bool, ServiceError> {
        let ack: Option<Ack> = call_one(&self.cores, &self.node, &holder, &rpc).await;
        let no_response = || {
            ServiceError::Conflict(format!(
                "{holder}, which routed this request, does not respond or is not a mesh member"
            ))
        };
        ack.map(|ack| ack.changed > 0).ok_or_else(no_response)
    }
}

impl Service {
    /// Forwards the decision to the prefill host that the caller names, or else to the first that responds. If the
    /// caller names none and none responds, decides among this host's own paths.
    pub(super) async fn forward_decision(
        &self,
        mut request: RouteRequest,
        traceparent: Option<Arc<str>>,
    ) -> Result<Arc<DecisionRecord>, ServiceError> {
        let inner = self.inner()?;
        let request_id = match &request.request_id {
            Some(id) => id.clone(),
            None => inner.generate_id()?,
        };
        let named = request.source.take();
        let hosts = named.clone().map_or_else(|| inner.prefill_hosts(&request_id), |source| vec![source]);
        for host in hosts.into_iter().take(MAX_ATTEMPTS) {
            let rpc = route_rpc(&request, request_id.clone(), traceparent.clone());
            let routed: Option<RouteResponse> = call_one(&inner.cores, &inner.node, &host, &Rpc::Route(rpc)).await;
            let Some(routed) = routed else { continue };
            if routed.error.as_ref().is_some_and(|refused| refused.ask_another) {
                continue;
            }
            if let Some(refused) = routed.error {
                return Err(match refused.field.as_deref().and_then(known_field) {
                    // `BadInput` prints the field's name before the detail, so strip the name from the detail to avoid
                    // printing it twice.
                    Some(field) => {
                        let detail = refused.detail.strip_prefix(&format!("{field}: ")).unwrap_or(&refused.detail);
                        ServiceError::BadInput { field, detail: detail.to_owned() }
                    }
                    None => ServiceError::Conflict(format!("{host}: {}", refused.detail)),
                });
            }
            if let Some(record) = routed.record {
                if let Some(lease) = &record.lease {
                    inner.holders.leases.insert(&lease.id, host.clone());
                    inner.holders.requests.insert(&request_id, host);
                }
                return Ok(record);
            }
        }
        match named {
            Some(source) => {
                let detail = format!("the agent {source} does not respond, or is not a mesh member");
                Err(ServiceError::BadInput { field: "source", detail })
            }
            None => {
                let request = RouteRequest { request_id: Some(request_id), ..request };
                self.decide_here(request, traceparent, false, None).await
            }
        }
    }
}

fn route_rpc(request: &RouteRequest, request_id: RequestId, traceparent: Option<Arc<str>>) -> RouteRpc {
    RouteRpc {
        workload: request.workload.clone(),
        kv_bytes: request.kv_bytes,
        request_id,
        model: request.model.clone(),
        exclude: request.exclude.clone(),
        transfer_budget_ms: request.transfer_budget_ms,
        dry_run: request.dry_run,
        traceparent,
        in_any_case: false,
        with_record: true,
        forecast: None,
    }
}

/// The fields that a decision can reject, as static strings.
fn known_field(name: &str) -> Option<&'static str> {
    ["workload", "kv_bytes", "transfer_budget_ms", "source", "request_id"].into_iter().find(|known| *known == name)
}
