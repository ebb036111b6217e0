//! The defaults that an engine beside the agent implies for other sections: `[decode]`, the mover, a rail and the advertised URL.

use std::net::SocketAddr;

use seam_types::model::{DEFAULT_RAIL, Mover, RailName, Role};

use super::reader::Document;
use super::units::Size;
use super::{Config, EngineUrl, Problem, RailConfig};

/// The limit on running and waiting requests per rank, unless `decode.max_sessions` is set. It is vLLM's default batch
/// limit on large GPUs.
pub const MAX_SESSIONS: u32 = 1_024;

/// The cap on the KV bytes that an engine may report, unless `decode.kv_bytes` is lower.
pub(super) const KV_BYTES: u64 = 64 << 40;

/// Offset of the default rail's port from the mesh port. It is large because agents that share a host use consecutive
/// mesh ports.
const RAIL_PORT_STEP: u16 = 1_000;

impl Config {
    /// Fills in the defaults that depend on whether the agent has an engine. Returns a problem for each key that
    /// conflicts with an engine, or that is missing and is required without one.
    pub(super) fn apply_engine_defaults(&mut self, document: &Document<'_>) -> Vec<Problem> {
        let problems = if self.has_engine() { self.conflicts_with_engine() } else { self.missing_decode_keys() };
        if self.has_engine() {
            if !document.has_key("transfer.mover") {
                self.transfer.mover = Mover::Engine;
            }
            if !document.has_key("rails") {
                self.rails.extend(self.mesh_rail());
            }
        }
        if self.has_role(Role::Decode) {
            if self.has_engine() {
                let decode = self.decode.get_or_insert_default();
                decode.kv_bytes.get_or_insert(Size(KV_BYTES));
            } else if let Some(decode) = &mut self.decode {
                decode.engine.get_or_insert_default();
            }
            if let Some(decode) = &mut self.decode {
                decode.soft_fraction = Some(decode.soft_fraction());
            }
        }
        problems
    }

    fn conflicts_with_engine(&self) -> Vec<Problem> {
        if self.decode.as_ref().is_none_or(|decode| decode.engine.is_none()) {
            return Vec::new();
        }
        let detail = "cannot be combined with [engine], which supersedes it; remove decode.engine".to_owned();
        vec![Problem { line: None, key: "decode.engine".to_owned(), detail }]
    }

    fn missing_decode_keys(&self) -> Vec<Problem> {
        let mut problems = Vec::new();
        if let Some(decode) = &self.decode
            && self.has_role(Role::Decode)
        {
            for (key, is_set) in [
                ("pool", decode.pool.is_some()),
                ("max_sessions", decode.max_sessions.is_some()),
                ("kv_bytes", decode.kv_bytes.is_some()),
            ] {
                if !is_set {
                    let detail = format!("the key `{key}` is missing");
                    problems.push(Problem { line: None, key: "decode".to_owned(), detail });
                }
            }
        }
        problems
    }

    /// The default rail, on the same host as the mesh endpoint.
    fn mesh_rail(&self) -> Option<RailConfig> {
        let bind = self.mesh.bind;
        let port = probe_port(bind.port());
        let rail = RailConfig::implied(RailName::new(DEFAULT_RAIL).ok()?, SocketAddr::new(bind.ip(), port));
        Some(RailConfig { advertise: self.mesh.advertise.is_some().then(|| self.mesh_host()), ..rail })
    }

    /// The advertised URL of an engine that this agent reaches at `url`.
    pub fn advertised(&self, url: &EngineUrl, configured: Option<&EngineUrl>) -> EngineUrl {
        let mesh = self.mesh_host();
        let is_here = url.is_unspecified() || url.is_loopback() && !mesh.is_loopback();
        let by_mesh = is_here && !mesh.ip().is_some_and(|ip| ip.is_unspecified());
        configured.cloned().unwrap_or_else(|| if by_mesh { url.at(&mesh.host) } else { url.clone() })
    }
}

/// The default rail's port for a given mesh port.
pub fn probe_port(mesh_port: u16) -> u16 {
    match mesh_port {
        0 => 0,
        port => port.checked_add(RAIL_PORT_STEP).unwrap_or_else(|| port - RAIL_PORT_STEP),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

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
        assert_eq!((decode.pool().as_str(), decode.max_sessions()), ("default", 1_024));
        assert_eq!(config.transfer.mover, Mover::Engine);
        assert_eq!(config.rails[0].bind, "10.0.0.5:8981".parse().unwrap());
        assert_eq!(config.hosted_engines()[0].address.to_string(), "http://10.0.0.5:8000");
        let again = Config::from_toml(&config.to_toml(), "again").unwrap();
        assert_eq!(again, config, "{}", config.to_toml());
    }

    #[test]
    fn a_wildcard_engine_url_is_advertised_at_the_mesh_address() {
        let everywhere = SHORTEST.replace("localhost", "0.0.0.0");
        let address = |text: &str| Config::from_toml(text, "d0").unwrap().hosted_engines()[0].address.to_string();
        assert_eq!(address(&everywhere), "http://10.0.0.5:8000");
        assert_eq!(address(&format!("{everywhere}\nadvertise = \"http://gpu-5:80\"")), "http://gpu-5:80");
        assert_eq!(address(&everywhere.replace("10.0.0.5", "127.0.0.1")), "http://127.0.0.1:8000");
    }

    #[test]
    fn behind_nat_the_engine_and_rail_use_the_advertised_mesh_host() {
        let text = SHORTEST.replace("seeds", "advertise = \"gpu-5.example:30981\"\nseeds");
        let config = Config::from_toml(&text, "d0").unwrap();
        assert_eq!(config.hosted_engines()[0].address.to_string(), "http://gpu-5.example:8000");
        assert_eq!(config.rails[0].bind, "10.0.0.5:8981".parse().unwrap());
        assert_eq!(config.rails[0].advertise.clone().map(String::from), Some("gpu-5.example".to_owned()));
        assert_eq!(Config::from_toml(&config.to_toml(), "again").unwrap(), config);
    }

    #[test]
    fn keys_that_conflict_with_the_engine_section_are_rejected() {
        for (more, expected) in [
            ("[decode]\npool = \"a\"\nengine = {kind = \"api\"}", "decode.engine: cannot be combined with [engine]"),
            ("[transfer]\nmover = \"seam\"", "transfer.mover: found seam, allowed only engine"),
        ] {
            let error = Config::from_toml(&format!("{SHORTEST}{more}"), "d0").unwrap_err().to_string();
            assert!(error.contains(expected), "{error}");
        }
        let pool = Config::from_toml(&format!("{SHORTEST}[decode]\nmax_sessions = 9"), "d0").unwrap();
        assert_eq!(pool.decode.map(|decode| (decode.max_sessions(), decode.kv_bytes())), Some((9, KV_BYTES)));
    }
}
