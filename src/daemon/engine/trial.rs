//! Sends the output check's prompt from an engine's watcher, without a gateway. The output is not graded. The request
//! only refreshes the metrics of an engine that looks stuck or slow, because such an engine gets no traffic that would
//! refresh them.

pub(crate) mod slow_hosts;

use std::sync::Arc;
use std::time::Duration;

use http_body_util::Full;
use hyper::Method;
use hyper::header::CONTENT_TYPE;
use seam_engines::adapter::RankSelector;
use seam_engines::copy_prompt::{CopyPrompt, PromptKind, REQUEST_ID_PREFIX};
use seam_engines::{Credentials, EngineKind};
use seam_router::Route;

use super::limits::MAX_RESPONSE_BYTES;
use crate::http::{self, EngineClient, NoResponse};

/// The interval between trials. It is well below the time for which a measured time per token stays valid, so that the
/// measurement does not expire between two trials.
const INTERVAL: Duration = Duration::from_secs(5);
const TIMEOUT: Duration = Duration::from_secs(15);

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
                // Give up after any failure other than a timeout. An engine that rejects trials, such as one for
                // embeddings, is then judged by its metrics alone.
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
        let seed = getrandom::u64().unwrap_or_default();
        let mut request = http::request(Method::POST, &url, self.credentials.key.as_ref())
            .header(CONTENT_TYPE, "application/json")
            .header("x-request-id", format!("{REQUEST_ID_PREFIX}{seed:016x}"));
        let mut body = CopyPrompt::new(PromptKind::Short, seed, u64::MAX).body(&self.model, self.kind);
        // Do not ask for a stream, because a stream has status 200 even if it fails.
        body.as_object_mut().and_then(|body| body.remove("stream"));
        match (self.rank, body.as_object_mut()) {
            (Some((RankSelector::Header(name), rank)), _) => request = request.header(name, rank),
            (Some((RankSelector::BodyField(name), rank)), Some(body)) => _ = body.insert(name.to_owned(), rank.into()),
            _ => {}
        }
        let request = request.body(Full::from(body.to_string().into_bytes()));
        let response = http::fetch((pool, &self.credentials), request, MAX_RESPONSE_BYTES, TIMEOUT).await;
        let result = response.as_ref().map_or_else(ToString::to_string, |(status, _)| status.to_string());
        tracing::debug!(url, result, "sent a trial request");
        match response {
            Ok((status, _)) => status.is_success().then_some(true),
            Err(error) => matches!(error, NoResponse::Late(_)).then_some(false),
        }
    }
}
