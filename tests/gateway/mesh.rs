//! Test harness: a mesh of agents with mock engines, and requests to its gateway.

mod departures;

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use seam_config::Config;
use seam_config::source::ConfigSource;
use seam_daemon::Agent;
use seam_findings::found::Found;
use seam_router::RequestRecord;
use seam_router::{CheckReport, EngineRole, EngineView};
use seam_tools::client::Client;
use seam_types::api::{LeaseLine, Status};
use serde_json::{Value, json};
use tempfile::TempDir;
use tokio_util::task::AbortOnDropHandle;

use crate::engines::{Engine, Engines, Options, options};
use crate::support::common::until;
use crate::support::http::{Reply, json_request, open, post};

pub(crate) const CHAT: &str = "/v1/chat/completions";
/// A gateway section with no shutdown notice period.
pub(crate) const GATEWAY: &str = "[gateway]\nbind = \"127.0.0.1:0\"\nnotice = \"0s\"\n";
/// Turns the output check off, in the syntax of `--set` and in the `[gateway]` section. A test that does so says why.
pub(crate) const NO_CHECKS: &str = "gateway.output_check=off";
pub(crate) const NO_CHECKS_TOML: &str = "output_check = 'off'\n";
pub(crate) const PLAIN: &str = "/v1/completions";

/// A mesh of agents, most with an engine each.
pub(crate) struct Mesh {
    pub(crate) dir: TempDir,
    pub(crate) engines: Engines,
    pub(crate) seed: Option<SocketAddr>,
    /// Further lines of the `[tls]` section.
    pub(crate) tls: &'static str,
}

pub(crate) struct Host {
    pub(crate) agent: Agent,
    pub(crate) engine: Option<Arc<Engine>>,
    pub(crate) client: Client,
}

impl Mesh {
    pub(crate) fn new() -> Self {
        Self { dir: TempDir::new().unwrap(), engines: Engines::default(), seed: None, tls: "" }
    }

    /// Starts an agent in this mesh. Reusing a name starts that host's next incarnation.
    pub(crate) async fn agent(&mut self, name: &str, role: &str, more: &str) -> (Agent, Client) {
        let (dir, tls) = (self.dir.path().display(), self.tls);
        let seeds = self.seed.map(|seed| format!("\"{seed}\"")).unwrap_or_default();
        let text = format!(
            "[node]\nname = \"{name}\"\nroles = [\"{role}\"]\ndata_dir = \"{dir}/{name}\"\n{}\n\
             [mesh]\nbind = \"127.0.0.1:0\"\nseeds = [{seeds}]\nsize = \"local\"\n\
             [tls]\ndev = true\ndev_dir = \"{dir}/ca\"\n{tls}[api]\nbind = \"127.0.0.1:0\"\n{more}",
            if more.starts_with("compat") { more.lines().next().unwrap() } else { "" },
            more = more.strip_prefix("compat").map_or(more, |rest| rest.split_once('\n').unwrap().1),
        );
        let agent = Agent::start(Config::from_toml(&text, name).unwrap()).await.unwrap();
        self.seed = self.seed.or(agent.mesh_addr());
        let client = Client::new(&format!("http://{}", agent.api_addr()), None).unwrap();
        (agent, client)
    }

    pub(crate) async fn host_with(&mut self, name: &str, role: &str, options: Options, more: &str) -> Host {
        let engine = self.engines.start(options);
        let more = format!("{more}\n[engine]\nurl = \"{}\"\n", engine.url());
        let (agent, client) = self.agent(name, role, &more).await;
        Host { agent, engine: Some(engine), client }
    }

    /// Starts an agent for a running engine. `more` is appended to the `[engine]` section.
    pub(crate) async fn beside(&mut self, name: &str, role: &str, engine: Arc<Engine>, more: &str) -> Host {
        let engine_section = format!("[engine]\nurl = \"{}\"\n{more}", engine.url());
        let (agent, client) = self.agent(name, role, &engine_section).await;
        Host { agent, engine: Some(engine), client }
    }

    pub(crate) async fn host(&mut self, name: &str, role: &str) -> Host {
        self.host_with(name, role, options(), "").await
    }

    pub(crate) async fn gateway(&mut self) -> Host {
        self.gateway_with("g0", "").await
    }

    /// Starts a gateway. `more` is appended to the `[gateway]` section.
    pub(crate) async fn gateway_with(&mut self, name: &str, more: &str) -> Host {
        let (agent, client) = self.agent(name, "router", &format!("{GATEWAY}{more}")).await;
        Host { agent, engine: None, client }
    }
}

impl Host {
    /// Starts a gateway without a config file or agents, and waits for its first polls and output checks.
    /// `settings` use the syntax of `--set`.
    pub(crate) async fn direct(engines: &[(&Engine, EngineRole)], settings: &[&str]) -> Self {
        let mut source = ConfigSource::default();
        for (engine, role) in engines {
            let bootstrap_port = (*role == EngineRole::Prefill).then(|| engine.address().port());
            source.add_engine(&engine.url().parse().unwrap(), *role, None, bootstrap_port);
        }
        let gateway = Self::from_flags(source, settings).await;
        gateway.await_idle().await;
        gateway
    }

    /// Like `direct`, for aggregated engines at these URLs.
    pub(crate) async fn pool(urls: &[&str]) -> Self {
        Self::pool_with(urls, &[]).await
    }

    pub(crate) async fn pool_with(urls: &[&str], settings: &[&str]) -> Self {
        let mut source = ConfigSource::default();
        urls.iter().for_each(|url| source.add_engine(&url.parse().unwrap(), EngineRole::Both, None, None));
        Self::from_flags(source, settings).await
    }

    pub(crate) async fn from_flags(mut source: ConfigSource, settings: &[&str]) -> Self {
        source.port = Some(0);
        settings.iter().chain(&["api.bind=127.0.0.1:0"]).for_each(|setting| source.set(setting).unwrap());
        let agent = Agent::start(source.load().unwrap()).await.unwrap();
        agent.first_statuses(Duration::from_secs(60)).await;
        let token_file = settings.iter().find_map(|setting| setting.strip_prefix("api.token_file="));
        let token = token_file.map(|path| std::fs::read_to_string(path).unwrap());
        let client = Client::new(&format!("http://{}", agent.api_addr()), token.as_deref()).unwrap();
        let gateway = Self { agent, engine: None, client };
        gateway.await_checks().await;
        gateway
    }

    /// Waits for the output checks that follow an engine's start. Until then, requests prefer the engines that passed.
    pub(crate) async fn await_checks(&self) {
        // The report is costly, and the checks of slow engines take seconds.
        let mut polls = tokio::time::interval(Duration::from_millis(50));
        until("no output check is pending", async || {
            polls.tick().await;
            !self.client.get::<CheckReport>("/v1/checks").await.unwrap().is_pending
        })
        .await;
    }

    /// Also waits until no poll counts an output check as load, which would decide between equal engines.
    pub(crate) async fn await_idle(&self) {
        self.await_checks().await;
        until("no engine reports load", async || self.engines().await.iter().all(|it| it.requests() == 0)).await;
    }

    pub(crate) async fn engines(&self) -> Vec<EngineView> {
        self.client.get("/v1/engines").await.unwrap()
    }

    pub(crate) fn engine(&self) -> &Engine {
        self.engine.as_ref().unwrap()
    }

    /// The gateway's address.
    pub(crate) fn url(&self) -> String {
        format!("http://{}", self.agent.gateway_addr().unwrap())
    }

    pub(crate) async fn ask(&self, route: &str, body: &Value) -> Reply {
        post(&self.url(), route, body).await.unwrap()
    }

    /// Waits until the gateway sees this many engines up, and has checked them. Before that it routes differently.
    pub(crate) async fn knows(&self, engines: usize) {
        self.await_up(engines).await;
        self.await_checks().await;
    }

    /// Like `knows`, without the checks. A gateway that joins may leave those to another for half a minute.
    pub(crate) async fn await_up(&self, engines: usize) {
        self.shows(&format!("seam_gateway_engines{{state=\"up\"}} {engines}")).await;
    }

    /// Waits until this host's metrics contain this line.
    pub(crate) async fn shows(&self, wanted: &str) {
        until(wanted, async || self.client.text("/metrics").await.unwrap().lines().any(|line| line == wanted)).await;
    }

    pub(crate) async fn ask_with(&self, headers: &[(&'static str, &str)], body: &Value) -> Reply {
        self.ask_route_with(route(body), headers, body).await
    }

    pub(crate) async fn ask_route_with(&self, route: &str, headers: &[(&'static str, &str)], body: &Value) -> Reply {
        let mut request = json_request(route, body);
        for (name, value) in headers {
            request.headers_mut().insert(*name, value.parse().unwrap());
        }
        open(&self.url(), request).await.unwrap().read_to_end().await.unwrap()
    }

    /// The only record of the request that got this response.
    pub(crate) async fn record(&self, reply: &Reply) -> RequestRecord {
        let [record] = self.found(reply.headers["x-request-id"].to_str().unwrap()).await.requests.try_into().unwrap();
        record
    }

    /// The gateway's count of requests that ended without a complete response for `reason`.
    pub(crate) async fn unfinished(&self, reason: &str) -> usize {
        let text = self.client.text("/metrics").await.unwrap();
        let of = |line: &str| {
            let (labels, count) = line.strip_prefix("seam_gateway_unfinished_total{")?.split_once("} ")?;
            labels.contains(&format!("reason=\"{reason}\"")).then(|| count.parse::<usize>().unwrap())
        };
        text.lines().filter_map(of).sum()
    }

    pub(crate) async fn leases(&self) -> Vec<LeaseLine> {
        self.client.get("/v1/leases").await.unwrap()
    }

    pub(crate) async fn found(&self, name: &str) -> Found {
        self.client.get(&format!("/v1/requests/{name}")).await.unwrap()
    }

    /// The work that a drain of this host would wait for.
    pub(crate) async fn busy(&self) -> Vec<String> {
        self.client.get::<Status>("/v1/status").await.unwrap().busy
    }

    pub(crate) async fn ends(self) {
        self.agent.shutdown().await;
    }
}

/// A prompt long enough to be split, distinct for each `number`.
pub(crate) fn long(number: usize) -> String {
    format!("{number} {}", "ships that pass in the night ".repeat(60))
}

pub(crate) fn plain(number: usize) -> Value {
    json!({"model": "tiny", "prompt": long(number), "max_tokens": 6})
}

pub(crate) fn chat(number: usize) -> Value {
    json!({"model": "tiny", "messages": [{"role": "user", "content": long(number)}], "max_tokens": 6})
}

pub(crate) fn route(body: &Value) -> &'static str {
    if body["messages"].is_null() { PLAIN } else { CHAT }
}

/// The text of a response, streamed or not.
pub(crate) fn text(reply: &Reply, stream: bool) -> String {
    if !stream {
        return reply.choice(0);
    }
    let part = |event: &Value| {
        let choice = &event["choices"][0];
        choice["text"].as_str().or(choice["delta"]["content"].as_str()).unwrap_or("").to_owned()
    };
    reply.events().iter().map(part).collect()
}

pub(crate) async fn end(hosts: impl IntoIterator<Item = Host>) {
    futures_util::future::join_all(hosts.into_iter().map(Host::ends)).await;
}

/// A body with more fields.
pub(crate) fn with(mut body: Value, more: &Value) -> Value {
    body.as_object_mut().unwrap().extend(more.as_object().unwrap().clone());
    body
}

/// Serves `router` on a free port until the task is dropped.
pub(crate) async fn listen(router: axum::Router) -> (SocketAddr, AbortOnDropHandle<()>) {
    let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap();
    (address, AbortOnDropHandle::new(tokio::spawn(async { axum::serve(listener, router).await.unwrap() })))
}
