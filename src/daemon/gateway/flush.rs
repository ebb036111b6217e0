//! `POST /flush_cache`: empties the prefix caches of all engines, as benchmarks and trainers do between runs.

use std::time::Duration;

use axum::http::{HeaderMap, Method, StatusCode};
use axum::response::Response;
use futures_util::future::join_all;
use seam_router::{Contact, Input};
use serde_json::json;

use super::access::Trust;
use super::error::{GatewayError, json};
use super::pass_through::{PassThrough, no_engine};
use super::state::Gateway;
use super::workers;

const TIMEOUT: Duration = Duration::from_secs(30);

enum Flush {
    Done,
    /// The engine has no such route.
    Unsupported,
    Failed(String),
}

/// Flushes the caches of all engines. Succeeds if at least one engine has flushed its cache, and no engine that
/// supports flushing has failed.
pub(super) async fn flush_all(gateway: &Gateway, trust: Trust, headers: &HeaderMap) -> Result<Response, GatewayError> {
    workers::authorize(gateway, trust, headers)?;
    let router = &gateway.cores.router;
    let engines: Vec<_> = router.read(|fleet, _| fleet.engines.engines_up().map(|(id, it)| (id, it.clone())).collect());
    if engines.is_empty() {
        return Err(no_engine());
    }
    // The operator's token must not reach the engines.
    let no_headers = HeaderMap::new();
    let is_authenticated = trust == Trust::Operator || gateway.handle.access().keys.is_some();
    let headers = if is_authenticated { &no_headers } else { headers };
    let request = PassThrough { gateway, method: Method::POST, headers, is_authenticated, timeout: TIMEOUT };
    let results = join_all(engines.iter().map(|(_, engine)| flush(&request, engine))).await;

    let mut flushed = Vec::new();
    let mut unsupported = Vec::new();
    let mut failed = Vec::new();
    for ((id, engine), result) in engines.iter().zip(results) {
        match result {
            Flush::Done => {
                router.report(Input::CacheFlushed(*id));
                flushed.push(&engine.url);
            }
            Flush::Unsupported => unsupported.push(&engine.url),
            Flush::Failed(error) => failed.push(json!({"worker": engine.url, "error": error})),
        }
    }
    let (status, outcome) = match (failed.is_empty(), flushed.is_empty()) {
        (true, false) => (StatusCode::OK, "success"),
        (true, true) => (StatusCode::NOT_IMPLEMENTED, "unsupported"),
        (false, _) => (StatusCode::BAD_GATEWAY, "failure"),
    };
    Ok(json(status, &json!({"status": outcome, "successful": flushed, "unsupported": unsupported, "failed": failed})))
}

async fn flush(request: &PassThrough<'_>, engine: &Contact) -> Flush {
    let Some(kind) = engine.kind else { return Flush::Unsupported };
    match request.send(engine, kind.adapter().flush_route).await.map(|response| response.status()) {
        Ok(status) if status.is_success() => Flush::Done,
        Ok(StatusCode::NOT_FOUND | StatusCode::METHOD_NOT_ALLOWED) => Flush::Unsupported,
        Ok(status) => Flush::Failed(format!("the engine returned {status}")),
        Err(error) => Flush::Failed(error.message),
    }
}
