//! Configuration reload: which keys take effect at once, which need a restart, and how the new values reach each actor.

pub mod files;

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use seam_config::{AgentConfig, ConfigError, ConfigSource, GatewayConfig, TransferConfig};
use seam_cores::{health, ledger, policy};
use seam_findings::Kind;
use seam_io::net::{NodeIdentity, RenewError, TlsError};
use seam_types::diagnosis::names;

use super::mesh::MeshHandle;
use super::start::load_identity;
use super::{Agent, engine, gateway, settings};
use crate::server::{Access, ApiError};

/// The result of a reload. Keys are written as in the file, `section.key`.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Reloaded {
    /// Keys whose new value is in effect.
    pub changed: Vec<String>,
    /// Keys whose new value needs a restart; the old value stays in effect.
    pub at_next_start: Vec<String>,
}

/// A failed reload. The previous configuration stays in effect.
#[derive(Debug, thiserror::Error)]
pub enum ReloadError {
    /// The file is unreadable or invalid, or its reloadable values conflict with values that need a restart.
    #[error("{0}")]
    Config(#[from] ConfigError),
    /// The node's certificate is unusable.
    #[error("tls: {0}")]
    Tls(#[from] TlsError),
    /// The running node cannot switch to the new certificate.
    #[error("tls: {0}")]
    Renew(#[from] RenewError),
    /// The API's token or certificate cannot be used.
    #[error("{0}")]
    Api(#[from] ApiError),
}

impl Agent {
    /// Reloads the configuration and every file that it names, all or nothing. The result is logged and counted
    /// (`seam_config_reloads_total`).
    ///
    /// # Errors
    /// [`ReloadError`]; nothing has changed.
    pub async fn reload(&self, file: &Path) -> Result<Reloaded, ReloadError> {
        self.reload_from(ConfigSource::file(file)).await
    }

    pub(super) async fn reload_from(&self, source: ConfigSource) -> Result<Reloaded, ReloadError> {
        let result = self.apply(source).await;
        match &result {
            Ok(reloaded) => {
                for key in &reloaded.at_next_start {
                    tracing::warn!(%key, "this config change takes effect at the next start");
                }
                let config = self.config.borrow().hash();
                tracing::info!(
                    changed = ?reloaded.changed, %config,
                    "reloaded the configuration and the files that it names"
                );
                self.parts.cores.metrics.reloaded("ok");
                let changed = summary(&reloaded.changed);
                self.parts.console.history.record(
                    &self.node,
                    Kind::Reload,
                    format!("{} reloaded: {changed} changed", self.node),
                );
            }
            Err(error) => {
                tracing::error!(%error, "reload failed; keeping the old configuration");
                self.parts.cores.metrics.reloaded("refused");
                self.parts.console.history.record(
                    &self.node,
                    Kind::Reload,
                    format!("{} failed to reload its configuration", self.node),
                );
            }
        }
        result
    }

    async fn apply(&self, source: ConfigSource) -> Result<Reloaded, ReloadError> {
        let old = self.config.borrow().clone();
        let was = old.clone();
        let presented = self.identity();
        let read = read_files(move || {
            let new = source.load()?;
            let config = running(&was, &new);
            config.validate()?;
            let access = Access::load(&config.api)?;
            let clients = gateway::ClientAccess::load(&config)?;
            let engines = (engine::credentials::load_all(&config.hosted_engines())?, engine::direct::load(&config)?);
            // A development identity is generated at startup and kept.
            let identity = (!config.tls.dev).then(|| load_identity(&config, presented.as_ref())).transpose()?;
            Ok::<_, ReloadError>((new, config, access, clients, engines, identity))
        });
        let (new, config, access, clients, (hosted_credentials, direct), identity) = read.await?;
        // Pause orders during the reload. Applying an order sends settings to the policy core, and those would still
        // come from the old configuration.
        let _paused = self.parts.console.orders.paused().await;
        if let Some(identity) = identity {
            self.set_identity(&identity)?;
        }
        self.api.set_access(access);
        if let Some(gateway) = self.parts.gateway.get() {
            gateway.set_access(clients);
            self.parts.direct.configure(direct);
        }
        let hosted = self.parts.hosted.get();
        if let Some(hosted) = hosted {
            hosted.set_credentials(hosted_credentials);
        }
        config.warnings.iter().for_each(|warning| tracing::warn!("{warning}"));
        let reloaded = Reloaded { changed: differences(&old, &config), at_next_start: differences(&config, &new) };
        // Publish the configuration before the cores get it, so that no decision carries a hash that the status does
        // not show yet.
        let config = Arc::new(config);
        self.parts.cores.metrics.configured(config.policy.profile.as_str(), &config.hash());
        self.config.send_replace(config.clone());
        self.parts.cores.router.configure(&config);
        self.parts.cores.send_to_health(health::Input::Configure(settings::health(&config)));
        self.parts
            .cores
            .send_to_policy(policy::Input::Configure(Box::new(self.parts.console.orders.policy_settings(&config))));
        if let Some(ledger_settings) =
            hosted.map_or_else(|| settings::ledger(&config, None), |it| it.ledger_settings(&config))
        {
            self.parts.cores.send_to_ledger(ledger::Input::Configure(Box::new(ledger_settings)));
        }
        self.reloads.fetch_add(1, Ordering::Relaxed);
        Ok(reloaded)
    }

    fn identity(&self) -> Option<NodeIdentity> {
        self.parts.cores.mesh.get().map(MeshHandle::identity)
    }

    fn set_identity(&self, identity: &NodeIdentity) -> Result<(), RenewError> {
        let before = self.identity();
        if let Some(mesh) = self.parts.cores.mesh.get() {
            mesh.set_identity(identity)?;
        }
        if let Some(rails) = self.parts.traffic.rails.get() {
            rails.set_identity(identity)?;
        }
        match before.as_ref().and_then(NodeIdentity::secrets).zip(identity.secrets()) {
            Some((old, new)) if !old.overlaps(new) => tracing::warn!(
                "the cluster secret was replaced in one step: {new}; agents that still have the old one are cut off"
            ),
            Some((old, new)) if old != new => tracing::info!("the cluster secret changed: {new}"),
            Some(_) | None => {}
        }
        Ok(())
    }
}

/// Runs `read` on a blocking thread, because a disk that hangs must not stall the runtime, which may have one thread.
async fn read_files<T: Send + 'static>(read: impl FnOnce() -> T + Send + 'static) -> T {
    tokio::task::spawn_blocking(read).await.unwrap_or_else(|ended| std::panic::resume_unwind(ended.into_panic()))
}

/// The configuration in effect after reloading `new` over `old`.
fn running(old: &AgentConfig, new: &AgentConfig) -> AgentConfig {
    let mut merged = old.clone();
    merged.reload_added(new);
    let config = &mut merged.base;
    config.policy = new.policy.clone();
    config.probe = new.probe.clone();
    config.transfer = TransferConfig { mover: old.transfer.mover, ..new.transfer.clone() };
    config.api.token_file.clone_from(&new.api.token_file);
    config.api.tls.clone_from(&new.api.tls);
    if !new.has_implied_engine
        && let (Some(engine), Some(new)) = (&mut config.engine, new.engine.as_ref())
    {
        engine.priority = new.priority;
        engine.connector = new.connector;
        engine.bootstrap.clone_from(&new.bootstrap);
        engine.facts.clone_from(&new.facts);
        engine.stuck_after = new.stuck_after;
        engine.kv_bytes_per_token = new.kv_bytes_per_token;
        engine.token_file.clone_from(&new.token_file);
        engine.ca.clone_from(&new.ca);
    }
    if let (Some(gateway), Some(new)) = (&mut config.gateway, &new.gateway) {
        *gateway = GatewayConfig { bind: gateway.bind, drain: gateway.drain, ..new.clone() };
    }
    if old.tls.cert.is_some() && new.tls.cert.is_some() {
        config.tls = new.tls.clone();
    }
    if let (Some(decode), Some(new)) = (&mut config.decode, &new.decode) {
        decode.max_sessions = new.max_sessions;
        decode.soft_fraction = new.soft_fraction;
        decode.kv_bytes = new.kv_bytes;
    }
    merged
}

/// The keys in which two configurations differ.
fn differences(one: &AgentConfig, other: &AgentConfig) -> Vec<String> {
    let one = leaves(one);
    let other = leaves(other);
    let keys: std::collections::BTreeSet<_> = one.keys().chain(other.keys()).collect();
    keys.into_iter().filter(|key| one.get(*key) != other.get(*key)).cloned().collect()
}

/// Every value of a configuration by its key; list entries are keyed by index.
fn leaves(config: &AgentConfig) -> BTreeMap<String, toml::Value> {
    fn walk(key: String, value: toml::Value, found: &mut BTreeMap<String, toml::Value>) {
        let below = |name: &str| if key.is_empty() { name.to_owned() } else { format!("{key}.{name}") };
        match value {
            toml::Value::Table(table) => table.into_iter().for_each(|(name, value)| walk(below(&name), value, found)),
            toml::Value::Array(list) if list.iter().any(toml::Value::is_table) => {
                list.into_iter().enumerate().for_each(|(index, value)| walk(format!("{key}[{index}]"), value, found));
            }
            value => drop(found.insert(key, value)),
        }
    }
    let mut found = BTreeMap::new();
    if let Ok(table) = config.to_toml().parse() {
        walk(String::new(), toml::Value::Table(table), &mut found);
    }
    found
}

/// Lists the changed keys briefly. Keys inside the entries of a list are replaced by the name of that list.
fn summary(changed: &[String]) -> String {
    let mut keys = Vec::from_iter(changed.iter().map(|key| key.split_once('[').map_or(key.as_str(), |(list, _)| list)));
    keys.sort_unstable();
    keys.dedup();
    if keys.is_empty() { "no key".to_owned() } else { names(keys) }
}

#[cfg(test)]
mod tests {
    use super::*;

    const OLD: &str = r#"
        [node]
        name = "d0"
        roles = ["decode"]
        [tls]
        dev = true
        [decode]
        pool = "a"
        max_sessions = 4
        kv_bytes = "1MiB"
        [arena]
        path = "/dev/shm/x"
        size = "1MiB"
        [[rails]]
        name = "r0"
        bind = "127.0.0.1:0"
    "#;

    fn read(from: &str, to: &str) -> (AgentConfig, AgentConfig) {
        let old = OLD.to_owned();
        let new = OLD.replace(from, to);
        assert_ne!(old, new);
        (AgentConfig::from_toml(&old, "old").unwrap(), AgentConfig::from_toml(&new, "new").unwrap())
    }

    #[test]
    fn the_summary_names_a_list_once() {
        let changed = ["engines[10].name", "engines[10].url", "engines[3].url", "gateway.wait"].map(str::to_owned);
        assert_eq!([summary(&changed), summary(&[])], ["engines, gateway.wait", "no key"]);
    }

    #[test]
    fn reloadable_keys_change_and_are_reported() {
        for (from, to, key) in [
            ("max_sessions = 4", "max_sessions = 5", "decode.max_sessions"),
            ("max_sessions = 4", "max_sessions = 4\nsoft_fraction = 0.5", "decode.soft_fraction"),
            ("[arena]", "[probe]\ninterval = \"500ms\"\n[arena]", "probe.interval"),
            ("[arena]", "[transfer]\nbudget = \"2s\"\n[arena]", "transfer.budget"),
            (
                "[arena]",
                "[policy.thresholds]\nlatency_degraded_ms = 4.0\n[arena]",
                "policy.thresholds.latency_degraded_ms",
            ),
            ("[arena]", "[api]\ntoken_file = \"/x\"\n[arena]", "api.token_file"),
        ] {
            let (old, new) = read(from, to);
            let running = running(&old, &new);
            assert_eq!(differences(&old, &running), [key]);
            assert_eq!(running.base, new.base);
        }
    }

    #[test]
    fn other_keys_keep_their_value_and_are_reported() {
        for (from, to, key) in [
            ("name = \"d0\"", "name = \"d1\"", "node.name"),
            ("pool = \"a\"", "pool = \"b\"", "decode.pool"),
            ("size = \"1MiB\"", "size = \"2MiB\"", "arena.size"),
            ("bind = \"127.0.0.1:0\"", "bind = \"127.0.0.2:0\"", "rails[0].bind"),
            ("[arena]", "[api]\nbind = \"127.0.0.1:1\"\n[arena]", "api.bind"),
            ("[arena]", "[transfer]\nmover = \"engine\"\n[arena]", "transfer.mover"),
            ("[arena]", "[mesh]\nseeds = [\"127.0.0.1:1\"]\n[arena]", "mesh.seeds"),
        ] {
            let (old, new) = read(from, to);
            let running = running(&old, &new);
            assert_eq!(running.base, old.base);
            assert_eq!(differences(&running, &new), [key]);
        }
    }

    #[test]
    fn a_section_that_became_a_list_entry_keeps_its_key_until_the_next_start() {
        let node = "[node]\nname = 'd0'\nroles = ['decode']\n[tls]\ndev = true\n";
        let engine = "url = 'http://127.0.0.1:8000'\ntoken_file = '/key'";
        let [old, new] = ["[engine]", "[[engines]]\nrole = 'decode'"]
            .map(|header| AgentConfig::from_toml(&format!("{node}{header}\n{engine}"), "d0").unwrap());
        assert_eq!(running(&old, &new).hosted_engines(), old.hosted_engines());
    }

    #[test]
    fn a_gateway_whose_section_was_removed_keeps_its_certificate() {
        let [old, new] = ["[gateway.tls]\ncert = '/c'\nkey = '/k'", ""]
            .map(|section| AgentConfig::from_toml(&format!("{OLD}{section}"), "d0").unwrap());
        assert!(running(&old, &new).gateway_has_tls());
    }

    #[test]
    fn the_timeouts_of_connections_wait_for_the_next_start() {
        let [old, new] = ["", "connect_timeout = '9s'\nidle_timeout = '9s'\nread_timeout = '9s'"]
            .map(|keys| AgentConfig::from_toml(&format!("{OLD}[gateway]\n{keys}"), "d0").unwrap());
        let running = running(&old, &new);
        assert_eq!(differences(&old, &running), ["gateway.read_timeout"]);
        assert_eq!(differences(&running, &new), ["gateway.connect_timeout", "gateway.idle_timeout"]);
    }

    #[test]
    fn a_split_threshold_can_be_set_and_unset() {
        let [unset, set] = ["", "local_below_tokens = 256"]
            .map(|key| AgentConfig::from_toml(&format!("{OLD}[gateway]\n{key}"), "d0").unwrap());
        for (old, new, by_cost) in [(&unset, &set, false), (&set, &unset, true)] {
            let running = running(old, new);
            assert_eq!(running.rules().splits_by_cost, by_cost);
            assert_eq!(differences(old, &running), ["gateway.local_below_tokens"]);
        }
    }

    #[test]
    fn value_that_depends_on_a_restart_only_key_is_refused() {
        let (old, _) = read("name", "name ");
        let grown =
            OLD.replace("kv_bytes = \"1MiB\"", "kv_bytes = \"2MiB\"").replace("size = \"1MiB\"", "size = \"2MiB\"");
        let new = AgentConfig::from_toml(&grown, "new").unwrap();
        let error = running(&old, &new).validate().unwrap_err().to_string();
        assert!(error.contains("kv_bytes"), "{error}");
    }
}
