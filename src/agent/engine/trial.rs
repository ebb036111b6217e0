//! Asks an engine that is avoided as slow, silent or stuck for a few tokens. It gets no requests, so without these only
//! a client could find out that it has recovered.

use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use http_body_util::Full;
use hyper::Method;
use hyper::header::CONTENT_TYPE;
use tokio::sync::watch;

use super::MAX_RESPONSE_BYTES;
use crate::agent::clock::wall_ms;
use crate::agent::http::{self, Engines, NoAnswer};
use crate::agent::links::Links;
use crate::cores::routing::{Input, Route};
use crate::engines::adapter::RankSelector;
use crate::engines::{Credentials, EngineKind, State};
use crate::io::config::AgentConfig;

/// Well below the time for which a token time stays valid.
const INTERVAL: Duration = Duration::from_secs(5);
const TIMEOUT: Duration = Duration::from_secs(15);
/// Enough for a token time of their own.
const TOKENS: u32 = 8;

pub(super) struct Trial {
    pub(super) url: String,
    pub(super) credentials: Credentials,
    pub(super) model: String,
    pub(super) rank: Option<(RankSelector, u32)>,
}

/// Tries the endpoints that this agent's policy or its router avoids; never returns. The speed shows in the engines'
/// metrics.
pub(crate) async fn run(links: Arc<Links>, config: watch::Receiver<Arc<AgentConfig>>) {
    let pool = Engines::default();
    loop {
        tokio::time::sleep(INTERVAL).await;
        let config = config.borrow().clone();
        let mut trials = Vec::from_iter(hosted(&links, &config).await.into_iter().map(|trial| (None, trial)));
        if links.gateway.get().is_some() {
            trials.extend(links.router.read(|fleet, _| fleet.ranks_to_try()).into_iter().map(
                |(endpoint, engine, rank, model)| {
                    let rank = engine.kind.map(|kind: EngineKind| kind.adapter().rank_selector).zip(rank);
                    (
                        Some(endpoint),
                        Trial { url: engine.url.clone(), credentials: engine.credentials.clone(), model, rank },
                    )
                },
            ));
        }
        join_all(trials.iter().map(|(endpoint, trial)| async {
            if let Some((endpoint, is_answered)) = endpoint.zip(trial.send(&pool).await) {
                links.router.report(Input::Trial { endpoint, is_answered });
            }
        }))
        .await;
    }
}

async fn hosted(links: &Links, config: &AgentConfig) -> Vec<Trial> {
    let (Some(hosted), Some(policy)) = (links.hosted.get(), links.policy.get()) else { return Vec::new() };
    let report = hosted.report();
    let idle = config.hosted_engines().into_iter().zip(report.engines()).filter_map(|(spec, engine)| {
        let status = &engine.status;
        let is_idle = status.state == State::Up && !status.draining && status.load.requests() == 0;
        let model = status
            .models
            .first()
            .filter(|_| is_idle && status.serves_aggregated() && status.load.token_time_ms.is_some())?;
        Some(Trial {
            url: spec.entry.url.to_string(),
            credentials: engine.credentials.clone(),
            model: model.id.clone(),
            rank: None,
        })
    });
    let idle: Vec<Trial> = idle.collect();
    let is_slow = !idle.is_empty() && matches!(policy.read(|core, _| core.own_engine_is_slow()).await, Ok(Some(true)));
    if is_slow { idle } else { Vec::new() }
}

impl Trial {
    /// Sends it until it does not time out. Returns whether it has succeeded.
    pub(super) async fn until_response(self, pool: Arc<Engines>) -> bool {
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

    /// Whether it was answered in time; `None` if it failed in another way.
    async fn send(&self, pool: &Engines) -> Option<bool> {
        let url = format!("{}{}", self.url, Route::Completions.path());
        let mut request = http::request(Method::POST, &url, self.credentials.key.as_ref())
            .header(CONTENT_TYPE, "application/json")
            .header("x-request-id", format!("seam-trial-{}-{}", wall_ms(), self.rank.map_or(0, |(_, rank)| rank)));
        let mut body =
            serde_json::json!({"model": self.model, "prompt": "1 2 3", "max_tokens": TOKENS, "ignore_eos": true});
        match (self.rank, body.as_object_mut()) {
            (Some((RankSelector::Header(name), rank)), _) => request = request.header(name, rank),
            (Some((RankSelector::BodyField(name), rank)), Some(body)) => _ = body.insert(name.to_owned(), rank.into()),
            _ => {}
        }
        let request = request.body(Full::from(body.to_string().into_bytes()));
        let response = http::ask((pool, self.credentials.ca.as_ref()), request, MAX_RESPONSE_BYTES, TIMEOUT).await;
        let result = response.as_ref().map_or_else(ToString::to_string, |(status, _)| status.to_string());
        tracing::debug!(url, result, "sent a trial request");
        match response {
            Ok((status, _)) => status.is_success().then_some(true),
            Err(error) => matches!(error, NoAnswer::Late(_)).then_some(false),
        }
    }
}
