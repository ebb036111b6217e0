//! The startup banner on standard output: the addresses and, for a gateway, one line for each engine.

use std::io::Write;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::time::Duration;

use seam_config::ApiConfig;
use seam_config::Config;
use seam_config::source::ConfigSource;
use seam_daemon::Agent;
use seam_engines::State;
use seam_router::EngineView;
use seam_types::api::Status;

/// How long the banner waits for the engines' first polls. It outlasts a poll in which every request times out.
const FIRST_POLL_TIMEOUT: Duration = Duration::from_secs(6);
/// Maximum model names to print per engine, which can have hundreds of LoRA adapters.
const MAX_MODELS: usize = 3;

pub(crate) struct Banner {
    /// Whether the process was configured by flags rather than only by a file. If so, the banner is always printed.
    is_from_flags: bool,
    api_has_tls: bool,
    gateway_has_tls: bool,
    uses_secret: bool,
}

/// The addresses that the agent listens on.
struct Addresses {
    gateway: Option<SocketAddr>,
    /// Set only if other agents can join with a cluster secret.
    mesh: Option<SocketAddr>,
    api: SocketAddr,
    metrics: Option<SocketAddr>,
}

impl Banner {
    pub(crate) fn new(source: &ConfigSource, config: &Config) -> Self {
        let is_from_flags = source.file.is_none() || source.host.is_some() || source.port.is_some();
        Self {
            is_from_flags,
            api_has_tls: config.api.tls.is_some(),
            gateway_has_tls: config.gateway_has_tls(),
            uses_secret: config.uses_secret(),
        }
    }

    /// Waits for each engine's first poll, then prints the banner. Prints nothing if the configuration comes from a
    /// file and every engine is watched by an agent.
    pub(crate) async fn print(&self, agent: &Agent) {
        let engines = agent.first_statuses(FIRST_POLL_TIMEOUT).await;
        if !self.is_from_flags && engines.iter().all(|engine| engine.agent.is_some()) {
            return;
        }
        let gateway = agent.gateway_addr();
        let mesh = if self.uses_secret { agent.mesh_addr() } else { None };
        let addresses = Addresses { gateway, mesh, api: agent.api_addr(), metrics: agent.metrics_addr() };
        let status = agent.service().status().await.ok();
        let discovery_notes = Vec::from_iter(status.iter().flat_map(Status::discovery_notes));
        let text = self.render(agent.node().as_str(), &addresses, &engines, &discovery_notes);
        // Write on a separate thread, so that a full pipe blocks neither requests nor the exit. Write errors are
        // ignored.
        let write = move || _ = std::io::stdout().write_all(text.as_bytes());
        if let Err(error) = std::thread::Builder::new().name("banner".to_owned()).spawn(write) {
            tracing::warn!(%error, "failed to print the banner");
        }
    }

    fn render(&self, name: &str, addresses: &Addresses, engines: &[EngineView], discovery_notes: &[&str]) -> String {
        let Addresses { gateway, mesh, api, metrics } = *addresses;
        let url = |has_tls, address| format!("{}://{}", if has_tls { "https" } else { "http" }, reachable(address));
        let api_url = url(self.api_has_tls, api);
        let is_default_api = !self.api_has_tls && reachable(api) == ApiConfig::default().bind;
        let agent_flag = if is_default_api { String::new() } else { format!(" --agent {api_url}") };
        let base_url = gateway.map(|gateway| {
            let scope = if gateway.ip().is_unspecified() { " (listening on all interfaces)" } else { "" };
            format!("Base URL  {}/v1{scope}", url(self.gateway_has_tls, gateway))
        });

        let mut lines = vec![base_url.unwrap_or_else(|| format!("Agent     {name}")), format!("Console   {api_url}/")];
        lines.extend(mesh.map(|mesh| format!("Mesh      {mesh}")));
        lines.extend(metrics.map(|metrics| format!("Metrics   http://{}/metrics", reachable(metrics))));
        lines.extend((!is_default_api).then(|| format!("Status    seamctl status{agent_flag}")));
        let up = engines.iter().filter(|engine| engine.state == State::Up).count();
        let summary = match engines.len() {
            0 if !discovery_notes.is_empty() => "Engines   none yet".to_owned(),
            0 if mesh.is_some() => "Engines   none yet; they appear as their agents join".to_owned(),
            0 => format!("Engines   none; add one with: seamctl engines add URL --role both{agent_flag}"),
            all if up == all => format!("Engines   {up} of {all} up"),
            all => format!("Engines   {up} of {all} up; the others get requests once they are up"),
        };
        lines.extend(gateway.map(|_| summary));
        lines.extend(engine_lines(engines));
        lines.extend(discovery_notes.iter().map(|note| format!("  {note}")));
        lines.join("\n") + "\n"
    }
}

/// An address that a client on this host can connect to.
fn reachable(address: SocketAddr) -> SocketAddr {
    match address.ip() {
        IpAddr::V4(ip) if ip.is_unspecified() => (Ipv4Addr::LOCALHOST, address.port()).into(),
        IpAddr::V6(ip) if ip.is_unspecified() => (Ipv6Addr::LOCALHOST, address.port()).into(),
        IpAddr::V4(_) | IpAddr::V6(_) => address,
    }
}

fn engine_lines(engines: &[EngineView]) -> impl Iterator<Item = String> {
    let width = |column: fn(&EngineView) -> &str| engines.iter().map(|it| column(it).len()).max().unwrap_or(0);
    let names = width(|it| it.name.as_str());
    let urls = width(|it| &it.url);
    let roles = width(|it| it.role.as_str());
    let states = width(|it| it.state.as_str());
    engines.iter().map(move |engine| {
        let name = engine.name.as_str();
        let role = engine.role.as_str();
        let state = engine.state.as_str();
        let line =
            format!("  {name:names$}  {:urls$}  {role:roles$}  {state:states$}  {}", engine.url, describe(engine));
        // Replace control characters, because model names and error details come from the engine.
        line.trim_end().replace(char::is_control, " ")
    })
}

/// Summarises the engine's kind, ranks and models, or the reason why it is not serving.
fn describe(engine: &EngineView) -> String {
    if engine.state != State::Up {
        return engine.detail.clone();
    }
    let ranks = engine.ranks.len();
    let mut parts = vec![engine.kind.clone(), format!("{ranks} {}", if ranks == 1 { "rank" } else { "ranks" })];
    parts.extend(engine.models.iter().take(MAX_MODELS).cloned());
    if engine.models.len() > MAX_MODELS {
        parts.push(format!("and {} more", engine.models.len() - MAX_MODELS));
    }
    let summary = parts.join(", ");
    if engine.detail.is_empty() { summary } else { format!("{summary}; {}", engine.detail) }
}

#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "a test fails by panicking")]
mod tests {
    use serde_json::json;

    use super::*;

    fn engine(name: &str, role: &str, state: &str, detail: &str, models: &[&str], ranks: usize) -> EngineView {
        let rank = json!({
            "rank": 0, "state": state, "ejected": false, "requests": 0, "waiting": 0, "max_sessions": 0,
            "kv_tokens": 0, "kv_tokens_free": 0,
        });
        let view = json!({
            "name": name, "url": format!("http://{name}:8000"), "role": role, "kind": "vllm", "state": state,
            "since_ms": 0, "detail": detail, "draining": false, "models": models, "ranks": vec![rank; ranks],
        });
        serde_json::from_value(view).unwrap()
    }

    fn render(gateway: &str, api: &str, engines: &[EngineView]) -> String {
        let addresses =
            Addresses { gateway: gateway.parse().ok(), mesh: None, api: api.parse().unwrap(), metrics: None };
        Banner { is_from_flags: true, api_has_tls: false, gateway_has_tls: false, uses_secret: false }.render(
            "g",
            &addresses,
            engines,
            &[],
        )
    }

    #[test]
    fn each_engine_has_one_line() {
        let engines = [
            engine("gpu-0", "prefill", "up", "", &["a", "b", "c", "d", "e"], 8),
            engine("gpu-1", "decode", "up", "", &["a"], 1),
            engine("gpu-10", "decode", "dead", "still\nloading", &[], 1),
        ];
        let expected = [
            "Base URL  http://127.0.0.1:7985/v1",
            "Console   http://127.0.0.1:7980/",
            "Engines   2 of 3 up; the others get requests once they are up",
            "  gpu-0   http://gpu-0:8000   prefill  up    vllm, 8 ranks, a, b, c, and 2 more",
            "  gpu-1   http://gpu-1:8000   decode   up    vllm, 1 rank, a",
            "  gpu-10  http://gpu-10:8000  decode   dead  still loading",
        ];
        assert_eq!(Vec::from_iter(render("127.0.0.1:7985", "127.0.0.1:7980", &engines).lines()), expected);
    }

    #[test]
    fn urls_and_commands_work_as_printed() {
        let expected = [
            "Base URL  http://127.0.0.1:80/v1 (listening on all interfaces)",
            "Console   http://[::1]:4000/",
            "Status    seamctl status --agent http://[::1]:4000",
            "Engines   none; add one with: seamctl engines add URL --role both --agent http://[::1]:4000",
        ];
        assert_eq!(Vec::from_iter(render("0.0.0.0:80", "[::]:4000", &[]).lines()), expected);
    }
}
