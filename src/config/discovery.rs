//! `[gateway.discovery]`: which Kubernetes pods are engines.

mod ports;
mod selector;

use std::net::SocketAddr;
use std::path::PathBuf;
use std::time::Duration;

use seam_router::EngineRole;
use seam_types::model::NodeName;
use serde::{Deserialize, Serialize};

use super::units::Span;
use super::{EngineEntry, EngineSpec, EngineUrl};
pub use ports::Ports;
pub(crate) use selector::is_label_key;
pub use selector::{Selector, is_dns_label};

/// The default engine port, the same as in vllm-router and sglang-router.
pub const DEFAULT_PORT: u16 = 80;
const DEFAULT_WATCH_TIMEOUT: Duration = Duration::from_secs(30);
/// The label with which a DisaggregatedSet, as used in llm-d, distinguishes the pods of a new rollout from older pods.
const REVISION_LABEL: &str = "disaggregatedset.x-k8s.io/revision";
/// The engine keys that are derived from the pod.
const POD_KEYS: [&str; 5] = ["url", "role", "name", "advertise", "bootstrap"];

/// Label selectors for the pods of one namespace, and how to reach the API server.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct DiscoveryConfig {
    /// The namespace to watch. Defaults to the gateway's own namespace.
    pub namespace: Option<String>,
    /// The ports of each pod's engines. `prefill_port`, `decode_port` and a pod's annotation override them.
    pub port: Option<Ports>,
    pub(crate) prefill_port: Option<Ports>,
    pub(crate) decode_port: Option<Ports>,
    /// A prefill pod and a decode pod are not paired if they differ in any of these labels.
    pub(super) pair_labels: Option<Vec<String>>,
    /// The label whose value is a pod's rack.
    pub rack_label: Option<String>,
    /// Selects aggregated engines, which do both prefill and decode.
    pub selector: Option<Selector>,
    pub prefill_selector: Option<Selector>,
    pub decode_selector: Option<Selector>,
    /// The Kubernetes API server. Defaults to that of the gateway's own cluster. Any other server gets only the
    /// credentials configured here.
    pub api_server: Option<EngineUrl>,
    pub token_file: Option<PathBuf>,
    pub ca: Option<PathBuf>,
    pub(super) watch_timeout: Option<Span>,
    /// Keys of `[[engines]]` for every discovered engine.
    #[serde(skip_serializing_if = "toml::Table::is_empty")]
    pub(super) engine: toml::Table,
}

impl DiscoveryConfig {
    /// The selectors with their keys and roles. A pod has the role of the first selector that matches it.
    pub fn selectors(&self) -> impl Iterator<Item = (&'static str, EngineRole, &Selector)> {
        let all = [
            ("prefill_selector", EngineRole::Prefill, &self.prefill_selector),
            ("decode_selector", EngineRole::Decode, &self.decode_selector),
            ("selector", EngineRole::Both, &self.selector),
        ];
        all.into_iter().filter_map(|(key, role, selector)| Some((key, role, selector.as_ref()?)))
    }

    /// Returns one selector, in Kubernetes' syntax, that matches every pod that any configured selector matches. A
    /// single watch on the API server is then enough.
    pub fn common_selector(&self) -> String {
        Selector::union(&Vec::from_iter(self.selectors().map(|(.., selector)| selector)))
    }

    /// The configured ports of the pods with this role.
    pub fn ports(&self, role: EngineRole) -> Option<&Ports> {
        let own = match role {
            EngineRole::Prefill => &self.prefill_port,
            EngineRole::Decode => &self.decode_port,
            EngineRole::Both => &None,
        };
        own.as_ref().or(self.port.as_ref())
    }

    pub fn pair_labels(&self) -> Vec<&str> {
        self.pair_labels.as_ref().map_or_else(|| vec![REVISION_LABEL], |keys| keys.iter().map(String::as_str).collect())
    }

    /// How long the API server keeps one watch open.
    pub fn watch_timeout(&self) -> Duration {
        self.watch_timeout.map_or(DEFAULT_WATCH_TIMEOUT, |Span(timeout)| timeout)
    }

    /// The settings that all discovered engines share, with a placeholder address. A CA implies `https://`.
    pub fn engine_template(&self) -> Result<EngineEntry, String> {
        if let Some(key) = POD_KEYS.into_iter().find(|key| self.engine.contains_key(*key)) {
            return Err(format!("found `{key}`, which each discovered engine takes from its pod"));
        }
        let mut table = self.engine.clone();
        table.insert("url".to_owned(), if table.contains_key("ca") { "https://pod" } else { "http://pod" }.into());
        EngineEntry::from_table(&table).map_err(|error| error.to_string().trim().replace('\n', " "))
    }
}

impl EngineSpec {
    /// Instantiates this template for one engine of a pod.
    pub fn for_pod(
        &self,
        name: NodeName,
        role: EngineRole,
        socket: SocketAddr,
        bootstrap_port: Option<u16>,
    ) -> Option<Self> {
        let scheme = if self.entry.url.is_tls() { "https" } else { "http" };
        let url: EngineUrl = format!("{scheme}://{socket}").parse().ok()?;
        let bootstrap = bootstrap_port.map(|port| format!("http://{}", SocketAddr::new(socket.ip(), port)).parse());
        let entry =
            EngineEntry { url: url.clone(), role, bootstrap: bootstrap.transpose().ok()?, ..self.entry.clone() };
        let roles = vec![entry.mesh_role()];
        let max_sessions = self.max_sessions;
        Some(Self { name, address: url, roles, max_sessions, is_section: false, entry })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Config;

    fn load(keys: &str) -> Result<Config, String> {
        let text = format!("[node]\nname = 'g'\nroles = ['router']\n[tls]\ndev = true\n[gateway.discovery]\n{keys}");
        Config::from_toml(&text, "g.toml").map_err(|error| error.to_string())
    }

    #[test]
    fn one_watch_covers_all_selectors() {
        for (keys, common) in [
            ("selector = 'app=a tier=b'", "app=a,tier=b"),
            ("prefill_selector = 'app=a,role=p,x=1'\ndecode_selector = 'app=a,role=d'", "app=a,role in (d,p)"),
            ("prefill_selector = '!x,role=p'\ndecode_selector = '!x,role in (b,d)'", "role in (b,d,p),!x"),
            ("prefill_selector = 'role='\ndecode_selector = 'role=d'", "role"),
            ("prefill_selector = 'a=1'\ndecode_selector = 'b=1'", ""),
        ] {
            assert_eq!(load(keys).unwrap().gateway.unwrap().discovery.unwrap().common_selector(), common);
        }
    }

    #[test]
    fn mistakes_are_named() {
        for (keys, cause) in [
            ("", "found no selector"),
            ("selector = ''", "found no label"),
            ("selector = 'app in a,b'", "allowed KEY=VALUE"),
            ("selector = 'app in (a,b'", "allowed KEY=VALUE"),
            ("selector = 'index>first'", "allowed KEY=VALUE"),
            ("prefill_selector = 'a in (1,2)'\ndecode_selector = 'a=1'", "prefill_selector matches all"),
            ("selector = 'a=1'\ndecode_port = '9-8'", "gateway.discovery.decode_port"),
            ("selector = 'a=1'\npair_labels = ['a=1']", "gateway.discovery.pair_labels"),
            ("selector = 'a=1'\nrack_label = 'a=1'", "gateway.discovery.rack_label"),
            ("selector = '=a'", "allowed a key"),
            ("selector = 'Ome.io/a=b'", "allowed a key"),
            ("selector = 'app=\"vllm\"'", "allowed a value"),
            ("selector = 'app=$(NAME)'", "allowed a value"),
            ("selector = 'a=1 a=2'", "two values"),
            ("prefill_selector = 'a=1'\ndecode_selector = 'a=1,b=2'", "prefill_selector matches all"),
            ("selector = 'a=1'\nnamespace = '../Prod'", "gateway.discovery.namespace"),
            ("selector = 'a=1'\nport = 0", "gateway.discovery.port"),
            ("selector = 'a=1'\nwatch_timeout = '0s'", "gateway.discovery.watch_timeout"),
            ("selector = 'a=1'\napi_server = 'http://10.0.0.1'\ntoken_file = '/t'", "unencrypted"),
            ("selector = 'a=1'\napi_server = 'http://localhost:8001'\nca = '/ca'", "gateway.discovery.ca"),
            ("selector = 'a=1'\nengine.role = 'decode'", "takes from its pod"),
            ("selector = 'a=1'\nengine.stuck = '1s'", "unknown field `stuck`"),
            ("selector = 'a=1'\nengine.stuck_after = '1ms'", "gateway.discovery.engine.stuck_after"),
        ] {
            let error = load(keys).unwrap_err();
            assert!(error.contains(cause), "{keys}: {error}");
        }
    }

    #[test]
    fn an_engine_has_the_shared_keys_and_the_address_of_its_pod() {
        let config = load("selector = 'a=1'\nengine = { ca = '/ca', token_file = '/key' }").unwrap();
        let reloaded = Config::from_toml(&config.to_toml(), "--check").unwrap();
        assert_eq!(reloaded.gateway, config.gateway);
        let template = config.direct_engine(reloaded.gateway.unwrap().discovery.unwrap().engine_template().unwrap());
        let socket = "[fd00::7]:8000".parse().unwrap();
        let spec = template.for_pod("p".parse().unwrap(), EngineRole::Prefill, socket, Some(9)).unwrap();
        assert_eq!(spec.address.to_string(), "https://[fd00::7]:8000");
        assert_eq!(spec.entry.bootstrap.unwrap().to_string(), "http://[fd00::7]:9");
        assert_eq!((spec.entry.token_file, spec.roles), (Some("/key".into()), vec![seam_types::model::Role::Prefill]));
    }
}
