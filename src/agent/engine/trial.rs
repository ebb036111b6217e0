//! Trial requests: active health checks that generate a few tokens on an engine that routing avoids as slow,
//! unresponsive or stuck. Such an engine gets no traffic, so its recovery would otherwise go unnoticed.

pub(crate) mod schedule;

use std::sync::Arc;
use std::time::Duration;

use http_body_util::Full;
use hyper::Method;
use hyper::header::CONTENT_TYPE;

use super::MAX_RESPONSE_BYTES;
use crate::agent::clock::wall_ms;
use crate::agent::http::{self, EngineClient, NoResponse};
use crate::cores::routing::Route;
use crate::engines::adapter::RankSelector;
use crate::engines::{Credentials, EngineKind};

/// The interval between trials, well below the time for which a measured time per token stays valid.
const INTERVAL: Duration = Duration::from_secs(5);
const TIMEOUT: Duration = Duration::from_secs(15);
/// Tokens generated per trial: enough to measure the time per token.
const TOKENS: u32 = 8;

pub(super) struct Trial {
    pub(super) url: String,
    pub(super) credentials: Credentials,
    pub(super) kind: Option<EngineKind>,
    pub(super) model: String,
    pub(super) rank: Option<(RankSelector, u32)>,
}

impl Trial {
    /// Sends the trial request, retrying after each timeout. Returns whether it succeeded.
    pub(super) async fn until_response(self, pool: Arc<EngineClient>) -> bool {
        loop {
            match self.send(&pool).await {
                Some(true) => return true,
                Some(false) => {}
                // An engine that rejects trials, such as one for embeddings, is judged by its metrics alone.
                None => {
                    tokio::time::sleep(INTERVAL).await;
                    return false;
                }
            }
        }
    }

    /// Sends the trial request once. Returns `Some(true)` on success, `Some(false)` on a timeout, and `None` on any
    /// other failure.
    async fn send(&self, pool: &EngineClient) -> Option<bool> {
        let url = format!("{}{}", self.url, Route::Completions.path());
        let mut request = http::request(Method::POST, &url, self.credentials.key.as_ref())
            .header(CONTENT_TYPE, "application/json")
            .header("x-request-id", format!("seam-trial-{}-{}", wall_ms(), self.rank.map_or(0, |(_, rank)| rank)));
        let mut body = serde_json::json!({"model": self.model, "prompt": "1 2 3", "max_tokens": TOKENS});
        if let Some(body) = body.as_object_mut().filter(|_| self.kind.is_some_and(|it| it.adapter().takes_ignore_eos)) {
            body.insert("ignore_eos".to_owned(), true.into());
        }
        match (self.rank, body.as_object_mut()) {
            (Some((RankSelector::Header(name), rank)), _) => request = request.header(name, rank),
            (Some((RankSelector::BodyField(name), rank)), Some(body)) => _ = body.insert(name.to_owned(), rank.into()),
            _ => {}
        }
        let request = request.body(Full::from(body.to_string().into_bytes()));
        let response = http::fetch((pool, self.credentials.ca.as_ref()), request, MAX_RESPONSE_BYTES, TIMEOUT).await;
        let result = response.as_ref().map_or_else(ToString::to_string, |(status, _)| status.to_string());
        tracing::debug!(url, result, "sent a trial request");
        match response {
            Ok((status, _)) => status.is_success().then_some(true),
            Err(error) => matches!(error, NoResponse::Late(_)).then_some(false),
        }
    }
}
