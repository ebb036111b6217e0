//! Finds out whether an engine accepts token ids as the prompt of a chat request, before the gateway relies on that to
//! resume a stream. No status route shows this, so the engine is sent a test request for one token.

use std::time::Duration;

use http_body_util::Full;
use hyper::Method;
use hyper::header::CONTENT_TYPE;
use seam_engines::copy_prompt::REQUEST_ID_PREFIX;
use seam_engines::{Credentials, EngineKind, EngineStatus, Version};
use seam_router::Route;
use serde_json::{Value, json};

use super::limits::MAX_RESPONSE_BYTES;
use crate::http::{self, EngineClient};

const TIMEOUT: Duration = Duration::from_secs(15);
/// The token ids of the test prompt. Every vocabulary has them, and no chat template produces them.
const IDS: [u32; 3] = [100, 101, 102];

/// The launch option that an engine of this kind and version needs in order to accept the ids, if it needs one.
fn remedy(status: &EngineStatus) -> Option<&'static str> {
    let (since, _) = EngineKind::from_name(&status.kind)?.adapter().token_streams.chat_ids_flag?;
    (Version::parse(&status.version)? >= since).then(|| status.chat_ids_remedy())?
}

/// Whether the poller sends this engine the test request that [`ask`] builds.
pub(crate) fn is_asked(status: &EngineStatus) -> bool {
    !status.state.is_down() && !status.models.is_empty() && remedy(status).is_some()
}

/// If the engine ignores the ids, returns a message that explains the consequence and the fix.
pub fn problem(status: &EngineStatus) -> Option<String> {
    if !status.ignores_chat_ids {
        return None;
    }
    let remedy = remedy(status)?;
    Some(format!("it cannot continue a chat that has tools or is still reasoning; start it with {remedy}"))
}

/// Builds the test request, or returns `None` if the engine's version always accepts the ids. The future resolves to
/// whether the engine ignores the ids, or to `None` if the test should be retried.
pub fn ask(
    url: &str,
    credentials: &Credentials,
    status: &EngineStatus,
) -> Option<impl Future<Output = Option<bool>> + use<>> {
    // Test only engines whose behaviour depends on a launch option.
    remedy(status)?;
    let model = &status.models.first()?.id;
    let body = json!({
        "model": model, "messages": [{"role": "user", "content": "Hi"}], "max_tokens": 1, "return_token_ids": true,
        "kv_transfer_params": {"prompt_token_ids": IDS},
    });
    let request = http::request(Method::POST, &format!("{url}{}", Route::Chat.path()), credentials.key.as_ref())
        .header(CONTENT_TYPE, "application/json")
        .header("x-request-id", format!("{REQUEST_ID_PREFIX}{:016x}", getrandom::u64().unwrap_or_default()))
        .body(Full::from(body.to_string().into_bytes()));
    let credentials = credentials.clone();
    Some(async move {
        let pool = EngineClient::default();
        let (status, body) = http::fetch((&pool, &credentials), request, MAX_RESPONSE_BYTES, TIMEOUT).await.ok()?;
        let response: Value = serde_json::from_slice(&body).unwrap_or_default();
        // The engine ignores the ids if it returns other prompt token ids than those that were sent. A rejected request
        // does not count as ignoring the ids, because it means that the engine serves no chats at all.
        let ignores = response.get("prompt_token_ids").is_some_and(|ids| ids.is_array() && *ids != json!(IDS));
        (!matches!(status.as_u16(), 408 | 429 | 500 | 502..=504)).then_some(ignores)
    })
}
