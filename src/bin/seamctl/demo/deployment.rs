//! A gateway and its own mock engines, in this process and on free loopback ports.

use std::io::Write as _;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use anyhow::{Context, anyhow, bail};
use seam_config::source::ConfigSource;
use seam_daemon::Agent;
use seam_engines::State;
use seam_findings::found::Found;
use seam_mock::Role;
use seam_router::{EngineRole, EngineView};
use seam_tools::client::Client;
use tokio_util::sync::CancellationToken;

use super::chat::{Chat, MODEL};
use super::client::{ChatClient, Outcome};
use crate::exit::{Failure, print};

const START_TIMEOUT: Duration = Duration::from_secs(15);

pub(super) struct Deployment {
    /// The OpenAI base URL, which ends in `/v1`.
    pub(super) base_url: String,
    pub(super) api_url: String,
    pub(super) api: Client,
    agent: Agent,
    pub(super) engines: Vec<seam_mock::Engine>,
    chat: ChatClient,
    /// Requests that have ended.
    finished: AtomicUsize,
}

impl Deployment {
    /// Starts the mock engines and the gateway, and waits until all engines are up. All routing keys are defaults,
    /// apart from `settings`.
    pub(super) async fn start(roles: &[(&str, Role)], settings: &[&str]) -> anyhow::Result<Self> {
        let mut source = ConfigSource::default();
        source.port = Some(0);
        for setting in settings.iter().chain(&["node.name=demo", "api.bind=127.0.0.1:0"]) {
            source.set(setting).map_err(anyhow::Error::msg)?;
        }
        let mut engines = Vec::new();
        for &(name, role) in roles {
            let name = Some(name.to_owned());
            let models = vec![MODEL.to_owned()];
            let engine =
                seam_mock::Engine::start(seam_mock::Options { name, role, models, ..seam_mock::Options::default() })?;
            let url = engine.url().parse().map_err(|error| anyhow!("{}: {error}", engine.url()))?;
            source.add_engine(&url, engine_role(role), Some(engine.name()), None);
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
        Ok(Self { base_url, api_url, api, agent, engines, chat, finished: AtomicUsize::new(0) })
    }

    pub(super) async fn send(&self, chat: &Chat) -> Outcome {
        let outcome = self.chat.send(chat).await;
        self.finished.fetch_add(1, Ordering::Relaxed);
        outcome
    }

    /// The gateway's records of a request.
    pub(super) async fn find(&self, id: &str) -> Option<Found> {
        self.api.get(&format!("/v1/requests/{id}")).await.ok()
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

    /// Prints a demo's result, and shuts down. With `keep`, it first serves until `stop` is cancelled.
    pub(super) async fn finish(self, result: &str, keep: bool, stop: &CancellationToken) -> Result<(), Failure> {
        if !keep {
            // Shut down first, because printing to a closed pipe exits the process.
            self.shutdown().await;
            return print(result);
        }
        // Wait only if the URLs were printed. If standard output is closed, nobody can learn them.
        let mut out = std::io::stdout();
        if out.write_all(result.as_bytes()).and_then(|()| out.flush()).is_ok() {
            stop.cancelled().await;
        }
        self.shutdown().await;
        Ok(())
    }
}

fn engine_role(role: Role) -> EngineRole {
    match role {
        Role::Prefill => EngineRole::Prefill,
        Role::Decode => EngineRole::Decode,
        Role::Both => EngineRole::Both,
    }
}
