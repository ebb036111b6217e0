//! SGLang: `/ready`, `/v1/loads`, `/metrics` and `/server_info`.

use super::super::client::StatusClient;
use super::{Detected, Mode, Polled, Settings, Target, models};
use crate::config::LocalEngineKind;
use crate::engine::vllm::Figures;
use crate::engine::{Health, sglang};
use crate::model::Role;

pub(super) async fn detect(client: &StatusClient<'_>) -> Option<Detected> {
    let reported = sglang::settings(&client.get("/server_info").await.ok()?)?;
    Some(Detected { kind: LocalEngineKind::Sglang, role: reported.role })
}

pub(super) async fn poll(target: &Target<'_>, settings: &mut Settings) -> Polled {
    let (figures, mut models) = tokio::join!(read_load(target, settings), models(&target.client));
    models.iter_mut().flatten().for_each(sglang::name_adapter);
    match figures {
        Ok(figures) => Polled { health: Health::Well, figures: Some(figures), models },
        Err(health) => Polled { health, figures: None, models },
    }
}

async fn read_load(target: &Target<'_>, settings: &mut Settings) -> Result<Figures, Health> {
    let client = &target.client;
    // Not `/health`, which generates a token and takes at least a second.
    let (ready, loads, metrics) = tokio::join!(client.get("/ready"), client.get("/v1/loads"), client.get("/metrics"));
    ready?;
    let figures = sglang::figures(&loads?, &String::from_utf8_lossy(&metrics.unwrap_or_default()));
    let (figures, max_sessions) = figures.ok_or_else(|| not_sglang(client, "/v1/loads"))?;
    settings.max_sessions = Some(max_sessions).filter(|max| *max > 0);
    if target.refresh_settings {
        read_settings(target, settings).await?;
    }
    Ok(figures)
}

async fn read_settings(target: &Target<'_>, settings: &mut Settings) -> Result<(), Health> {
    let body = target.client.get("/server_info").await?;
    let reported = sglang::settings(&body).ok_or_else(|| not_sglang(&target.client, "/server_info"))?;
    if let Some(role) = reported.role.filter(|role| !target.config.has_role(*role)) {
        let mode = if role == Role::Prefill { "prefill" } else { "decode" };
        return Err(Health::Broken(format!("it runs in the mode {mode}, which node.roles does not name")));
    }
    *settings = Settings {
        facts: reported.facts,
        ranks: Vec::new(),
        mode: Some(reported.role.map_or(Mode::Aggregated, Mode::Only)),
        priority: Some(reported.priority),
        bootstrap_port: reported.bootstrap_port,
        max_prompt_tokens: reported.max_prompt_tokens,
        max_sessions: settings.max_sessions,
    };
    Ok(())
}

fn not_sglang(client: &StatusClient<'_>, path: &str) -> Health {
    Health::Broken(format!("GET {}{path}: the response is not that of SGLang 0.5 or later", client.base_url))
}
