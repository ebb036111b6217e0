//! Chooses the engines that get a trial request, every few seconds.

use std::sync::Arc;

use futures_util::future::join_all;
use tokio::sync::watch;

use super::{INTERVAL, Trial};
use crate::agent::actors::handles::Cores;
use crate::agent::engine::hosted::HostedEngines;
use crate::agent::http::EngineClient;
use crate::cores::routing::Input;
use crate::engines::{EngineKind, State};
use crate::io::config::AgentConfig;

/// Sends trial requests to the endpoints that this agent's policy or router avoids; never returns. The trials refresh
/// the time per token in the engines' metrics.
pub(crate) async fn run(
    cores: Arc<Cores>,
    hosted: Option<Arc<HostedEngines>>,
    config: watch::Receiver<Arc<AgentConfig>>,
) {
    let pool = EngineClient::default();
    loop {
        tokio::time::sleep(INTERVAL).await;
        let config = config.borrow().clone();
        let own = of_hosted(&cores, hosted.as_deref(), &config).await;
        let mut trials = Vec::from_iter(own.into_iter().map(|trial| (None, trial)));
        if config.gateway.is_some() {
            trials.extend(cores.router.read(|fleet, _| fleet.ranks_to_try()).into_iter().map(
                |(endpoint, engine, rank, model)| {
                    let rank = engine.kind.map(|kind: EngineKind| kind.adapter().rank_selector).zip(rank);
                    (
                        Some(endpoint),
                        Trial {
                            kind: engine.kind,
                            url: engine.url.clone(),
                            credentials: engine.credentials.clone(),
                            model,
                            rank,
                        },
                    )
                },
            ));
        }
        join_all(trials.iter().map(|(endpoint, trial)| async {
            if let Some((endpoint, is_answered)) = endpoint.zip(trial.send(&pool).await) {
                cores.router.report(Input::Trial { endpoint, is_answered });
            }
        }))
        .await;
    }
}

/// A trial for each idle hosted engine, if the policy avoids this host as slow.
async fn of_hosted(cores: &Cores, hosted: Option<&HostedEngines>, config: &AgentConfig) -> Vec<Trial> {
    let (Some(hosted), Some(policy)) = (hosted, cores.policy.get()) else { return Vec::new() };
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
            kind: EngineKind::from_name(&status.kind),
            model: model.id.clone(),
            rank: None,
        })
    });
    let idle: Vec<Trial> = idle.collect();
    let is_slow = !idle.is_empty() && matches!(policy.read(|core, _| core.own_engine_is_slow()).await, Ok(Some(true)));
    if is_slow { idle } else { Vec::new() }
}
