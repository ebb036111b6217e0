//! Determines whether an engine has aborted a response, and whether an operator ordered the abort.

use std::sync::{Arc, PoisonError};
use std::time::Duration;

use seam_engines::aborts::LastToken;
use seam_router::EngineId;
use tokio::time::sleep;

use super::state::Gateway;
use super::tokenizer::Tokenizer;

/// The maximum number of tokens that are remembered as normal ends of a response. It allows four for each of 4,096
/// engines.
const MAX_END_TOKENS: usize = 16_384;
const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// Whether a response of `engine` that ends with this token was aborted. Without evidence of an abort, the response
/// counts as complete.
pub(super) async fn is_cut_short(tokenizer: Tokenizer<'_>, engine: EngineId, last: &LastToken) -> bool {
    let known = &tokenizer.gateway.end_tokens;
    if known.read().unwrap_or_else(PoisonError::into_inner).contains(&(engine, last.id)) {
        return false;
    }
    let tokenizer = &tokenizer;
    let text = tokenizer.with_any_engine(|engine| async move { tokenizer.text_of(&engine, &[last.id]).await });
    let warn =
        |why: &String| tracing::warn!(request_id = tokenizer.attempt, why, "cannot tell whether a response is whole");
    let Ok(text) = text.await.inspect_err(warn) else { return false };
    if last.is_ordinary(&text) {
        return true;
    }
    let mut known = known.write().unwrap_or_else(PoisonError::into_inner);
    known.insert((engine, last.id));
    if known.len() > MAX_END_TOKENS && known.pop_first().is_some() {
        tokenizer.gateway.cores.metrics.dropped("gateway_end_tokens");
    }
    false
}

/// Returns whether the abort of a stream concerns only its own engine, in which case a retry would succeed. Waits until
/// the router can tell. The caller must already have reported the abort to the router.
pub(super) async fn is_isolated(gateway: Arc<Gateway>, request: u64) -> bool {
    loop {
        match gateway.cores.router.read_router(|router| router.is_abort_isolated(request)) {
            Some(is_isolated) => return is_isolated,
            None => sleep(POLL_INTERVAL).await,
        }
    }
}
