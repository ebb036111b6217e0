//! Serves RPCs from other agents.

use std::sync::Arc;
use std::time::Duration;

use futures_util::future::BoxFuture;
use seam_cores::ledger;
use seam_cores::policy::forecast::Forecast;
use seam_cores::policy::objections::{Objection, has_objections, objections};
use seam_cores::policy::record::DecisionRecord;
use seam_findings::Decided;
use seam_router::PREFIX_HASH_VERSION;
use seam_types::api::RouteRequest;
use seam_types::model::{LeaseId, NodeName};
use tokio::sync::mpsc;
use tokio::time::sleep;

use super::{Service, ServiceError, ServiceInner};
use crate::actors::handles::{Cores, RpcHandler};
use crate::gateway;
use crate::parts::Parts;
use crate::rpc::{Ack, RouteError, RouteResponse, RouteRpc, Rpc, respond};

/// The minimum interval between engine status updates.
const SPACING: Duration = Duration::from_millis(250);
/// The maximum interval between engine status updates. It must be below `REPORT_VALID_MS` in
/// `router/engines/orphans.rs`, after which gateways check the engine themselves.
const ENGINE_HEARTBEAT: Duration = Duration::from_secs(1);

impl RpcHandler for ServiceInner {
    fn handle(self: Arc<Self>, rpc: Vec<u8>, responses: mpsc::Sender<Vec<u8>>) -> BoxFuture<'static, ()> {
        Box::pin(async move { serve(self, &rpc, responses).await })
    }
}

/// Serves one RPC, ignoring unknown ones. The caller may have disconnected by the time of the response.
async fn serve(inner: Arc<ServiceInner>, rpc: &[u8], responses: mpsc::Sender<Vec<u8>>) {
    let Ok(rpc) = serde_json::from_slice::<Rpc>(rpc) else { return };
    let has_gateway = inner.config.borrow().gateway.is_some();
    let parts = &inner.parts;
    let cores = &inner.cores;
    let service = Service::new(inner.clone());
    match rpc {
        Rpc::Engine => {
            // Wait for the orders first. Gateways start sending requests after the first report, and the orders must
            // apply by then.
            Box::pin(inner.order_sync.await_orders()).await;
            stream_engine_reports(parts, responses).await;
        }
        Rpc::Route(rpc) => _ = respond(&responses, &route(&service, cores, with_forecast(&inner, rpc)).await).await,
        Rpc::Renew { leases, ttl_ms } => {
            let mut changed = 0;
            for lease in leases {
                changed += usize::from(service.renew_here(lease, ttl_ms).await.is_ok_and(|done| done.changed));
            }
            let _ = respond(&responses, &Ack { changed }).await;
        }
        Rpc::Release { leases } => {
            let mut changed = 0;
            for lease in leases {
                changed += usize::from(service.release_here(lease).await.is_ok_and(|done| done.changed));
            }
            let _ = respond(&responses, &Ack { changed }).await;
        }
        Rpc::Cancel { request_id } => {
            let done = service.cancel_here(request_id).await;
            let _ = respond(&responses, &Ack { changed: usize::from(done.is_ok_and(|done| done.changed)) }).await;
        }
        Rpc::Begun { leases } => {
            let changed = leases.len();
            mark_begun(parts, leases);
            let _ = respond(&responses, &Ack { changed }).await;
        }
        Rpc::GrayPairs { gateway, pairs } => {
            parts.pair_reports.receive(gateway, pairs);
            let _ = respond(&responses, &Ack::default()).await;
        }
        Rpc::WrongOutput { gateway, hosts } => {
            if !parts.wrong_output.receive(gateway, hosts.into_iter().collect()) {
                parts.cores.metrics.dropped("pair_reports");
            }
            let _ = respond(&responses, &Ack::default()).await;
        }
        Rpc::KvPorts(request) => {
            let response =
                parts.kv_network.serve_ports(request, &|node| cores.read_directory(|it| it.peers().contains_key(node)));
            let _ = respond(&responses, &response).await;
        }
        Rpc::KvConnect(request) => _ = respond(&responses, &parts.kv_network.serve_connect(request).await).await,
        Rpc::Pulls { reports, step_ms } => {
            if let Ok(verdicts) = service.pulls(&reports, step_ms).await {
                let _ = respond(&responses, &verdicts).await;
            }
        }
        Rpc::News { hash_version } if has_gateway => gateway::stream_updates(cores, hash_version, responses).await,
        Rpc::News { .. } => _ = respond(&responses, &()).await,
        Rpc::Polls => parts.direct.shared_polls.serve(cores, responses).await,
        Rpc::CachedOnRank { node, rank, hash_version: PREFIX_HASH_VERSION } => {
            _ = respond(&responses, &cores.router.prefixes(&node, rank)).await;
        }
        Rpc::CachedOnRank { .. } => _ = respond(&responses, &[(); 0]).await,
        Rpc::Requests { names } => _ = respond(&responses, &parts.find_requests(&names)).await,
        // Boxed so that these rare RPCs do not enlarge the future of every RPC.
        Rpc::Report => {
            if let Ok(report) = Box::pin(service.report()).await {
                let _ = respond(&responses, &report).await;
            }
        }
        Rpc::Paths { to } => {
            if let Ok(paths) = Box::pin(service.path_details(to)).await {
                let _ = respond(&responses, &paths).await;
            }
        }
        Rpc::Decisions(filter) => {
            let found: Vec<_> = parts.store.find(&filter).iter().map(|record| Decided::from(&**record)).collect();
            let _ = respond(&responses, &found).await;
        }
        Rpc::Order { order, left_ms } => {
            let changed = usize::from(inner.order_applier.accept(&order, left_ms).await);
            let _ = respond(&responses, &Ack { changed }).await;
        }
        Rpc::Pairs { ranks_of } => _ = respond(&responses, &inner.own_pairs(ranks_of.as_ref())).await,
        Rpc::Gateway { .. } if !has_gateway => _ = respond(&responses, &()).await,
        Rpc::Gateway { call } => {
            let response = service.serve_gateway_call(call).await.map_err(|error| error.to_string());
            let _ = respond(&responses, &response).await;
        }
        Rpc::Traffic(query) => _ = respond(&responses, &has_gateway.then(|| Box::new(inner.traffic(&query)))).await,
        Rpc::Orders => _ = respond(&responses, &parts.console.orders.shared()).await,
        Rpc::LocalDrain { host, generation, is_on: true } => {
            if !parts.console.orders.local_drains().record(cores.clock.now().mono, host, generation) {
                cores.metrics.dropped("orders");
            }
            let _ = respond(&responses, &Ack { changed: 0 }).await;
        }
        Rpc::LocalDrain { host, is_on: false, .. } => {
            let has_ended = parts.console.orders.local_drains().end(cores.clock.now().mono, &host);
            let _ = respond(&responses, &Ack { changed: usize::from(has_ended) }).await;
        }
        Rpc::Evacuate { host } => {
            if has_gateway {
                cores.router.report(seam_router::Input::Evacuate(host));
            }
            let _ = respond(&responses, &Ack { changed: usize::from(has_gateway) }).await;
        }
    }
}

/// Records that the requests of these leases have reached this host's engine.
fn mark_begun(parts: &Parts, leases: Vec<LeaseId>) {
    let Some(hosted) = parts.hosted.get() else { return };
    parts.cores.send_to_ledger(ledger::Input::Begun(leases.clone()));
    hosted.add_unpolled(&parts.cores, leases);
}

async fn stream_engine_reports(parts: &Parts, responses: mpsc::Sender<Vec<u8>>) {
    let Some(hosted) = parts.hosted.get() else { return };
    let mut reports = hosted.subscribe();
    loop {
        reports.mark_unchanged();
        if !respond(&responses, &hosted.report_with_age()).await {
            return;
        }
        sleep(SPACING).await;
        tokio::select! {
            changed = reports.changed() => if changed.is_err() { return },
            () = sleep(ENGINE_HEARTBEAT - SPACING) => {}
        }
    }
}

/// Drops an invalid forecast. The forecast has the gateway's definition of the request's class. If an order sets the
/// mode of that class, the order's mode replaces the one in that definition.
fn with_forecast(inner: &ServiceInner, mut rpc: RouteRpc) -> RouteRpc {
    if let Some(mut forecast) = rpc.forecast.take().filter(Forecast::is_valid) {
        let now = inner.cores.clock.now().mono;
        if let Some(mode) = inner.parts.console.orders.book().mode(now, &inner.node, &rpc.workload) {
            Arc::make_mut(&mut forecast.workload).mode = mode;
        }
        rpc.forecast = Some(forecast);
    }
    rpc
}

async fn route(service: &Service, cores: &Cores, rpc: RouteRpc) -> RouteResponse {
    let with_record = rpc.with_record;
    let costs = rpc.forecast.as_ref().map(Forecast::costs).unwrap_or_default();
    match decide(service, rpc).await {
        Ok(record) => RouteResponse {
            decision: Some(record.id.clone()),
            outcome: Some(record.outcome),
            node: record.chosen.as_ref().and_then(|chosen| chosen.node.clone()),
            lease: record.lease.as_ref().map(|lease| lease.id.clone()),
            ttl_ms: record.lease.as_ref().map_or(0, |lease| lease.ttl_ms),
            objections: explain_choice(cores, &record, costs).await,
            record: with_record.then_some(record),
            error: None,
        },
        Err(error) => {
            let field = match &error {
                ServiceError::BadInput { field, .. } => Some((*field).to_owned()),
                _ => None,
            };
            let ask_another = matches!(error, ServiceError::Overloaded { .. } | ServiceError::ShuttingDown);
            RouteResponse {
                error: Some(RouteError { field, detail: error.to_string(), ask_another }),
                ..RouteResponse::default()
            }
        }
    }
}

async fn explain_choice(
    cores: &Cores,
    record: &Arc<DecisionRecord>,
    costs: Vec<(NodeName, u32)>,
) -> Option<Vec<(NodeName, Objection)>> {
    if !has_objections(record, &costs) {
        return None;
    }
    let record = record.clone();
    cores.policy.get()?.read(move |policy, _| objections(policy, &record, &costs)).await.ok()?
}

async fn decide(service: &Service, rpc: RouteRpc) -> Result<Arc<DecisionRecord>, ServiceError> {
    let RouteRpc { traceparent, in_any_case, forecast, .. } = rpc;
    let request = RouteRequest {
        workload: rpc.workload,
        kv_bytes: rpc.kv_bytes,
        request_id: Some(rpc.request_id),
        model: rpc.model,
        source: None,
        exclude: rpc.exclude,
        transfer_budget_ms: rpc.transfer_budget_ms,
        dry_run: rpc.dry_run,
    };
    service.decide_here(request, traceparent, in_any_case, forecast.map(Arc::new)).await
}
