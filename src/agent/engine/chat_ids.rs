//! Finds out whether an engine takes token ids as the prompt of a chat, before a stream depends on it. No status route
//! shows that, so the engine is asked for one token.

use std::time::Duration;

use http_body_util::Full;
use hyper::Method;
use hyper::header::CONTENT_TYPE;
use serde_json::{Value, json};

use super::MAX_RESPONSE_BYTES;
use crate::agent::http::{self, EngineClient};
use crate::cores::routing::Route;
use crate::engines::copy_prompt::REQUEST_ID_PREFIX;
use crate::engines::{Credentials, EngineKind, EngineStatus, Version};

const TIMEOUT: Duration = Duration::from_secs(15);
/// Every vocabulary has these tokens, and no chat template renders them.
const IDS: [u32; 3] = [100, 101, 102];

/// What an engine of this kind and version may have been started without.
fn remedy(status: &EngineStatus) -> Option<&'static str> {
    let (since, _) = EngineKind::from_name(&status.kind)?.adapter().token_streams.chat_ids_flag?;
    (Version::parse(&status.version)? >= since).then(|| status.chat_ids_remedy())?
}

/// Whether its poller sends this engine the request of [`ask`].
pub(crate) fn is_asked(status: &EngineStatus) -> bool {
    !status.state.is_down() && !status.models.is_empty() && remedy(status).is_some()
}

/// What an engine that ignores the ids cannot do, and the remedy.
pub(crate) fn problem(status: &EngineStatus) -> Option<String> {
    if !status.ignores_chat_ids {
        return None;
    }
    let remedy = remedy(status)?;
    Some(format!("it cannot continue a chat that has tools or is still reasoning; start it with {remedy}"))
}

/// A request that resolves to whether the engine ignores the ids, or to `None` if that is worth asking again. There is
/// no request if its version always takes them.
pub(crate) fn ask(
    url: &str,
    credentials: &Credentials,
    status: &EngineStatus,
) -> Option<impl Future<Output = Option<bool>> + use<>> {
    // Only an engine for which there is a remedy is asked.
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
        // An engine that rejects the request serves no chats.
        let ignores = response.get("prompt_token_ids").is_some_and(|ids| ids.is_array() && *ids != json!(IDS));
        (!matches!(status.as_u16(), 408 | 429 | 500 | 502..=504)).then_some(ignores)
    })
}
