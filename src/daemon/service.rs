//! The service layer behind the HTTP API, with one method per operation. The gateway's route and lease calls also end
//! here, on their way to the policy and ledger cores.

mod capacity;
pub mod checks;
mod drain;
pub mod engines;
pub mod evacuation;
mod forward;
mod gateway_calls;
mod holders;
mod limits;
mod mesh;
pub mod orders;
mod overrides;
mod pairs;
mod queries;
mod report;
mod requests;
mod rpc_handler;
mod samples;
mod traffic;
mod transfers;

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use seam_config::Config;
use seam_cores::ledger;
use seam_cores::policy::forecast::Forecast;
use seam_cores::policy::record::DecisionRecord;
use seam_cores::policy::{self, RouteProblem};
use seam_io::transport::mock::Faults;
use seam_types::api::{Done, RouteRequest};
use seam_types::codec::normalize_integers;
use seam_types::model::{Generation, LeaseCall, LeaseCallReply, LeaseId, NodeName, NodeRecord, RailName, RequestId};
use tokio::sync::{broadcast, watch};
use tokio::time::Instant;

use crate::actors::handles::Cores;
use crate::actors::owner::Full;
use crate::actors::responses::{LedgerResponse, PolicyResponse};
use crate::console::{OrderApplier, OrderSync};
use crate::engine::admin::EngineAdmin;
use crate::parts::Parts;
use crate::rpc::Rpc;
pub(crate) use holders::Holders;

pub use crate::console::Seen;
pub use crate::errors::ServiceError;
pub use crate::store::{DecisionFilter, EventJson};

/// The timeout of a lease renewal RPC.
const RENEW_TIMEOUT: Duration = Duration::from_secs(1);

/// A handle to the operations of one agent.
#[derive(Clone)]
pub struct Service(Option<Arc<ServiceInner>>);

/// The state shared by the service's operations.
pub struct ServiceInner {
    pub parts: Arc<Parts>,
    /// A shortcut to `parts.cores`, which nearly every operation uses.
    pub cores: Arc<Cores>,
    pub(crate) engine_admin: EngineAdmin,
    pub(crate) order_applier: Arc<OrderApplier>,
    pub(crate) order_sync: Arc<OrderSync>,
    /// The current configuration.
    pub config: watch::Receiver<Arc<Config>>,
    /// The number of config reloads in this incarnation.
    pub(crate) reloads: Arc<AtomicU64>,
    pub node: NodeName,
    /// The node record published at startup.
    pub record: NodeRecord,
    pub generation: Generation,
    pub arena_bytes: Option<u64>,
    pub started: Instant,
    /// Set during shutdown, to reject new routes.
    pub(crate) closing: AtomicBool,
    pub(crate) generated_ids: AtomicU64,
    pub(crate) holders: Holders,
}

impl Service {
    /// The service of a running agent.
    pub fn new(inner: Arc<ServiceInner>) -> Self {
        Self(Some(inner))
    }

    /// The service of a stopped agent: every call fails with [`ServiceError::ShuttingDown`].
    #[must_use]
    pub fn closed() -> Self {
        Self(None)
    }

    fn inner(&self) -> Result<&ServiceInner, ServiceError> {
        self.0.as_deref().ok_or(ServiceError::ShuttingDown)
    }

    /// Chooses a decode host and, unless this is a dry run, takes a lease. Returns the decision record as JSON.
    ///
    /// # Errors
    /// Bad input, a request id reused for a different request, or a full queue. Finding no admissible host is an
    /// outcome, not an error.
    pub async fn route(&self, request: RouteRequest, traceparent: Option<Arc<str>>) -> Result<String, ServiceError> {
        let record = self.decide(request, traceparent).await?;
        json(&record)
    }

    /// Like [`route`](Self::route), but returns the record unserialised.
    ///
    /// # Errors
    /// As [`route`](Self::route).
    pub async fn decide(
        &self,
        request: RouteRequest,
        traceparent: Option<Arc<str>>,
    ) -> Result<Arc<DecisionRecord>, ServiceError> {
        let inner = self.inner()?;
        if inner.should_forward(&request) {
            return self.forward_decision(request, traceparent).await;
        }
        inner.check_sends_kv(&request)?;
        self.decide_here(request, traceparent, false, None).await
    }

    /// Decides among this host's own paths. With `in_any_case`, the least bad path is used when none is admissible,
    /// regardless of the class's mode.
    pub(crate) async fn decide_here(
        &self,
        mut request: RouteRequest,
        traceparent: Option<Arc<str>>,
        in_any_case: bool,
        forecast: Option<Arc<Forecast>>,
    ) -> Result<Arc<DecisionRecord>, ServiceError> {
        let inner = self.inner()?;
        if inner.closing.load(Ordering::Acquire) {
            return Err(ServiceError::ShuttingDown);
        }
        let begun = Instant::now();
        let request_id = match &request.request_id {
            Some(id) => id.clone(),
            None => inner.generate_id()?,
        };
        request.exclude.extend(inner.parts.wrong_output.hosts());
        let make_input = move |key| {
            if in_any_case {
                policy::Input::Serve { key, request_id, request, traceparent, forecast }
            } else {
                policy::Input::Route { key, request_id, request, traceparent, forecast }
            }
        };
        let policy = inner.cores.policy.get().ok_or(ServiceError::ShuttingDown)?;
        let response = inner.policy_response(policy.request_cancellable(make_input).await)?;
        inner.cores.metrics.route_took(begun.elapsed());
        match response {
            PolicyResponse::Route(result) => result.map_err(ServiceError::from),
            PolicyResponse::Plan(_) | PolicyResponse::Done(_) => Err(ServiceError::ShuttingDown),
        }
    }

    /// Releases a lease. If this host granted the lease, it is released on behalf of the engine or an operator. If this
    /// host holds the lease, or requested it through a prefill host, it is released on behalf of the holder.
    ///
    /// # Errors
    /// The agent is overloaded or shutting down. An unknown lease is not an error.
    pub(crate) async fn release_lease(&self, lease: LeaseId) -> Result<Done, ServiceError> {
        let rpc = Rpc::Release { leases: vec![lease.clone()] };
        match self.inner()?.call_lease_holder(&lease, rpc).await {
            Some(changed) => Ok(released(changed?, &lease)),
            None => self.release_here(lease).await,
        }
    }

    /// Like [`release_lease`](Self::release_lease), for a lease that this host granted or holds.
    pub(crate) async fn release_here(&self, lease: LeaseId) -> Result<Done, ServiceError> {
        let inner = self.inner()?;
        let id = lease.clone();
        let changed = if lease.node == inner.node {
            inner.request_ledger(move |key| ledger::Input::EngineRelease { key, lease: id }).await?
        } else {
            inner.request_policy_change(move |key| policy::Input::Release { key, lease: id }).await?
        };
        Ok(released(changed, &lease))
    }

    /// Asks the lease's decode host to extend it. If this is that decode host, the call goes through the lease's
    /// holder, because the holder's expiry is the one that counts.
    ///
    /// # Errors
    /// Bad input, the lease is no longer waiting for its transfer, or its host does not respond.
    pub(crate) async fn renew_lease(&self, lease: LeaseId, ttl_ms: Option<u64>) -> Result<Done, ServiceError> {
        let inner = self.inner()?;
        let ttl_ms = ttl_ms.unwrap_or(millis(inner.config.borrow().transfer.lease_ttl));
        if !(1..=crate::settings::MAX_LEASE_TTL_MS).contains(&ttl_ms) {
            return Err(ServiceError::BadInput {
                field: "ttl_ms",
                detail: format!("found {ttl_ms}, allowed 1 to {}", crate::settings::MAX_LEASE_TTL_MS),
            });
        }
        let rpc = Rpc::Renew { leases: vec![lease.clone()], ttl_ms };
        if lease.node == inner.node {
            return inner.renew_by_holder(&lease, rpc).await.map(|()| renewed(&lease, ttl_ms));
        }
        match inner.call_lease_holder(&lease, rpc).await {
            Some(Ok(true)) => Ok(renewed(&lease, ttl_ms)),
            Some(_) | None => self.renew_here(lease, ttl_ms).await,
        }
    }

    /// Like [`renew_lease`](Self::renew_lease), for a lease that this host holds.
    pub(crate) async fn renew_here(&self, lease: LeaseId, ttl_ms: u64) -> Result<Done, ServiceError> {
        let inner = self.inner()?;
        let mesh = inner.cores.mesh.get().ok_or(ServiceError::ShuttingDown)?;
        let call = LeaseCall::Renew { lease: lease.clone(), ttl_ms };
        match mesh.call_lease(&lease.node, call, RENEW_TIMEOUT).await {
            Some(LeaseCallReply::Changed(true)) => {
                inner.cores.send_to_policy(policy::Input::Renewed { lease: lease.clone(), ttl_ms });
                Ok(renewed(&lease, ttl_ms))
            }
            Some(_) => Err(ServiceError::Conflict(format!(
                "lease {lease} cannot be renewed: it is not held by this node, or is no longer waiting for its transfer"
            ))),
            None => Err(ServiceError::Conflict(format!("{} does not respond, or is not a mesh member", lease.node))),
        }
    }

    /// Cancels a request: releases its lease and stops its transfer.
    ///
    /// # Errors
    /// The agent is overloaded or shutting down. An unknown request is not an error.
    pub(crate) async fn cancel_request(&self, request_id: RequestId) -> Result<Done, ServiceError> {
        match self.inner()?.forward_cancel(&request_id).await {
            Some(changed) => Ok(cancelled(changed?, &request_id)),
            None => self.cancel_here(request_id).await,
        }
    }

    /// Like [`cancel_request`](Self::cancel_request), for a request that was decided here.
    pub(crate) async fn cancel_here(&self, request_id: RequestId) -> Result<Done, ServiceError> {
        let id = request_id.clone();
        let changed =
            self.inner()?.request_policy_change(move |key| policy::Input::Cancel { key, request_id: id }).await?;
        Ok(cancelled(changed, &request_id))
    }

    /// Subscribes to this node's events.
    #[must_use]
    pub fn events(&self) -> broadcast::Receiver<EventJson> {
        match self.inner() {
            Ok(inner) => inner.parts.store.subscribe(),
            Err(_) => broadcast::channel(1).1,
        }
    }

    /// Rejects new routes from here on.
    pub fn close(&self) {
        if let Ok(inner) = self.inner() {
            inner.closing.store(true, Ordering::Release);
        }
    }

    /// Sets fault injection on a rail that allows it. `body` has `rail` and the keys of the configuration's `faults`
    /// table; with no other keys, the faults are cleared.
    ///
    /// # Errors
    /// Bad input, or the rail does not allow faults.
    pub async fn set_faults(&self, mut body: serde_json::Value) -> Result<Done, ServiceError> {
        let inner = self.inner()?;
        let rails = inner.parts.traffic.rails.get().ok_or(ServiceError::ShuttingDown)?;
        let bad = |field, detail: String| ServiceError::BadInput { field, detail };
        let fields =
            body.as_object_mut().ok_or_else(|| bad("body", "found a non-object, allowed a JSON object".to_owned()))?;
        let rail: RailName = match fields.remove("rail").as_ref().and_then(serde_json::Value::as_str) {
            Some(name) => name.parse().map_err(|invalid| bad("rail", format!("{invalid}")))?,
            None => return Err(bad("rail", "found none, allowed the name of a rail of this host".to_owned())),
        };
        let known = rails.get(&rail).ok_or_else(|| ServiceError::NotFound(format!("no rail {rail} on this host")))?;
        let Some(switch) = &known.faults else {
            let why = format!("rail {rail} is {}: faults need the mock backend or allow_faults = true", known.kind);
            return Err(ServiceError::Conflict(why));
        };
        if fields.is_empty() {
            switch.set(None).map_err(|invalid| bad("faults", invalid.to_string()))?;
            return Ok(Done { changed: true, detail: format!("rail {rail} has no faults") });
        }
        let faults = serde_json::from_slice(&normalize_integers(body.to_string().as_bytes()));
        let faults: Faults = faults.map_err(|error| bad("faults", error.to_string()))?;
        let detail = format!("rail {rail} now injects faults in mode {}", faults.mode.as_str());
        switch.set(Some(faults)).map_err(|invalid| bad(invalid.field, invalid.to_string()))?;
        Ok(Done { changed: true, detail })
    }

    /// This agent's metrics in the Prometheus text format.
    #[must_use]
    pub(crate) fn metrics_text(&self) -> String {
        self.inner().map(|inner| inner.cores.metrics.render()).unwrap_or_default()
    }

    /// Whether the agent has joined the mesh and can accept work.
    #[must_use]
    pub fn ready(&self) -> bool {
        self.inner().is_ok_and(|inner| inner.cores.mesh.get().is_some_and(crate::actors::mesh::MeshHandle::joined))
    }
}

impl ServiceInner {
    fn generate_id(&self) -> Result<RequestId, ServiceError> {
        let number = self.generated_ids.fetch_add(1, Ordering::Relaxed);
        RequestId::new(&format!("{}.{}.{number}", self.node, self.generation))
            .map_err(|invalid| ServiceError::BadInput { field: "request_id", detail: invalid.to_string() })
    }

    async fn request_policy(
        &self,
        make_input: impl FnOnce(u64) -> policy::Input + Send + 'static,
    ) -> Result<PolicyResponse, ServiceError> {
        let policy = self.cores.policy.get().ok_or(ServiceError::ShuttingDown)?;
        self.policy_response(policy.request(make_input).await)
    }

    fn policy_response(&self, response: Result<Option<PolicyResponse>, Full>) -> Result<PolicyResponse, ServiceError> {
        response
            .map_err(|full| {
                self.cores.metrics.dropped("policy");
                overloaded("policy", full)
            })?
            .ok_or(ServiceError::ShuttingDown)
    }

    async fn request_policy_change(
        &self,
        make_input: impl FnOnce(u64) -> policy::Input + Send + 'static,
    ) -> Result<bool, ServiceError> {
        match self.request_policy(make_input).await? {
            PolicyResponse::Done(changed) => Ok(changed),
            PolicyResponse::Route(_) | PolicyResponse::Plan(_) => Err(ServiceError::ShuttingDown),
        }
    }

    async fn request_ledger(
        &self,
        make_input: impl FnOnce(u64) -> ledger::Input + Send + 'static,
    ) -> Result<bool, ServiceError> {
        let ledger = self.cores.ledger.get().ok_or_else(not_decode)?;
        match ledger.request(make_input).await {
            Ok(Some(LedgerResponse::Call(LeaseCallReply::Changed(changed)))) => Ok(changed),
            Ok(_) => Err(ServiceError::ShuttingDown),
            Err(full) => {
                self.cores.metrics.dropped("ledger");
                Err(overloaded("ledger", full))
            }
        }
    }
}

impl From<RouteProblem> for ServiceError {
    fn from(problem: RouteProblem) -> Self {
        let detail = problem.to_string();
        match (problem.field(), problem) {
            (Some(field), _) => Self::BadInput { field, detail },
            (None, RouteProblem::Full { limit }) => Self::Overloaded { what: "requests", limit },
            (None, _) => Self::Conflict(detail),
        }
    }
}

fn json(record: &DecisionRecord) -> Result<String, ServiceError> {
    // JSON is UTF-8.
    String::from_utf8(record.to_json()).map_err(|error| ServiceError::Conflict(error.to_string()))
}

fn overloaded(what: &'static str, full: Full) -> ServiceError {
    ServiceError::Overloaded { what, limit: full.limit }
}

fn not_decode() -> ServiceError {
    ServiceError::Conflict("this node is not a decode host".to_owned())
}

fn released(changed: bool, lease: &LeaseId) -> Done {
    done(changed, format!("lease {lease} is released"), format!("lease {lease} was not held"))
}

fn renewed(lease: &LeaseId, ttl_ms: u64) -> Done {
    Done { changed: true, detail: format!("lease {lease} is renewed for {ttl_ms} ms") }
}

fn cancelled(changed: bool, request: &RequestId) -> Done {
    done(changed, format!("request {request} is cancelled"), format!("request {request} had nothing to cancel"))
}

fn done(changed: bool, yes: String, no: String) -> Done {
    Done { changed, detail: if changed { yes } else { no } }
}

fn millis(duration: Duration) -> u64 {
    u64::try_from(duration.as_millis()).unwrap_or(u64::MAX)
}
