//! A few tokens of the agent's own from an engine that is passed over for its pace. It gets no requests, so that nothing
//! else would show whether it is still slow, and clients would have to find that out.

use std::sync::Arc;
use std::time::Duration;

use http_body_util::Full;
use hyper::Method;
use hyper::header::CONTENT_TYPE;
use tokio::sync::watch;

use super::MAX_ANSWER;
use crate::agent::links::Links;
use crate::agent::serve::http::{self, Engines};
use crate::config::Config;
use crate::engine::State;
use crate::gateway::Route;

/// The pause between two trials: well within the time for which a token's time holds.
const PAUSE: Duration = Duration::from_secs(5);
/// How long one may take.
const PATIENCE: Duration = Duration::from_secs(20);
/// Tokens of one: enough for a time of their own.
const TOKENS: u32 = 8;

/// Tries the engine whenever it is slow and idle, for as long as it is polled. Its metrics have the result.
pub(super) async fn keep(links: &Links, config: &watch::Receiver<Arc<Config>>) {
    let engines = Engines::default();
    loop {
        tokio::time::sleep(PAUSE).await;
        let config = config.borrow().clone();
        let (Some(link), Some(engine), Some(policy)) = (links.engine.get(), &config.engine, links.policy.get()) else {
            continue;
        };
        let card = link.card.borrow().clone();
        let is_idle = card.state == State::Up && !card.draining && card.load.running == 0 && card.load.waiting == 0;
        let Some(model) =
            card.models.first().filter(|_| is_idle && card.serves_alone() && card.load.token_time_ms.is_some())
        else {
            continue;
        };
        if !matches!(policy.read(|core, _| core.own_engine_is_slow()).await, Ok(Some(true))) {
            continue;
        }
        let body = serde_json::json!({"model": model.id, "prompt": "1 2 3", "max_tokens": TOKENS, "ignore_eos": true});
        let url = format!("{}{}", engine.url, Route::Completions.path());
        let request = http::request(Method::POST, &url, card.key.as_ref())
            .header(CONTENT_TYPE, "application/json")
            .header("x-request-id", format!("seam-trial-{}", links.clock.now().wall_ms))
            .body(Full::from(body.to_string().into_bytes()));
        let answer = http::ask((&engines, card.ca.as_ref()), request, MAX_ANSWER, PATIENCE).await;
        let answer = answer.map_or_else(|error| error.to_string(), |(status, _)| status.to_string());
        tracing::debug!(answer, "the engine is slower than its pool, and was tried");
    }
}
