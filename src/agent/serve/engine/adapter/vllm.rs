//! vLLM: `/health`, `/metrics` and `/version`. It reports neither its role nor its connector.

use super::super::Reach;
use super::super::client::{StatusClient, StatusError};
use super::{Detected, Polled, Settings, Target, bootstrap, models};
use crate::agent::serve::http;
use crate::config::LocalEngineKind;
use crate::engine::{Connector, Health, vllm};
use crate::model::Role;

pub(super) async fn detect(client: &StatusClient<'_>) -> Option<Detected> {
    let (metrics, version) = tokio::join!(client.get("/metrics"), client.get("/version"));
    let is_vllm = metrics.is_ok_and(|body| vllm::figures(&String::from_utf8_lossy(&body)).is_some())
        || version.is_ok_and(|body| vllm::version(&body).is_some());
    is_vllm.then_some(Detected { kind: LocalEngineKind::Vllm, role: None })
}

pub(super) async fn poll(target: &Target<'_>, settings: &mut Settings) -> Polled {
    let client = &target.client;
    let (health, metrics, models) = tokio::join!(client.get("/health"), client.get("/metrics"), models(client));
    let health = match (health, &metrics) {
        // A gateway passes the health check too.
        (_, Err(StatusError::IsGateway)) => StatusError::IsGateway.into(),
        (Err(error), _) => error.into(),
        (Ok(_), _) => read_settings(target, settings).await.err().unwrap_or(Health::Well),
    };
    let metrics = metrics.unwrap_or_default();
    let metrics = String::from_utf8_lossy(&metrics);
    settings.facts.extend(vllm::facts(&metrics));
    // Only the NIXL connectors show in the metrics, so their absence says nothing about another one.
    let expects_nixl = target.engine.effective_connector().is_nixl();
    let figures = vllm::figures(&metrics).map(|all| vllm::Figures { keeps_kv: all.keeps_kv && expects_nixl, ..all });
    Polled { health, figures, models }
}

async fn read_settings(target: &Target<'_>, settings: &mut Settings) -> Result<(), Health> {
    if target.refresh_settings {
        match target.client.get("/version").await {
            Ok(body) => settings.facts.extend(vllm::version(&body).map(|version| ("version".to_owned(), version))),
            Err(error @ StatusError::NoResponse(..)) => return Err(error.into()),
            // A proxy in front of the engine may not forward this route.
            Err(_) => _ = settings.facts.remove("version"),
        }
    }
    match target.engine.effective_connector() {
        Connector::Mooncake if target.config.has_role(Role::Prefill) => read_mooncake_ranks(target, settings).await,
        Connector::Mooncake
        | Connector::Nixl
        | Connector::NixlPush
        | Connector::SharedCache
        | Connector::Sglang
        | Connector::Unknown => Ok(()),
    }
}

/// On every poll, because the ranks get new ids when the engine restarts.
async fn read_mooncake_ranks(target: &Target<'_>, settings: &mut Settings) -> Result<(), Health> {
    let Some((host, port)) = bootstrap(target.config, target.engine, settings) else { return Ok(()) };
    // The bootstrap server speaks plain HTTP, so it must not get the engine's key.
    let client = StatusClient { reach: &Reach::default(), base_url: http::origin(&host, port), ..target.client };
    let ranks = vllm::ranks(&client.get("/query").await.map_err(|error| error.health(" (engine.bootstrap)"))?);
    if ranks.is_empty() {
        return Err(Health::Broken(format!("GET {}/query names no engine", client.base_url)));
    }
    settings.ranks = ranks;
    Ok(())
}
