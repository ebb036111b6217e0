//! Serves the console's web page and the API calls that it makes.

use std::sync::Arc;

use axum::Json;
use axum::extract::{Path, Request, State};
use axum::http::Uri;
use axum::http::header::{CACHE_CONTROL, CONTENT_SECURITY_POLICY, CONTENT_TYPE, REFERRER_POLICY};
use axum::response::{Html, IntoResponse, Response};
use seam_findings::pairs::Pairs;
use seam_findings::traffic::{MAX_MINUTES, MeshTraffic, Sort, TrafficQuery};
use seam_findings::why::Explanation;
use seam_findings::{Decisions, Ordered, Paths, Why};
use seam_types::model::{NodeName, WorkloadName};
use serde::Deserialize;

use super::body::{json, query};
use super::handlers::decision_filter;
use super::problem::Refusal;
use super::state::ApiState;
use crate::service::ServiceError;
use crate::service::evacuation::Evacuation;

type Api = State<Arc<ApiState>>;

const PAGE: &str = include_str!("console/page.html");
const STYLE: &str = include_str!("console/page.css");
const SCRIPT: &str = concat!(
    include_str!("console/parts.js"),
    include_str!("console/grid.js"),
    include_str!("console/matrix.js"),
    include_str!("console/pairs.js"),
    include_str!("console/hour.js"),
    include_str!("console/acts.js"),
    include_str!("console/charts.js"),
    include_str!("console/engines.js"),
    include_str!("console/requests.js"),
    include_str!("console/targets.js"),
    include_str!("console/traffic.js"),
    include_str!("console/page.js"),
);
const RUNBOOKS: &str = include_str!("../../../docs/alerts.md");

/// Serves the console's page. It contains no mesh data, so it needs no token. Its content security policy allows only
/// its own script, connections only to this agent, and no framing.
pub(super) async fn page() -> Result<Response, Refusal> {
    let mut bytes = [0; 16];
    getrandom::fill(&mut bytes)
        .map_err(|error| ServiceError::Conflict(format!("failed to generate a nonce: {error}")))?;
    let nonce = format!("{:032x}", u128::from_le_bytes(bytes));
    let policy = format!(
        "default-src 'none'; script-src 'nonce-{nonce}'; style-src 'nonce-{nonce}'; connect-src 'self'; \
         img-src data:; base-uri 'none'; form-action 'none'; frame-ancestors 'none'"
    );
    let parts = format!(
        "<style nonce=\"{nonce}\">\n{STYLE}</style>\n\
         <script type=\"module\" nonce=\"{nonce}\">\n{SCRIPT}</script>\n</head>"
    );
    let headers = [(CONTENT_SECURITY_POLICY, &*policy), (CACHE_CONTROL, "no-store"), (REFERRER_POLICY, "same-origin")];
    Ok((headers, Html(PAGE.replacen("</head>", &parts, 1))).into_response())
}

pub(super) async fn overview(State(api): Api) -> Result<impl IntoResponse, Refusal> {
    Ok(([(CONTENT_TYPE, "application/json")], api.service.overview().await?.json.to_string()))
}

/// The query of `GET /v1/mesh/paths` and `GET /v1/mesh/pairs`.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct PathsQuery {
    from: Option<NodeName>,
    to: Option<NodeName>,
}

pub(super) async fn paths(State(api): Api, uri: Uri) -> Result<Json<Paths>, Refusal> {
    let PathsQuery { from, to } = query(&uri)?;
    Ok(Json(api.service.all_paths(from, to).await?))
}

pub(super) async fn pairs(State(api): Api, uri: Uri) -> Result<Json<Pairs>, Refusal> {
    let PathsQuery { from, to } = query(&uri)?;
    Ok(Json(api.service.pairs(from, to).await?))
}

pub(super) async fn decisions(State(api): Api, uri: Uri) -> Result<Json<Decisions>, Refusal> {
    Ok(Json(api.service.all_decisions(decision_filter(&uri)?).await?))
}

/// The query of `GET /v1/mesh/traffic`.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct TrafficParameters {
    model: Option<String>,
    class: Option<WorkloadName>,
    minutes: Option<u64>,
    #[serde(default)]
    sort: Sort,
}

pub(super) async fn traffic(State(api): Api, uri: Uri) -> Result<Json<MeshTraffic>, Refusal> {
    let TrafficParameters { model, class, minutes, sort } = query(&uri)?;
    Ok(Json(api.service.traffic(TrafficQuery { model, class, minutes: minutes.unwrap_or(MAX_MINUTES), sort }).await?))
}

/// The query of `GET /v1/mesh/why`. The id is a query parameter because browsers would rewrite some ids in a URL path.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct WhyQuery {
    id: String,
}

pub(super) async fn why(State(api): Api, uri: Uri) -> Result<Json<Why>, Refusal> {
    let WhyQuery { id } = query(&uri)?;
    let found = api.service.request(id.trim()).await?;
    Explanation::of(id.trim(), &found).map(|it| Json(it.into_why())).map_err(Refusal::not_found)
}

pub(super) async fn order(State(api): Api, request: Request) -> Result<Json<Ordered>, Refusal> {
    Ok(Json(api.service.order(json(&api, request).await?).await?))
}

/// The body of `POST /v1/evacuations`.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct EvacuationRequest {
    host: Option<NodeName>,
}

pub(super) async fn evacuate(State(api): Api, request: Request) -> Result<Json<Evacuation>, Refusal> {
    let EvacuationRequest { host } = json(&api, request).await?;
    Ok(Json(api.service.evacuate(host).await?))
}

pub(super) async fn runbook(Path(alert): Path<String>) -> Result<&'static str, Refusal> {
    runbook_of(&alert).ok_or_else(|| Refusal::not_found("no alert has this name; alert names look like SeamPathGray"))
}

/// An alert's runbook: the text under its heading in docs/alerts.md.
fn runbook_of(alert: &str) -> Option<&'static str> {
    let (_, from) = RUNBOOKS.split_once(&format!("\n### {alert}\n"))?;
    from.split("\n#").next().map(str::trim)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_alert_that_a_finding_or_a_rule_names_has_a_runbook() {
        let named = [
            include_str!("../../findings/findings.rs"),
            include_str!("../../../testbed/monitoring/prometheus/alerts.yml"),
        ];
        let words = named.iter().flat_map(|text| text.split(|letter: char| !letter.is_ascii_alphanumeric()));
        let alerts: Vec<&str> = words.filter(|word| word.len() > 4 && word.starts_with("Seam")).collect();
        assert!(alerts.len() > 30);
        for alert in alerts {
            assert!(runbook_of(alert).is_some_and(|text| text.len() > 80), "{alert}");
        }
    }
}
