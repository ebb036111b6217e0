//! A gateway and its own mock engines, in this process and on free loopback ports.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use anyhow::{Context, anyhow, bail};
use seam_config::source::ConfigSource;
use seam_daemon::Agent;
use seam_engines::State;
use seam_router::{EngineRole, EngineView};
use seam_tools::client::Client;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep_until};

use super::client::{ChatClient, Outcome};
use super::workload::{Conversation, MODEL, Phase};

pub(super) const ENGINES: usize = 4;
pub(super) const SLOW_ENGINE: &str = "engine-2";
pub(super) const KILLED_ENGINE: &str = "engine-3";
pub(super) const GARBLING_ENGINE: &str = "engine-4";
pub(super) const SLOWDOWN: f64 = 4.0;
const START_TIMEOUT: Duration = Duration::from_secs(15);

pub(super) struct Deployment {
    /// The OpenAI base URL, which ends in `/v1`.
    pub(super) base_url: String,
    pub(super) api_url: String,
    pub(super) api: Client,
    agent: Agent,
    engines: Vec<seam_mock::Engine>,
    chat: ChatClient,
    /// Requests of the current phase that have ended.
    finished: Arc<AtomicUsize>,
}

/// The measurements of one phase.
pub(super) struct Measured {
    /// The outcome of each request, in the order in which the requests were sent.
    pub(super) outcomes: Vec<Outcome>,
    /// This and `cached_tokens` come from the engines' counters.
    pub(super) prompt_tokens: u64,
    pub(super) cached_tokens: u64,
}

impl Deployment {
    /// Starts the mock engines and the gateway, and waits until all engines are up. All routing keys are defaults,
    /// apart from `settings`.
    pub(super) async fn start(settings: &[&str]) -> anyhow::Result<Self> {
        let mut source = ConfigSource::default();
        source.port = Some(0);
        for setting in settings.iter().chain(&["node.name=demo", "api.bind=127.0.0.1:0"]) {
            source.set(setting).map_err(anyhow::Error::msg)?;
        }
        let mut engines = Vec::new();
        for number in 1..=ENGINES {
            let name = Some(format!("engine-{number}"));
            let models = vec![MODEL.to_owned()];
            let engine =
                seam_mock::Engine::start(seam_mock::Options { name, models, ..seam_mock::Options::default() })?;
            let url = engine.url().parse().map_err(|error| anyhow!("{}: {error}", engine.url()))?;
            source.add_engine(&url, EngineRole::Both, Some(engine.name()), None);
            engines.push(engine);
        }
        let agent = Agent::start_quietly(source.load()?).await.context("cannot start the gateway")?;
        if let Some(engine) = agent.first_statuses(START_TIMEOUT).await.iter().find(|it| it.state != State::Up) {
            bail!("the mock engine {} did not come up: {}", engine.name, engine.detail);
        }
        let base_url = format!("http://{}/v1", agent.gateway_addr().context("the agent has no gateway")?);
        let api_url = format!("http://{}", agent.api_addr());
        let api = Client::new(&api_url, None)?;
        let chat = ChatClient::new(&base_url);
        Ok(Self { base_url, api_url, api, agent, engines, chat, finished: Arc::default() })
    }

    /// Injects the phase's fault, sends its requests, and waits for all responses.
    pub(super) async fn run(&self, phase: Phase, conversations: &[Conversation]) -> Measured {
        self.finished.store(0, Ordering::Relaxed);
        for engine in &self.engines {
            match (phase, engine.name()) {
                (Phase::Slow, SLOW_ENGINE) => engine.set_faults(|faults| faults.slow = SLOWDOWN),
                (Phase::Killed, KILLED_ENGINE) => engine.kill().await,
                (Phase::Garbled, GARBLING_ENGINE) => engine.set_faults(|faults| faults.garble = true),
                _ => {}
            }
        }
        let start = Instant::now();
        let before = self.prompt_and_cached_tokens();
        let mut clients = JoinSet::new();
        for conversation in conversations {
            let turns: Vec<_> = conversation.turns_in(phase).cloned().collect();
            let chat = self.chat.clone();
            let finished = Arc::clone(&self.finished);
            clients.spawn(async move {
                let mut outcomes = Vec::new();
                for turn in turns {
                    sleep_until(start + turn.due).await;
                    outcomes.push(chat.send(&turn).await);
                    finished.fetch_add(1, Ordering::Relaxed);
                }
                outcomes
            });
        }
        let mut outcomes: Vec<Outcome> = clients.join_all().await.into_iter().flatten().collect();
        outcomes.sort_by_key(|outcome| outcome.sent);
        let after = self.prompt_and_cached_tokens();
        Measured {
            outcomes,
            prompt_tokens: after.0.saturating_sub(before.0),
            cached_tokens: after.1.saturating_sub(before.1),
        }
    }

    pub(super) fn finished(&self) -> usize {
        self.finished.load(Ordering::Relaxed)
    }

    /// The engines as the gateway sees them.
    pub(super) async fn engine_views(&self) -> Option<Vec<EngineView>> {
        self.api.get(crate::engines::PATH).await.ok()
    }

    pub(super) fn engine_url(&self, name: &str) -> Option<String> {
        self.engines.iter().find(|engine| engine.name() == name).map(seam_mock::Engine::url)
    }

    pub(super) async fn shutdown(self) {
        // Idle client connections would delay the gateway's shutdown.
        drop((self.chat, self.api));
        self.agent.shutdown().await;
    }

    fn prompt_and_cached_tokens(&self) -> (u64, u64) {
        let ranks = self.engines.iter().flat_map(seam_mock::Engine::counters);
        ranks.fold((0, 0), |(prompt, cached), rank| (prompt + rank.prompt_tokens, cached + rank.cached_tokens))
    }
}
