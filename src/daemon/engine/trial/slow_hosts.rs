//! Sends trial requests to this host's idle engines while its own policy avoids the host as slow.

use std::sync::Arc;

use futures_util::future::join_all;
use seam_config::Config;
use seam_engines::{EngineKind, State};
use tokio::sync::watch;

use super::{INTERVAL, Trial};
use crate::actors::handles::Cores;
use crate::engine::hosted::HostedEngines;
use crate::http::EngineClient;

/// Periodically sends the trial requests that are due. Never returns.
pub(crate) async fn run(cores: Arc<Cores>, hosted: Arc<HostedEngines>, config: watch::Receiver<Arc<Config>>) {
    let pool = EngineClient::default();
    loop {
        tokio::time::sleep(INTERVAL).await;
        let config = config.borrow().clone();
        join_all(due(&cores, &hosted, &config).await.iter().map(|trial| trial.send(&pool))).await;
    }
}

async fn due(cores: &Cores, hosted: &HostedEngines, config: &Config) -> Vec<Trial> {
    let Some(policy) = cores.policy.get() else { return Vec::new() };
    let report = hosted.report();
    let idle = config.hosted_engines().into_iter().zip(report.engines()).filter_map(|(spec, engine)| {
        let status = &engine.status;
        let is_idle = status.state == State::Up && !status.draining && status.load.requests() == 0;
        let can_be_timed = is_idle && status.serves_aggregated() && status.load.token_time_ms.is_some();
        if !can_be_timed {
            return None;
        }
        let model = status.models.first()?;
        Some(Trial {
            url: spec.entry.url.to_string(),
            credentials: engine.credentials.clone(),
            kind: EngineKind::from_name(&status.kind),
            model: model.id.clone(),
            rank: None,
        })
    });
    let idle: Vec<Trial> = idle.collect();
    let is_slow = !idle.is_empty() && matches!(policy.read(|core, _| core.own_engine_is_slow()).await, Ok(Some(true)));
    if is_slow { idle } else { Vec::new() }
}
