//! Detects a host's name, address, RDMA ports and engine. It changes nothing, and sends no packets off the host except
//! DNS lookups and requests to an engine that the operator named.

use std::net::{IpAddr, Ipv6Addr};
use std::path::Path;
use std::time::Duration;

use futures_util::future::join_all;
use seam_config::EngineUrl;
use seam_daemon::engine::{StatusClient, detect};
use seam_daemon::http::EngineClient;
use seam_engines::{Credentials, EngineKind};
pub use seam_io::net::local::{address, host_name};
use seam_io::transport::verbs::sysfs::{self, Port};
use seam_types::model::Role;

/// The timeout for detecting an engine.
const DETECT_TIMEOUT: Duration = Duration::from_secs(2);

/// An RDMA port whose network can be probed.
#[derive(Clone, Debug, PartialEq)]
pub struct RdmaPort {
    /// The device's name, followed by the port number unless that is 1.
    pub name: String,
    /// The port's IP address.
    pub ip: IpAddr,
    /// The port's speed in Gb/s, if the kernel reports it.
    pub gbps: Option<f64>,
}

/// Lists the RDMA ports under `root` (normally `/`). Returns those that can be probed, one per address, and the names
/// of those that are down, have no IP address, or are InfiniBand.
#[must_use]
pub fn rdma_ports(root: &Path) -> (Vec<RdmaPort>, Vec<String>) {
    let mut usable = Vec::<RdmaPort>::new();
    let mut others = Vec::new();
    for port in sysfs::ports(root) {
        let name = if port.number == 1 { port.device.clone() } else { format!("{}-{}", port.device, port.number) };
        match ip_of(&port) {
            Some(ip) if usable.iter().any(|known| known.ip == ip) => {}
            Some(ip) => usable.push(RdmaPort { name, ip, gbps: port.gbps() }),
            None => others.push(name),
        }
    }
    (usable, others)
}

/// Returns the IP address of an active Ethernet (RoCE) port, which is its GID.
fn ip_of(port: &Port) -> Option<IpAddr> {
    let gid = Ipv6Addr::from(port.address_now(None).ok()?.gid);
    (port.is_active() && port.is_ethernet() && !gid.is_unicast_link_local()).then(|| gid.to_canonical())
}

/// A detected engine.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Engine {
    /// The engine's base URL.
    pub url: EngineUrl,
    /// vLLM or SGLang.
    pub kind: EngineKind,
    /// The role that it was started with; only SGLang reports this.
    pub role: Option<Role>,
}

impl Engine {
    /// Whether the engine can serve an agent with these roles. Always true if `roles` is empty or the engine reports no
    /// role.
    #[must_use]
    pub fn suits(&self, roles: &[Role]) -> bool {
        roles.is_empty() || self.role.is_none_or(|role| roles.contains(&role))
    }
}

/// The local URLs at which engines with these roles usually listen, most likely first. The order is the port that
/// vLLM's examples use for the role, then vLLM's default port, then SGLang's ports.
#[must_use]
pub fn usual_urls(roles: &[Role]) -> Vec<EngineUrl> {
    let ports: &[u16] = match (roles.contains(&Role::Prefill), roles.contains(&Role::Decode)) {
        (true, false) => &[8100, 8000, 30000],
        (false, true) => &[8200, 8000, 30001, 30000],
        _ => &[8000, 8200, 8100, 30000, 30001],
    };
    ports.iter().filter_map(|port| format!("http://127.0.0.1:{port}").parse().ok()).collect()
}

/// The first of `urls` at which vLLM or SGLang responds. Other servers on those ports are skipped.
pub async fn engine(urls: &[EngineUrl]) -> Option<Engine> {
    engine_for(&[], urls).await
}

/// The first engine at `urls` that [suits](Engine::suits) an agent with these roles.
pub async fn engine_for(roles: &[Role], urls: &[EngineUrl]) -> Option<Engine> {
    let engines = EngineClient::default();
    let found = join_all(urls.iter().map(|url| engine_at(&engines, url))).await;
    found.into_iter().flatten().find(|engine| engine.suits(roles))
}

async fn engine_at(pool: &EngineClient, url: &EngineUrl) -> Option<Engine> {
    let client =
        StatusClient { pool, credentials: &Credentials::default(), base_url: url.to_string(), timeout: DETECT_TIMEOUT };
    let (kind, mode) = detect(&client).await.ok()?;
    if kind == EngineKind::FALLBACK {
        return None;
    }
    Some(Engine { url: url.clone(), kind, role: mode.role() })
}

#[cfg(test)]
mod tests {
    use axum::Router;
    use axum::routing::get;

    use super::*;

    #[test]
    fn only_active_ports_with_an_ip_address_are_usable_once_per_address() {
        let root = tempfile::tempdir().unwrap();
        for (port, state, layer, gid) in [
            ("ib0/ports/1", "4: ACTIVE", "InfiniBand", "fec0::1"),
            ("mlx5_0/ports/1", "4: ACTIVE", "Ethernet", "::ffff:198.51.100.1"),
            ("mlx5_0/ports/2", "4: ACTIVE", "Ethernet", "2001:db8::2"),
            ("mlx5_1/ports/1", "1: DOWN", "Ethernet", "::ffff:198.51.100.3"),
            ("mlx5_2/ports/1", "4: ACTIVE", "Ethernet", "fe80::4"),
            ("mlx5_3/ports/1", "4: ACTIVE", "Ethernet", "::ffff:198.51.100.1"),
        ] {
            let rate = "200 Gb/sec (4X HDR)";
            for (file, text) in [
                ("state", state),
                ("link_layer", layer),
                ("rate", rate),
                ("gids/0", gid),
                ("gid_attrs/types/0", "RoCE v2"),
            ] {
                let path = root.path().join("sys/class/infiniband").join(port).join(file);
                std::fs::create_dir_all(path.parent().unwrap()).unwrap();
                std::fs::write(path, text).unwrap();
            }
        }
        let port = |name: &str, ip: &str| RdmaPort { name: name.into(), ip: ip.parse().unwrap(), gbps: Some(200.0) };
        let (usable, others) = rdma_ports(root.path());
        assert_eq!(usable, [port("mlx5_0", "198.51.100.1"), port("mlx5_0-2", "2001:db8::2")]);
        assert_eq!(others, ["ib0", "mlx5_1", "mlx5_2"]);
    }

    async fn serve(router: Router) -> EngineUrl {
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let url = format!("http://{}", listener.local_addr().unwrap()).parse().unwrap();
        tokio::spawn(axum::serve(listener, router).into_future());
        url
    }

    #[tokio::test]
    async fn detection_skips_other_servers_and_identifies_the_engine_kind() {
        let says = |path: &str, text: &'static str| serve(Router::new().route(path, get(move || async move { text })));
        let other = serve(Router::new().fallback(|| async { "<html>" })).await;
        let vllm = says("/version", r#"{"version": "0.32.0"}"#).await;
        let sglang = says("/server_info", r#"{"disaggregation_mode": "prefill"}"#).await;
        assert_eq!(engine(std::slice::from_ref(&other)).await, None);
        let found = engine(&[other, vllm.clone(), sglang.clone()]).await;
        assert_eq!(found, Some(Engine { url: vllm.clone(), kind: EngineKind::Vllm, role: None }));
        let found = engine_for(&[Role::Decode], &[sglang.clone(), vllm.clone()]).await;
        assert_eq!(found.unwrap().url, vllm, "an engine that was started for the other role must be skipped");
        let found = engine_for(&[Role::Prefill, Role::Router], &[sglang.clone(), vllm]).await;
        assert_eq!(found, Some(Engine { url: sglang, kind: EngineKind::Sglang, role: Some(Role::Prefill) }));
    }
}
