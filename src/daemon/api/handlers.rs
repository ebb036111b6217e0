//! The API's handlers. Each parses the request, calls the service, and writes the response.

use std::sync::Arc;

use axum::Json;
use axum::body::Body;
use axum::extract::{Path, Request, State};
use axum::http::header::CONTENT_TYPE;
use axum::http::{StatusCode, Uri};
use axum::response::{IntoResponse, Response};
use seam_types::api::{
    CapacityReport, Done, OverrideRequest, RouteBody, SampleReport, TransferAnswer, TransferRequest,
};
use seam_types::model::{DecisionId, Outcome, WorkloadName};
use serde::{Deserialize, Serialize};

use super::body::{at_most, json, large_json, optional_json, query, segment};
use super::guard::is_operator;
use super::problem::Refusal;
use super::state::ApiState;
use crate::rpc::gateway_call::{CheckQuery, GatewayCall};
use crate::server::trace_context::traceparent;
use crate::service::DecisionFilter;

type Api = State<Arc<ApiState>>;
type JsonResult<T> = Result<Json<T>, Refusal>;

/// The default number of decisions in a response.
const DECISIONS: usize = 100;

/// The maximum number of decisions in a response.
const MAX_DECISIONS: usize = 1000;

/// The start of the names of the metrics with the label `client`.
const CLIENT_SERIES: &str = "seam_gateway_client_";

const OPENAPI: &str = include_str!("../../../docs/openapi.json");

pub(super) async fn healthz() -> &'static str {
    "ok\n"
}

pub(super) async fn readyz(State(api): Api) -> Result<&'static str, Refusal> {
    if api.service.ready() { Ok("ready\n") } else { Err(Refusal::not_ready()) }
}

/// Other users of the host get no series that names a client.
pub(super) async fn metrics(State(api): Api, request: Request) -> impl IntoResponse {
    let text = api.service.metrics_text();
    if is_operator(&api, &request) {
        return metrics_text(text);
    }
    metrics_text(text.split_inclusive('\n').filter(|line| !line.starts_with(CLIENT_SERIES)).collect())
}

pub(super) fn metrics_text(text: String) -> impl IntoResponse {
    ([(CONTENT_TYPE, "text/plain; version=0.0.4; charset=utf-8")], text)
}

pub(super) async fn openapi() -> impl IntoResponse {
    ([(CONTENT_TYPE, "application/json")], OPENAPI)
}

pub(super) async fn route(State(api): Api, request: Request) -> Result<Response, Refusal> {
    let traceparent = traceparent(request.headers());
    let with_candidates = with_candidates(request.uri())?;
    let RouteBody(request) = json(&api, request).await?;
    at_most("exclude", request.exclude.len(), api.server.limits.entries)?;
    let record = api.service.decide(request, traceparent).await?;
    Ok(raw_json(if with_candidates { record.to_json() } else { record.without_candidates().to_json() }))
}

/// Whether the route response should include the candidates. Other query keys are ignored.
fn with_candidates(uri: &Uri) -> Result<bool, Refusal> {
    let mut pairs = form_urlencoded::parse(uri.query().unwrap_or_default().as_bytes());
    match pairs.find(|(name, _)| name == "candidates").map(|(_, value)| value) {
        None => Ok(true),
        Some(value) if value.eq_ignore_ascii_case("true") || value == "1" => Ok(true),
        Some(value) if value.eq_ignore_ascii_case("false") || value == "0" => Ok(false),
        Some(value) => {
            let found: String = value.chars().take(40).collect();
            let detail = format!("candidates: found {found:?}, allowed true or false");
            Err(Refusal::bad_input(Some("candidates".to_owned()), detail))
        }
    }
}

pub(super) async fn release_lease(State(api): Api, Path(id): Path<String>) -> JsonResult<impl Serialize> {
    Ok(Json(api.service.release_lease(segment("lease", &id)?).await?))
}

/// The optional body of `POST /v1/leases/{id}/renew`.
#[derive(Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub(super) struct Renewal {
    /// The new time to live, from this call; defaults to `transfer.lease_ttl`.
    ttl_ms: Option<u64>,
}

pub(super) async fn renew_lease(
    State(api): Api,
    Path(id): Path<String>,
    request: Request,
) -> JsonResult<impl Serialize> {
    let id = segment("lease", &id)?;
    let Renewal { ttl_ms } = optional_json(&api, request).await?;
    Ok(Json(api.service.renew_lease(id, ttl_ms).await?))
}

pub(super) async fn cancel_request(State(api): Api, Path(id): Path<String>) -> JsonResult<impl Serialize> {
    Ok(Json(api.service.cancel_request(segment("request_id", &id)?).await?))
}

pub(super) async fn request(State(api): Api, Path(id): Path<String>) -> JsonResult<impl Serialize> {
    Ok(Json(api.service.request(&id).await?))
}

pub(super) async fn transfer(State(api): Api, request: Request) -> Result<Response, Refusal> {
    let request: TransferRequest = large_json(&api, request).await?;
    at_most("blocks", request.blocks.len(), api.server.limits.blocks)?;
    Ok(match api.service.transfer(request).await? {
        TransferAnswer::Ended(report) => Json(report).into_response(),
        TransferAnswer::Taken(chunk) => (StatusCode::ACCEPTED, Json(chunk)).into_response(),
    })
}

pub(super) async fn transfer_report(State(api): Api, Path(id): Path<String>) -> JsonResult<impl Serialize> {
    Ok(Json(api.service.transfer_report(segment("id", &id)?).await?))
}

pub(super) async fn samples(State(api): Api, request: Request) -> JsonResult<impl Serialize> {
    let samples: Vec<SampleReport> = large_json(&api, request).await?;
    at_most("samples", samples.len(), api.server.limits.samples)?;
    Ok(Json(api.service.samples(samples).await?))
}

pub(super) async fn capacity(State(api): Api, request: Request) -> JsonResult<impl Serialize> {
    let report: CapacityReport = json(&api, request).await?;
    at_most("adopted", report.adopted.as_ref().map_or(0, Vec::len), api.server.limits.samples)?;
    Ok(Json(api.service.capacity(report).await?))
}

pub(super) async fn drain(State(api): Api) -> JsonResult<impl Serialize> {
    Ok(Json(api.service.drain(true).await?))
}

pub(super) async fn undrain(State(api): Api) -> JsonResult<impl Serialize> {
    Ok(Json(api.service.drain(false).await?))
}

pub(super) async fn set_faults(State(api): Api, request: Request) -> JsonResult<impl Serialize> {
    let body: serde_json::Value = json(&api, request).await?;
    Ok(Json(api.service.set_faults(body).await?))
}

pub(super) async fn set_override(State(api): Api, request: Request) -> JsonResult<impl Serialize> {
    let request: OverrideRequest = json(&api, request).await?;
    Ok(Json(api.service.set_override(request).await?))
}

/// The query of `DELETE /v1/overrides`.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct OverrideQuery {
    target: String,
}

pub(super) async fn withdraw_override(State(api): Api, uri: Uri) -> JsonResult<impl Serialize> {
    let OverrideQuery { target } = query(&uri)?;
    Ok(Json(api.service.withdraw_override(&target).await?))
}

pub(super) async fn overrides(State(api): Api) -> JsonResult<impl Serialize> {
    Ok(Json(api.service.overrides().await?))
}

pub(super) async fn status(State(api): Api) -> JsonResult<impl Serialize> {
    Ok(Json(api.service.status().await?))
}

pub(super) async fn members(State(api): Api) -> JsonResult<impl Serialize> {
    Ok(Json(api.service.members().await?))
}

pub(super) async fn classes(State(api): Api) -> JsonResult<impl Serialize> {
    Ok(Json(api.service.classes()?))
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct Forwarding {
    /// An agent without a gateway asks one of its mesh.
    forward: bool,
}

pub(super) async fn engines(State(api): Api, uri: Uri) -> JsonResult<impl Serialize> {
    let Forwarding { forward } = query(&uri)?;
    Ok(Json(api.service.call_gateway(GatewayCall::Engines, forward).await?))
}

pub(super) async fn add_engine(State(api): Api, request: Request) -> JsonResult<impl Serialize> {
    Ok(Json(api.service.add_engine(json(&api, request).await?).await?))
}

pub(super) async fn remove_engine(State(api): Api, Path(name): Path<String>) -> JsonResult<impl Serialize> {
    let name = api.service.remove_engine(&name)?;
    Ok(Json(Done { changed: true, detail: format!("engine {name} gets no new requests") }))
}

pub(super) async fn checks(State(api): Api, uri: Uri) -> JsonResult<impl Serialize> {
    let query: CheckQuery = query(&uri)?;
    let forward = query.forward;
    Ok(Json(api.service.call_gateway(GatewayCall::CheckReport(query), forward).await?))
}

pub(super) async fn order_checks(State(api): Api, request: Request) -> JsonResult<impl Serialize> {
    let Forwarding { forward } = query(request.uri())?;
    let call = GatewayCall::OrderChecks(optional_json(&api, request).await?);
    Ok(Json(api.service.call_gateway(call, forward).await?))
}

pub(super) async fn paths(State(api): Api) -> JsonResult<impl Serialize> {
    Ok(Json(api.service.paths().await?))
}

pub(super) async fn leases(State(api): Api) -> JsonResult<impl Serialize> {
    Ok(Json(api.service.leases().await?))
}

pub(super) async fn records(State(api): Api) -> JsonResult<impl Serialize> {
    Ok(Json(api.service.records().await?))
}

/// The query of `GET /v1/decisions`.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct DecisionQuery {
    class: Option<WorkloadName>,
    outcome: Option<Outcome>,
    since: Option<u64>,
    limit: Option<usize>,
}

pub(super) fn decision_filter(uri: &Uri) -> Result<DecisionFilter, Refusal> {
    let DecisionQuery { class, outcome, since, limit } = query(uri)?;
    let limit = limit.unwrap_or(DECISIONS);
    if !(1..=MAX_DECISIONS).contains(&limit) {
        return Err(Refusal::bad_input(
            Some("limit".to_owned()),
            format!("limit: found {limit}, allowed 1 to {MAX_DECISIONS}"),
        ));
    }
    Ok(DecisionFilter { class, outcome, since, limit })
}

pub(super) async fn decisions(State(api): Api, uri: Uri) -> Result<Response, Refusal> {
    let found = api.service.decisions(decision_filter(&uri)?).await?;
    let mut text = String::with_capacity(found.iter().map(|record| record.len() + 1).sum::<usize>() + 2);
    text.push('[');
    for (index, record) in found.iter().enumerate() {
        if index > 0 {
            text.push(',');
        }
        text.push_str(record);
    }
    text.push(']');
    Ok(raw_json(text))
}

pub(super) async fn decision(State(api): Api, Path(id): Path<String>) -> Result<Response, Refusal> {
    let id: DecisionId = segment("id", &id)?;
    Ok(raw_json(api.service.decision(id.to_string()).await?))
}

/// A response from already serialised JSON, without copying it.
fn raw_json(text: impl Into<Body>) -> Response {
    ([(CONTENT_TYPE, "application/json")], text.into()).into_response()
}
