//! `[gateway.discovery]`: which Kubernetes pods are engines.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::str::FromStr;
use std::time::Duration;

use serde::{Deserialize, Serialize};

use super::units::Span;
use super::{EngineEntry, EngineSpec, EngineUrl};
use crate::base::model::NodeName;
use crate::cores::routing::EngineRole;

/// The default engine port, the same as in vllm-router and sglang-router.
pub(crate) const DEFAULT_PORT: u16 = 80;
const DEFAULT_WATCH_TIMEOUT: Duration = Duration::from_secs(30);
/// The engine keys that are derived from the pod.
const POD_KEYS: [&str; 5] = ["url", "role", "name", "advertise", "bootstrap"];

/// Label selectors for the pods of one namespace, and how to reach the API server.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub(crate) struct DiscoveryConfig {
    /// Defaults to the gateway's own namespace.
    pub(crate) namespace: Option<String>,
    /// The engines' port, unless a pod's annotation names others.
    pub(crate) port: Option<u16>,
    /// Selects aggregated engines, which do both prefill and decode.
    pub(crate) selector: Option<Selector>,
    pub(crate) prefill_selector: Option<Selector>,
    pub(crate) decode_selector: Option<Selector>,
    /// The Kubernetes API server. Defaults to that of the gateway's own cluster. Any other server gets only the
    /// credentials configured here.
    pub(crate) api_server: Option<EngineUrl>,
    pub(crate) token_file: Option<PathBuf>,
    pub(crate) ca: Option<PathBuf>,
    pub(super) watch_timeout: Option<Span>,
    /// Keys of `[[engines]]` for every discovered engine.
    #[serde(skip_serializing_if = "toml::Table::is_empty")]
    pub(super) engine: toml::Table,
}

impl DiscoveryConfig {
    /// The selectors with their keys and roles. A pod has the role of the first that matches.
    pub(crate) fn selectors(&self) -> impl Iterator<Item = (&'static str, EngineRole, &Selector)> {
        let all = [
            ("prefill_selector", EngineRole::Prefill, &self.prefill_selector),
            ("decode_selector", EngineRole::Decode, &self.decode_selector),
            ("selector", EngineRole::Both, &self.selector),
        ];
        all.into_iter().filter_map(|(key, role, selector)| Some((key, role, selector.as_ref()?)))
    }

    /// One selector in Kubernetes' syntax that matches at least the pods of all selectors, so that one watch is enough.
    pub(crate) fn common_selector(&self) -> String {
        let keys = self.selectors().take(1).flat_map(|(_, _, first)| first.0.keys());
        let requirements = keys.filter_map(|key| {
            let values: Option<BTreeSet<&str>> =
                self.selectors().map(|(_, _, selector)| selector.0.get(key).map(String::as_str)).collect();
            match &Vec::from_iter(values?)[..] {
                [value] => Some(format!("{key}={value}")),
                ["", ..] => Some(key.clone()),
                values => Some(format!("{key} in ({})", values.join(","))),
            }
        });
        Vec::from_iter(requirements).join(",")
    }

    /// How long the API server keeps one watch open.
    pub(crate) fn watch_timeout(&self) -> Duration {
        self.watch_timeout.map_or(DEFAULT_WATCH_TIMEOUT, |Span(timeout)| timeout)
    }

    /// The settings that all discovered engines share, with a placeholder address. A CA implies `https://`.
    pub(crate) fn engine_template(&self) -> Result<EngineEntry, String> {
        if let Some(key) = POD_KEYS.into_iter().find(|key| self.engine.contains_key(*key)) {
            return Err(format!("found `{key}`, which each discovered engine takes from its pod"));
        }
        let mut table = self.engine.clone();
        table.insert("url".to_owned(), if table.contains_key("ca") { "https://pod" } else { "http://pod" }.into());
        table.try_into().map_err(|error: toml::de::Error| error.to_string().trim().replace('\n', " "))
    }
}

impl EngineSpec {
    /// Instantiates this template for one engine of a pod.
    pub(crate) fn for_pod(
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
        let (roles, max_sessions) = (vec![entry.mesh_role()], self.max_sessions);
        Some(Self { name, address: url, roles, max_sessions, is_section: false, entry })
    }
}

/// Labels that a pod must all have: `KEY=VALUE`, separated by commas or spaces. Never empty.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub(crate) struct Selector(BTreeMap<String, String>);

impl Selector {
    pub(crate) fn matches(&self, labels: &BTreeMap<String, String>) -> bool {
        self.0.iter().all(|(key, value)| labels.get(key) == Some(value))
    }

    /// Whether it matches every pod that `other` does.
    pub(super) fn covers(&self, other: &Self) -> bool {
        self.matches(&other.0)
    }
}

impl FromStr for Selector {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        const FORM: &str = "allowed KEY=VALUE, such as app=vllm, or several separated by commas";
        const NAME: &str = "at most 63 letters, digits, '-', '_' and '.', with a letter or digit at both ends";
        let mut labels = BTreeMap::new();
        for label in text.split(|c: char| c == ',' || c.is_whitespace()).filter(|label| !label.is_empty()) {
            let shown: String = label.chars().take(80).collect();
            let parts = label.split_once("==").or(label.split_once('='));
            let Some((key, value)) = parts.filter(|(key, _)| !key.ends_with('!')) else {
                return Err(format!("found {shown:?}, {FORM}"));
            };
            if !is_label_key(key) {
                return Err(format!("found {shown:?}, allowed a key of {NAME}, after an optional DOMAIN/"));
            }
            if !value.is_empty() && !is_label_name(value) {
                return Err(format!("found {shown:?}, allowed a value of {NAME}"));
            }
            if labels.insert(key.to_owned(), value.to_owned()).is_some_and(|earlier| earlier != value) {
                return Err(format!("found {key} with two values, allowed one, because a pod must match every label"));
            }
        }
        if labels.is_empty() { Err(format!("found no label, {FORM}")) } else { Ok(Self(labels)) }
    }
}

impl fmt::Display for Selector {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&Vec::from_iter(self.0.iter().map(|(key, value)| format!("{key}={value}"))).join(","))
    }
}

impl TryFrom<String> for Selector {
    type Error = String;

    fn try_from(text: String) -> Result<Self, String> {
        text.parse()
    }
}

impl From<Selector> for String {
    fn from(selector: Selector) -> Self {
        selector.to_string()
    }
}

fn is_label_key(key: &str) -> bool {
    match key.split_once('/') {
        Some((domain, name)) => domain.len() <= 253 && domain.split('.').all(is_dns_label) && is_label_name(name),
        None => is_label_name(key),
    }
}

fn is_label_name(text: &str) -> bool {
    let is_alphanumeric = |c: char| c.is_ascii_alphanumeric();
    text.len() <= 63
        && text.starts_with(is_alphanumeric)
        && text.ends_with(is_alphanumeric)
        && text.chars().all(|c| is_alphanumeric(c) || "-_.".contains(c))
}

/// Whether `text` is a label of RFC 1123, as a namespace's name is.
pub(crate) fn is_dns_label(text: &str) -> bool {
    is_label_name(text) && !text.contains(|c: char| c.is_ascii_uppercase() || "_.".contains(c))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::io::config::AgentConfig;

    fn load(keys: &str) -> Result<AgentConfig, String> {
        let text = format!("[node]\nname = 'g'\nroles = ['router']\n[tls]\ndev = true\n[gateway.discovery]\n{keys}");
        AgentConfig::from_toml(&text, "g.toml").map_err(|error| error.to_string())
    }

    #[test]
    fn selectors_are_read_as_people_type_them() {
        let selector: Selector = " role==decode, ome.io/service=Llama_3.1 empty=\nrole=decode".parse().unwrap();
        assert_eq!(selector.to_string(), "empty=,ome.io/service=Llama_3.1,role=decode");
    }

    #[test]
    fn one_watch_covers_all_selectors() {
        for (keys, common) in [
            ("selector = 'app=a tier=b'", "app=a,tier=b"),
            ("prefill_selector = 'app=a,role=p,x=1'\ndecode_selector = 'app=a,role=d'", "app=a,role in (d,p)"),
            ("prefill_selector = 'role='\ndecode_selector = 'role=d'", "role"),
            ("prefill_selector = 'a=1'\ndecode_selector = 'b=1'", ""),
        ] {
            assert_eq!(load(keys).unwrap().gateway_options.discovery.unwrap().common_selector(), common);
        }
    }

    #[test]
    fn mistakes_are_named() {
        for (keys, cause) in [
            ("", "found no selector"),
            ("selector = ''", "found no label"),
            ("selector = 'vllm'", "allowed KEY=VALUE"),
            ("selector = 'app!=vllm'", "allowed KEY=VALUE"),
            ("selector = 'app in (a,b)'", "allowed KEY=VALUE"),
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
        let reloaded = AgentConfig::from_toml(&config.to_toml(), "--check").unwrap();
        assert_eq!(reloaded.gateway_options, config.gateway_options);
        let template = config.direct_engine(reloaded.gateway_options.discovery.unwrap().engine_template().unwrap());
        let socket = "[fd00::7]:8000".parse().unwrap();
        let spec = template.for_pod("p".parse().unwrap(), EngineRole::Prefill, socket, Some(9)).unwrap();
        assert_eq!(spec.address.to_string(), "https://[fd00::7]:8000");
        assert_eq!(spec.entry.bootstrap.unwrap().to_string(), "http://[fd00::7]:9");
        assert_eq!((spec.entry.token_file, spec.roles), (Some("/key".into()), vec![crate::base::model::Role::Prefill]));
    }
}
