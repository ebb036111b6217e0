//! `[engine]`: the inference engine beside an agent.

use std::fmt;
use std::net::{IpAddr, Ipv6Addr, SocketAddr};
use std::path::PathBuf;
use std::str::FromStr;
use std::time::Duration;

use serde::{Deserialize, Serialize};

use super::units::{duration, size};
use super::{Config, DecodeConfig, Problem, RailConfig};
use crate::base::model::{BackendKind, Mover, PoolName, RailName, Role};
use crate::engine::Connector;
use crate::engines::{EngineKind, Facts};

/// The limit on running and waiting requests per rank, unless `decode.max_sessions` is set. It is vLLM's default batch
/// limit on large GPUs.
pub(crate) const MAX_SESSIONS: u32 = 1_024;
/// The cap on the KV bytes that an engine may report, unless `decode.kv_bytes` is lower.
const KV_BYTES: u64 = 64 << 40;
/// Offset of the default rail's port from the mesh port. It is large because agents that share a host use consecutive
/// mesh ports.
const RAIL_PORT_STEP: u16 = 1_000;

/// `[engine]`: the inference engine beside this agent.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct LocalEngineConfig {
    /// The engine's kind.
    #[serde(default)]
    pub kind: LocalEngineKind,
    /// The URL at which this agent reaches the engine.
    pub url: EngineUrl,
    /// The URL at which other hosts reach the engine. Defaults to `url`; if that is on loopback and the mesh is not,
    /// with the mesh's host instead.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub advertise: Option<EngineUrl>,
    /// A file with the engine's API key (vLLM's `--api-key`).
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub token_file: Option<PathBuf>,
    /// A PEM file with the CAs that verify an `https://` engine. Defaults to each gateway's system trust store.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub ca: Option<PathBuf>,
    /// The engine counts as stuck if it has requests but makes no progress for this long.
    #[serde(default = "default_stuck_after", with = "duration")]
    pub stuck_after: Duration,
    /// KV bytes per token, used until the value is learned from transfers.
    #[serde(default = "default_bytes_per_token", with = "size")]
    pub kv_bytes_per_token: u64,
    /// Whether vLLM runs with `--scheduling-policy priority`, which its API does not reveal.
    #[serde(default)]
    pub priority: bool,
    /// vLLM's KV connector, which its API does not reveal either. Defaults to NIXL.
    #[serde(default, skip_serializing_if = "Option::is_none", deserialize_with = "super::engines::connector")]
    pub connector: Option<Connector>,
    /// The bootstrap server of an SGLang or Mooncake prefill engine. Defaults to the host of `advertise` and the
    /// standard port.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub bootstrap: Option<EngineUrl>,
    /// Compatibility facts for pairing, which extend or override those that the engine reports. An empty value removes
    /// a fact.
    #[serde(default, skip_serializing_if = "Facts::is_empty")]
    pub facts: Facts,
}

/// `engine.kind`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum LocalEngineKind {
    /// vLLM.
    #[default]
    Vllm,
    /// SGLang.
    Sglang,
}

impl LocalEngineKind {
    /// The name in configuration and metrics.
    #[must_use]
    pub fn as_str(self) -> &'static str {
        EngineKind::from(self).as_str()
    }
}

impl From<LocalEngineKind> for EngineKind {
    fn from(kind: LocalEngineKind) -> Self {
        match kind {
            LocalEngineKind::Vllm => Self::Vllm,
            LocalEngineKind::Sglang => Self::Sglang,
        }
    }
}

impl LocalEngineKind {
    /// `None` for the kinds that only `[[engines]]` can name.
    pub(crate) fn of(kind: EngineKind) -> Option<Self> {
        [Self::Vllm, Self::Sglang].into_iter().find(|known| EngineKind::from(*known) == kind)
    }
}

/// An engine's base URL: `http://host:port` or `https://host:port`, with an optional path prefix. Parsing strips a
/// trailing slash, or `/v1` and whatever follows it.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct EngineUrl {
    is_tls: bool,
    host: String,
    port: u16,
    path: String,
}

impl EngineUrl {
    /// The host: a name, an IPv4 address, or an IPv6 address without brackets.
    #[must_use]
    pub fn host(&self) -> &str {
        &self.host
    }

    /// The TCP port.
    #[must_use]
    pub fn port(&self) -> u16 {
        self.port
    }

    /// The path prefix, without a trailing slash.
    pub(crate) fn path(&self) -> &str {
        &self.path
    }

    /// Whether the scheme is `https`.
    #[must_use]
    pub fn is_tls(&self) -> bool {
        self.is_tls
    }

    /// Whether the host is `localhost` or a loopback address.
    #[must_use]
    pub fn is_loopback(&self) -> bool {
        self.host == "localhost" || self.host.parse::<IpAddr>().is_ok_and(|ip| ip.is_loopback())
    }

    /// Whether the host is a wildcard such as `0.0.0.0`, which an engine prints but other hosts cannot connect to.
    #[must_use]
    pub fn is_unspecified(&self) -> bool {
        self.host.parse::<IpAddr>().is_ok_and(|ip| ip.is_unspecified())
    }

    /// Returns this URL with another host.
    #[must_use]
    pub fn at(&self, host: impl fmt::Display) -> Self {
        Self { host: host.to_string(), ..self.clone() }
    }
}

impl fmt::Display for EngineUrl {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { is_tls, host, port, path } = self;
        let scheme = if *is_tls { "https" } else { "http" };
        if host.parse::<Ipv6Addr>().is_ok() {
            write!(f, "{scheme}://[{host}]:{port}{path}")
        } else {
            write!(f, "{scheme}://{host}:{port}{path}")
        }
    }
}

impl From<EngineUrl> for String {
    fn from(url: EngineUrl) -> Self {
        url.to_string()
    }
}

impl TryFrom<String> for EngineUrl {
    type Error = String;
    fn try_from(text: String) -> Result<Self, String> {
        text.parse()
    }
}

impl FromStr for EngineUrl {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        const ALLOWED: &str = "allowed http://HOST:PORT or https://HOST:PORT, such as \"http://127.0.0.1:8000\"";
        let shown: String = text.chars().take(80).collect();
        let refuse = |why: &str| format!("found {shown:?}{why}, {ALLOWED}");
        let trimmed = text.trim();
        let scheme = trimmed.split_once("://").map(|(scheme, _)| scheme.to_ascii_lowercase());
        let is_tls = match scheme.as_deref() {
            Some("http") => false,
            Some("https") => true,
            _ => return Err(refuse("")),
        };
        let uri: hyper::Uri = trimmed.parse().map_err(|_| refuse(""))?;
        let host = uri.host().filter(|host| !host.is_empty()).ok_or_else(|| refuse(""))?;
        if uri.authority().is_some_and(|authority| authority.as_str().contains('@')) {
            return Err(format!("found a user or a password, {ALLOWED}"));
        }
        let after_host = uri.authority().map_or("", |authority| authority.as_str()).rsplit(']').next().unwrap_or("");
        let port = after_host.rsplit_once(':').map(|(_, port)| port.parse::<u16>().ok().filter(|port| *port > 0));
        if port == Some(None) {
            return Err(refuse(", whose port is not in 1 to 65535"));
        }
        if uri.query().is_some() {
            return Err(refuse(" with a query"));
        }
        let path = uri.path().trim_end_matches('/');
        let path = path.strip_suffix("/v1").or(path.split_once("/v1/").map(|(before, _)| before)).unwrap_or(path);
        let path = path.trim_end_matches('/');
        Ok(Self {
            is_tls,
            host: host.trim_start_matches('[').trim_end_matches(']').to_owned(),
            port: port.flatten().unwrap_or(if is_tls { 443 } else { 80 }),
            path: path.to_owned(),
        })
    }
}

impl Config {
    /// Fills in the defaults that `[engine]` implies, for the keys that the text does not set. Returns a problem for
    /// each key that conflicts with it, or that is required without it.
    pub(super) fn settle_engine(&mut self, names: impl Fn(&str) -> bool) -> Vec<Problem> {
        let mut problems = Vec::new();
        let mut refuse = |key: &str, detail: String| problems.push(Problem { line: None, key: key.to_owned(), detail });
        if self.engine.is_none() {
            for key in ["pool", "max_sessions", "kv_bytes"] {
                if self.decode.is_some() && self.has_role(Role::Decode) && !names(&format!("decode.{key}")) {
                    refuse("decode", format!("the key `{key}` is missing"));
                }
            }
            return problems;
        }
        if names("decode.engine") {
            refuse("decode.engine", "found beside [engine], which supersedes it; remove it".to_owned());
        }
        if !names("transfer.mover") {
            self.transfer.mover = Mover::Engine;
        }
        if self.has_role(Role::Decode) {
            let decode = self.decode.get_or_insert_with(DecodeConfig::of_engine);
            if !names("decode.max_sessions") {
                decode.max_sessions = MAX_SESSIONS;
            }
            if !names("decode.kv_bytes") {
                decode.kv_bytes = KV_BYTES;
            }
        }
        if !names("rails") {
            self.rails.extend(self.mesh_rail());
        }
        problems
    }

    /// The default rail, on the same host as the mesh endpoint.
    fn mesh_rail(&self) -> Option<RailConfig> {
        let bind = self.mesh.bind;
        let port = probe_port(bind.port());
        let rail = RailConfig::plain(RailName::new("mesh").ok()?, BackendKind::Quic, SocketAddr::new(bind.ip(), port));
        Some(RailConfig { advertise: self.mesh.advertise.is_some().then(|| self.mesh_host()), ..rail })
    }

    /// The advertised URL of this host's engine.
    #[must_use]
    pub fn engine_address(&self) -> Option<EngineUrl> {
        self.engine.as_ref().map(|engine| self.advertised(&engine.url, engine.advertise.as_ref()))
    }

    /// The advertised URL of an engine that this agent reaches at `url`.
    pub(crate) fn advertised(&self, url: &EngineUrl, configured: Option<&EngineUrl>) -> EngineUrl {
        let mesh = self.mesh_host();
        let is_here = url.is_unspecified() || url.is_loopback() && !mesh.is_loopback();
        let by_mesh = is_here && !mesh.ip().is_some_and(|ip| ip.is_unspecified());
        configured.cloned().unwrap_or_else(|| if by_mesh { url.at(&mesh.host) } else { url.clone() })
    }
}

/// The default rail's port for a given mesh port.
pub(crate) fn probe_port(mesh_port: u16) -> u16 {
    match mesh_port {
        0 => 0,
        port => port.checked_add(RAIL_PORT_STEP).unwrap_or_else(|| port - RAIL_PORT_STEP),
    }
}

impl DecodeConfig {
    /// The default `[decode]` of a host with an engine.
    fn of_engine() -> Self {
        Self {
            pool: default_pool(),
            max_sessions: MAX_SESSIONS,
            soft_fraction: super::sections::default_soft_fraction(),
            kv_bytes: KV_BYTES,
            risk_group: None,
            engine: super::EngineConfig::default(),
        }
    }
}

/// The default pool of a host with an engine.
pub(super) fn default_pool() -> PoolName {
    // As in `GatewayConfig::default`.
    PoolName::new("default").unwrap_or_else(|_| unreachable!("a valid literal"))
}

pub(super) fn default_stuck_after() -> Duration {
    Duration::from_secs(30)
}

pub(super) fn default_bytes_per_token() -> u64 {
    128 << 10
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn urls_are_normalised_or_rejected_with_a_cause() {
        for (text, shown) in [
            ("http://127.0.0.1:8000", "http://127.0.0.1:8000"),
            (" HTTP://gpu-1:8000/v1/ ", "http://gpu-1:8000"),
            ("http://gpu-1/", "http://gpu-1:80"),
            ("http://gpu-1:8000/v1/chat/completions", "http://gpu-1:8000"),
            ("HTTPS://gpu-1/v1", "https://gpu-1:443"),
            ("http://[::1]:8000/engines/a/v1", "http://[::1]:8000/engines/a"),
        ] {
            let url: EngineUrl = text.parse().unwrap();
            assert_eq!(url.to_string(), shown);
            assert_eq!(shown.parse::<EngineUrl>().unwrap(), url);
        }
        for (text, words) in [
            ("127.0.0.1:8000", "allowed http://HOST:PORT"),
            ("gpu-1", "allowed http://HOST:PORT"),
            ("ftp://gpu-1:8000", "allowed http://HOST:PORT or https://HOST:PORT"),
            ("http://", "allowed http://HOST:PORT"),
            ("http://user:secret@gpu-1", "found a user or a password"),
            ("http://gpu-1/?a=b", "with a query"),
            ("http://gpu-1:81000", "not in 1 to 65535"),
            ("http://gpu-1:82oo", "not in 1 to 65535"),
            ("http://[::1]:0/", "not in 1 to 65535"),
            ("http://gpu-1:", "not in 1 to 65535"),
        ] {
            let error = text.parse::<EngineUrl>().unwrap_err();
            assert!(error.contains(words) && !error.contains("secret"), "{error}");
        }
    }

    const SHORTEST: &str = r#"
        [node]
        name = "d0"
        roles = ["decode"]
        [mesh]
        bind = "10.0.0.5:7981"
        seeds = ["10.0.0.1:7981"]
        [tls]
        ca = "/c"
        cert = "/n"
        key = "/k"
        [engine]
        url = "http://localhost:8000"
    "#;

    #[test]
    fn an_engine_section_implies_the_other_defaults() {
        let config = Config::from_toml(SHORTEST, "d0").unwrap();
        let decode = config.decode.as_ref().unwrap();
        assert_eq!((decode.pool.as_str(), decode.max_sessions), ("default", 1_024));
        assert_eq!(config.transfer.mover, Mover::Engine);
        assert_eq!(config.rails[0].bind, "10.0.0.5:8981".parse().unwrap());
        assert_eq!(config.engine_address().unwrap().to_string(), "http://10.0.0.5:8000");
        let again = Config::from_toml(&config.to_toml(), "again").unwrap();
        assert_eq!(again, config, "{}", config.to_toml());
    }

    #[test]
    fn a_wildcard_engine_url_is_advertised_at_the_mesh_address() {
        let everywhere = SHORTEST.replace("localhost", "0.0.0.0");
        let address = |text: &str| Config::from_toml(text, "d0").unwrap().engine_address().unwrap().to_string();
        assert_eq!(address(&everywhere), "http://10.0.0.5:8000");
        assert_eq!(address(&format!("{everywhere}\nadvertise = \"http://gpu-5:80\"")), "http://gpu-5:80");
        assert_eq!(address(&everywhere.replace("10.0.0.5", "127.0.0.1")), "http://127.0.0.1:8000");
    }

    #[test]
    fn behind_nat_the_engine_and_rail_use_the_advertised_mesh_host() {
        let told = SHORTEST.replace("seeds", "advertise = \"gpu-5.example:30981\"\nseeds");
        let config = Config::from_toml(&told, "d0").unwrap();
        assert_eq!(config.engine_address().unwrap().to_string(), "http://gpu-5.example:8000");
        assert_eq!(config.rails[0].bind, "10.0.0.5:8981".parse().unwrap());
        assert_eq!(config.rails[0].advertise.clone().map(String::from), Some("gpu-5.example".to_owned()));
        assert_eq!(Config::from_toml(&config.to_toml(), "again").unwrap(), config);
    }

    #[test]
    fn keys_that_conflict_with_the_engine_section_are_rejected() {
        for (more, words) in [
            ("[decode]\npool = \"a\"\nengine = {kind = \"api\"}", "decode.engine: found beside [engine]"),
            ("[transfer]\nmover = \"seam\"", "transfer.mover: found seam beside [engine]"),
        ] {
            let error = Config::from_toml(&format!("{SHORTEST}{more}"), "d0").unwrap_err().to_string();
            assert!(error.contains(words), "{error}");
        }
        let pool = Config::from_toml(&format!("{SHORTEST}[decode]\nmax_sessions = 9"), "d0").unwrap();
        assert_eq!(pool.decode.map(|decode| (decode.max_sessions, decode.kv_bytes)), Some((9, KV_BYTES)));
    }
}
