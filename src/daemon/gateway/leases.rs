//! Leases on decode hosts that have agents. For a split request, the prefill host's agent takes the lease, because only
//! that agent knows its network paths. For an aggregated request, the gateway asks the decode host directly.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use seam_cores::policy::objections::Objection;
use seam_router::{LeaseTerms, NoPlacement, Placement};
use seam_types::model::{
    Generation, LeaseAsk, LeaseCall, LeaseCallReply, LeaseId, LeaseRefusal, LeaseReply, NodeName, RequestId,
};
use tokio::sync::mpsc;
use tokio::time::sleep;

use super::agent_call::AgentCall;
use crate::actors::handles::Cores;
use crate::actors::ledger::LedgerServer;
use crate::actors::mesh::LeaseServer as _;
use crate::rpc::client::call_one;
use crate::rpc::{Ack, RouteResponse, RouteRpc, Rpc};

/// The timeout of a lease RPC. The client's request stops waiting much sooner, but a lease that is granted within this
/// time can still be released.
const LEASE_TIMEOUT: Duration = Duration::from_secs(5);
/// The TTL of a lease whose request has not reached the engine yet, in milliseconds.
const TTL_MS: u64 = 10_000;
/// The maximum number of notices to decode hosts that can wait to be sent. It exceeds the number of requests that can
/// be in flight.
const MAX_UNSENT: usize = 65_536;
/// Notices are batched for this long, because a message for each request would cost as much as proxying the request.
const BATCH_WINDOW: Duration = Duration::from_millis(10);
const MAX_BATCH: usize = 1_024;
/// The first id of the gateway's lease requests. It avoids collisions with the policy on the same host, whose ids start
/// at 1.
const FIRST_LEASE_REQUEST: u64 = 1 << 62;

/// An agent's response to a placement query.
pub(super) struct Placed {
    pub(super) result: Result<HeldPlacement, NoPlacement>,
    pub(super) objections: Option<Vec<(NodeName, Objection)>>,
}

impl From<Result<HeldPlacement, NoPlacement>> for Placed {
    fn from(result: Result<HeldPlacement, NoPlacement>) -> Self {
        Self { result, objections: None }
    }
}

/// A placement whose lease a prefill host holds. If it is dropped unused, the lease is released.
pub(super) struct HeldPlacement {
    pub(super) placement: Placement,
    /// How long the lease lives without a renewal.
    pub(super) ttl: Duration,
    leases: Arc<Leases>,
    holder: NodeName,
}

impl HeldPlacement {
    pub(super) fn renew(&self) {
        if let Some(lease) = self.placement.lease.clone() {
            let ttl_ms = u64::try_from(self.ttl.as_millis()).unwrap_or(TTL_MS);
            self.leases.notify(self.holder.clone(), Rpc::Renew { leases: vec![lease], ttl_ms });
        }
    }

    /// Activates the lease. Call this when the request is sent to the engine.
    pub(super) fn activate(mut self) -> Option<ActiveLease> {
        self.placement.lease.take().map(|lease| self.leases.activate(lease))
    }
}

impl Drop for HeldPlacement {
    fn drop(&mut self) {
        if let Some(lease) = self.placement.lease.take() {
            self.leases.notify(self.holder.clone(), Rpc::Release { leases: vec![lease] });
        }
    }
}

/// The lease of a request that was sent to its engine. Dropping it tells the decode host that the session is free.
pub(super) struct ActiveLease {
    notices: mpsc::Sender<Notice>,
    lease: LeaseId,
}

impl Drop for ActiveLease {
    fn drop(&mut self) {
        // If the notice is lost, the next poll frees the session.
        let _ = self.notices.try_send(Notice::Ended(self.lease.clone()));
    }
}

/// A notification to a decode host that the request of a lease was sent, or has ended.
enum Notice {
    Sent(LeaseId),
    Ended(LeaseId),
}

pub(super) struct Leases {
    cores: Arc<Cores>,
    node: NodeName,
    generation: Generation,
    next_lease_request: AtomicU64,
    notices: mpsc::Sender<Notice>,
}

impl Leases {
    pub(super) fn start(cores: Arc<Cores>, node: NodeName, generation: Generation) -> Self {
        let (notices, unsent) = mpsc::channel(MAX_UNSENT);
        tokio::spawn(send_notices(cores.clone(), node.clone(), unsent));
        Self { cores, node, generation, next_lease_request: AtomicU64::new(FIRST_LEASE_REQUEST), notices }
    }

    /// Asks the agent on `prefill` for a decode host.
    pub(super) fn place(self: &Arc<Self>, prefill: NodeName, rpc: RouteRpc) -> AgentCall<Placed> {
        let leases = self.clone();
        let host = prefill.clone();
        let call = async move {
            let mut response: Option<RouteResponse> =
                call_one(&leases.cores, &leases.node, &host, &Rpc::Route(rpc)).await;
            let objections = response.as_mut().and_then(|response| response.objections.take());
            Placed { result: leases.hold(&host, response), objections }
        };
        AgentCall::new(self.cores.clone(), prefill, Box::pin(call))
    }

    fn hold(
        self: &Arc<Self>,
        prefill: &NodeName,
        response: Option<RouteResponse>,
    ) -> Result<HeldPlacement, NoPlacement> {
        let routed = response.ok_or(NoPlacement::Silent)?;
        if let Some(error) = routed.error {
            // Treat an error that names no field like a missing response. It means that the agent is shutting down or
            // overloaded, and made no decision.
            return Err(error
                .field
                .map_or(NoPlacement::Silent, |_| NoPlacement::Refused(format!("{prefill}: {}", error.detail))));
        }
        let outcome = routed.outcome.map_or("no decision", |outcome| outcome.as_str());
        let Some(node) = routed.node else {
            let decision = routed.decision.map_or_else(String::new, |id| format!(", see {id}"));
            return Err(NoPlacement::Refused(format!("{prefill}: {outcome}{decision}")));
        };
        let placement = Placement { node, lease: routed.lease, decision: routed.decision, why: outcome.to_owned() };
        let ttl = Duration::from_millis(routed.ttl_ms.max(1));
        Ok(HeldPlacement { placement, ttl, leases: self.clone(), holder: prefill.clone() })
    }

    /// Sends an RPC without waiting for the response. If the RPC is lost, the lease expires by itself.
    fn notify(&self, node: NodeName, rpc: Rpc) {
        let cores = self.cores.clone();
        let own = self.node.clone();
        self.cores.runtime.spawn(async move { call_one::<Ack>(&cores, &own, &node, &rpc).await });
    }

    /// Asks a decode host for a lease for an aggregated request. Returns `Ok(None)` if the host's agent does not
    /// respond or grants no leases. That is not an error, because the host's engine may still be able to serve the
    /// request.
    pub(super) async fn acquire(
        self: &Arc<Self>,
        terms: LeaseTerms,
        attempt: &str,
    ) -> Result<Option<ActiveLease>, String> {
        let Ok(request_id) = RequestId::new(attempt) else { return Ok(None) };
        let leases = self.clone();
        let host = terms.host.clone();
        let call = Box::pin(async move { leases.request_lease(terms, request_id).await });
        AgentCall::new(self.cores.clone(), host, call).finish().await.unwrap_or(Ok(None))
    }

    async fn request_lease(&self, terms: LeaseTerms, request_id: RequestId) -> Result<Option<ActiveLease>, String> {
        let LeaseTerms { ref host, kv_bytes, has_limit } = terms;
        let call = LeaseCall::Ask(LeaseAsk {
            holder: self.node.clone(),
            holder_generation: self.generation,
            ask: self.next_lease_request.fetch_add(1, Ordering::Relaxed),
            request_id,
            kv_bytes,
            ttl_ms: TTL_MS,
            model: None,
        });
        let reply = match self.cores.mesh.get() {
            _ if *host == self.node => Some(LedgerServer(self.cores.clone()).call(&self.node, call).await),
            Some(mesh) => mesh.call_lease(host, call, LEASE_TIMEOUT).await,
            None => None,
        };
        match reply {
            Some(LeaseCallReply::Lease(LeaseReply::Granted { lease, .. })) => Ok(Some(self.activate(lease.id))),
            Some(LeaseCallReply::Lease(LeaseReply::Refused { refusal, .. })) => match refusal {
                // These refusals do not mean that the engine cannot serve the request, so send it without a lease. For
                // example, a request that seems too large may share KV blocks with running requests.
                LeaseRefusal::KvBytes
                | LeaseRefusal::NotDecode
                | LeaseRefusal::Unreachable
                | LeaseRefusal::Size
                | LeaseRefusal::Recovering => Ok(None),
                LeaseRefusal::Sessions if !has_limit => Ok(None),
                refusal => Err(format!("{host} refused the lease: {refusal}")),
            },
            Some(LeaseCallReply::Changed(_)) | None => Ok(None),
        }
    }

    fn activate(&self, lease: LeaseId) -> ActiveLease {
        if self.notices.try_send(Notice::Sent(lease.clone())).is_err() {
            self.cores.metrics.dropped("gateway_begun");
        }
        ActiveLease { notices: self.notices.clone(), lease }
    }
}

type ByHost = BTreeMap<NodeName, BTreeSet<LeaseId>>;

/// Tells decode hosts which requests were sent and which have ended, in batches.
async fn send_notices(cores: Arc<Cores>, own: NodeName, mut unsent: mpsc::Receiver<Notice>) {
    let mut notices = Vec::with_capacity(MAX_BATCH);
    while unsent.recv_many(&mut notices, MAX_BATCH).await > 0 {
        let mut sent = ByHost::new();
        let mut ended = ByHost::new();
        for notice in notices.drain(..) {
            match notice {
                Notice::Sent(lease) => _ = sent.entry(lease.node.clone()).or_default().insert(lease),
                Notice::Ended(lease) => {
                    if let Some(sent) = sent.get_mut(&lease.node) {
                        sent.remove(&lease);
                    }
                    ended.entry(lease.node.clone()).or_default().insert(lease);
                }
            }
        }
        sent.retain(|_, leases| !leases.is_empty());
        let sent = sent.into_iter().map(|(host, leases)| (host, Rpc::Begun { leases: Vec::from_iter(leases) }));
        let ended = ended.into_iter().map(|(host, leases)| (host, Rpc::Release { leases: Vec::from_iter(leases) }));
        for (host, rpc) in sent.chain(ended) {
            let cores = cores.clone();
            let own = own.clone();
            // A host that does not respond must not delay the others.
            tokio::spawn(async move { call_one::<Ack>(&cores, &own, &host, &rpc).await });
        }
        sleep(BATCH_WINDOW).await;
    }
}
