//! Serves RPCs from other agents.

use std::sync::Arc;
use std::time::Duration;

use futures_util::future::BoxFuture;
use tokio::sync::mpsc;
use tokio::time::sleep;

use super::{Agency, Service, ServiceError};
use crate::agent::actors::handles::{Answering, Links};
use crate::agent::gateway;
use crate::agent::parts::Parts;
use crate::agent::rpc::{Heard, Question, Refused, RouteQuestion, Routed, say};
use crate::base::api::RouteRequest;
use crate::base::model::{LeaseId, NodeName};
use crate::cores::console::Decided;
use crate::cores::health::{self, Handover};
use crate::cores::ledger;
use crate::cores::policy::record::DecisionRecord;

/// The minimum interval between engine status updates.
const SPACING: Duration = Duration::from_millis(250);
/// Below `REPORT_VALID_MS` in `routing/fleet/orphans.rs`, after which gateways check the engine themselves.
const ENGINE_HEARTBEAT: Duration = Duration::from_secs(1);

impl Answering for Agency {
    fn answer(self: Arc<Self>, question: Vec<u8>, answers: mpsc::Sender<Vec<u8>>) -> BoxFuture<'static, ()> {
        Box::pin(async move { answer(self, &question, answers).await })
    }
}

/// Serves one RPC, ignoring unknown ones. The caller may have disconnected by the time of the response.
async fn answer(agency: Arc<Agency>, question: &[u8], answers: mpsc::Sender<Vec<u8>>) {
    let Ok(question) = serde_json::from_slice::<Question>(question) else { return };
    let has_gateway = agency.config.borrow().gateway.is_some();
    let (parts, links, service) = (&agency.parts, &agency.links, Service::of(agency.clone()));
    let prefixes = |engine: &NodeName, rank| links.router.read(|fleet, _| fleet.prefixes(engine, rank));
    match question {
        Question::Engine => stream_engine_reports(parts, answers).await,
        Question::Route(question) => _ = say(&answers, &route(&service, question).await).await,
        Question::Renew { leases, ttl_ms } => {
            let mut changed = 0;
            for lease in leases {
                changed += usize::from(service.renew_here(lease, ttl_ms).await.is_ok_and(|done| done.changed));
            }
            let _ = say(&answers, &Heard { changed }).await;
        }
        Question::Release { leases } => {
            let mut changed = 0;
            for lease in leases {
                changed += usize::from(service.release_here(lease).await.is_ok_and(|done| done.changed));
            }
            let _ = say(&answers, &Heard { changed }).await;
        }
        Question::Cancel { request_id } => {
            let done = service.cancel_here(request_id).await;
            let _ = say(&answers, &Heard { changed: usize::from(done.is_ok_and(|done| done.changed)) }).await;
        }
        Question::Begun { leases } => {
            let changed = leases.len();
            begun(parts, leases);
            let _ = say(&answers, &Heard { changed }).await;
        }
        Question::Handovers { to } => {
            to.iter().for_each(|(decode, handover)| handed_over(links, decode, *handover));
            let _ = say(&answers, &Heard::default()).await;
        }
        Question::Pulls { reports, step_ms } => {
            if let Ok(verdicts) = service.pulls(&reports, step_ms).await {
                let _ = say(&answers, &verdicts).await;
            }
        }
        Question::News if has_gateway => gateway::stream_updates(links, answers).await,
        Question::News => _ = say(&answers, &()).await,
        Question::Cached { node } => _ = say(&answers, &prefixes(&node, 0)).await,
        Question::CachedOnRank { node, rank } => _ = say(&answers, &prefixes(&node, rank)).await,
        Question::Requests { names } => _ = say(&answers, &parts.find_requests(&names)).await,
        // Boxed so that these rare RPCs do not enlarge the future of every RPC.
        Question::Report => {
            if let Ok(report) = Box::pin(service.report()).await {
                let _ = say(&answers, &report).await;
            }
        }
        Question::Paths { to } => {
            if let Ok(paths) = Box::pin(service.path_details(to)).await {
                let _ = say(&answers, &paths).await;
            }
        }
        Question::Decisions(filter) => {
            let found: Vec<_> = parts.store.find(&filter).iter().map(|record| Decided::from(&**record)).collect();
            let _ = say(&answers, &found).await;
        }
        Question::Order { order, left_ms } => {
            let changed = usize::from(agency.order_applier.take_order(&order, left_ms).await);
            let _ = say(&answers, &Heard { changed }).await;
        }
        Question::Orders => _ = say(&answers, &parts.console.orders.shared()).await,
    }
}

/// Records that the requests of these leases have reached this host's engine.
fn begun(parts: &Parts, leases: Vec<LeaseId>) {
    let Some(hosted) = parts.hosted.get() else { return };
    parts.links.tell_ledger(ledger::Input::Begun(leases.clone()));
    hosted.add_unpolled(&parts.links, leases);
}

/// Engines choose their own rail, so a handover counts for every path to that host.
fn handed_over(links: &Links, decode: &NodeName, handover: Handover) {
    links.known(|directory| {
        for path in directory.paths().filter(|path| path.id.destination == *decode) {
            links.offer_health(health::Input::Handover { path: path.id.clone(), handover });
        }
    });
}

async fn stream_engine_reports(parts: &Parts, answers: mpsc::Sender<Vec<u8>>) {
    let Some(mut reports) = parts.hosted.get().map(|hosted| hosted.subscribe()) else { return };
    loop {
        let now = reports.borrow_and_update().clone();
        if !say(&answers, &*now).await {
            return;
        }
        sleep(SPACING).await;
        tokio::select! {
            changed = reports.changed() => if changed.is_err() { return },
            () = sleep(ENGINE_HEARTBEAT - SPACING) => {}
        }
    }
}

async fn route(service: &Service, question: RouteQuestion) -> Routed {
    let with_record = question.with_record;
    match decide(service, question).await {
        Ok(record) => Routed {
            decision: Some(record.id.clone()),
            outcome: Some(record.outcome),
            node: record.chosen.as_ref().and_then(|chosen| chosen.node.clone()),
            lease: record.lease.as_ref().map(|lease| lease.id.clone()),
            ttl_ms: record.lease.as_ref().map_or(0, |lease| lease.ttl_ms),
            record: with_record.then_some(record),
            error: None,
        },
        Err(error) => {
            let field = match &error {
                ServiceError::BadInput { field, .. } => Some((*field).to_owned()),
                _ => None,
            };
            let ask_another = matches!(error, ServiceError::Overloaded { .. } | ServiceError::ShuttingDown);
            Routed { error: Some(Refused { field, detail: error.to_string(), ask_another }), ..Routed::default() }
        }
    }
}

async fn decide(service: &Service, question: RouteQuestion) -> Result<Arc<DecisionRecord>, ServiceError> {
    let RouteQuestion { traceparent, in_any_case, costs, .. } = question;
    let request = RouteRequest {
        workload: question.workload,
        kv_bytes: question.kv_bytes,
        request_id: Some(question.request_id),
        model: question.model,
        source: None,
        exclude: question.exclude,
        transfer_budget_ms: question.transfer_budget_ms,
        dry_run: question.dry_run,
    };
    service.decide_here(request, traceparent, in_any_case, costs).await
}
