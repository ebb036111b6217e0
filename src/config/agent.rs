//! An agent's complete configuration. It consists of [`Config`], which cannot gain fields without breaking the public
//! API, and the keys that were added later.

use std::collections::BTreeMap;
use std::ops::Deref;
use std::path::Path;

use seam_engines::EngineKind;
use seam_io::net::{Secrets, TlsError};
use seam_router::{QueueMode, Rules};
use seam_types::model::{RailName, Role, WorkloadName};
use serde::Deserialize;

use super::added_keys::ADDED_KEYS;
use super::check::AddedFacts;
use super::class_keys::{AddedToPolicy, ClassKeys};
use super::engines::{EngineTls, derived_name};
use super::gateway::GatewayOptions;
use super::nics::NicsConfig;
use super::secret::{SECRET_VARIABLE, TlsOptions};
use super::source::Fallbacks;
use super::units::Span;
use super::{
    Config, ConfigError, ConfigSource, EngineEntry, EngineSpec, GatewayConfig, LocalEngineConfig, LocalEngineKind,
    Rack, check, reader,
};

/// The first parsing pass, which reads only [`ADDED_KEYS`] and `decode.max_sessions`, and skips all other keys.
#[derive(Default, Deserialize)]
#[serde(default)]
struct Added {
    engine: AddedToEngine,
    engines: Vec<EngineEntry>,
    engine_tls: EngineTls,
    gateway: GatewayOptions,
    decode: SessionLimit,
    tls: TlsOptions,
    nics: NicsConfig,
    policy: AddedToPolicy,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct AddedToEngine {
    rack: Option<Rack>,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct SessionLimit {
    max_sessions: Option<u32>,
}

/// A valid configuration of one agent.
#[derive(Clone, Debug)]
pub struct AgentConfig {
    pub base: Config,
    pub engines: Vec<EngineEntry>,
    pub engine_tls: EngineTls,
    /// The value of `engine.kind`, if the public type `LocalEngineKind` has no variant for it.
    pub(super) added_kind: Option<EngineKind>,
    /// The value of `engine.rack`.
    pub(super) rack: Option<Rack>,
    pub gateway_options: GatewayOptions,
    pub tls_options: TlsOptions,
    pub nics: NicsConfig,
    /// The keys of each class for which `Config` has no field. A class that sets none of them is left out.
    pub(crate) class_keys: BTreeMap<WorkloadName, ClassKeys>,
    /// The cluster secrets from `SEAM_SECRET`, unless `[tls]` names other credentials.
    pub(super) env_secrets: Option<Secrets>,
    /// `decode.max_sessions`, if the text sets it.
    pub max_sessions: Option<u32>,
    /// Whether `gateway.local_below_tokens` is set. If it is not, the estimated cost decides whether a request is split
    /// into prefill and decode.
    pub(super) has_split_threshold: bool,
    /// Whether `gateway.wait` is set.
    pub(super) has_wait: bool,
    /// Whether `gateway.reserve` is set explicitly. Only then does a class's reserve also act as its minimum share.
    pub has_reserve: bool,
    /// Whether `engine.stuck_after` is set.
    pub(crate) has_stuck_after: bool,
    /// Whether `decode.pool` is set. If it is not, the host's pool is named after its engine's model.
    pub has_pool: bool,
    /// The rails whose `bandwidth_gbps` is set. The others have a default that may not match their network.
    pub rails_with_bandwidth: Vec<RailName>,
    /// Whether `[[rails]]` is set. If it is not, an agent beside an engine has one rail, on the mesh's address.
    pub has_listed_rails: bool,
    /// Whether `base.engine` is only a placeholder rather than a configured `[engine]`. The placeholder is derived from
    /// the first entry of `engines` that this agent hosts.
    pub has_implied_engine: bool,
    /// Settings that were dropped or ignored, with the reasons.
    pub warnings: Vec<String>,
    /// The subset of `warnings` about keys that have no effect. These are also reported as findings.
    pub keys_without_effect: Vec<String>,
    /// The source to read again at a reload.
    pub source: ConfigSource,
    pub fallbacks: Fallbacks,
}

impl Deref for AgentConfig {
    type Target = Config;

    fn deref(&self) -> &Config {
        &self.base
    }
}

impl From<Config> for AgentConfig {
    fn from(base: Config) -> Self {
        Self {
            max_sessions: base.decode.as_ref().map(|decode| decode.max_sessions),
            // Treat most keys as explicitly set, because a `Config` does not record which ones were. Each key then
            // keeps the meaning that it had when `Config` was released.
            has_split_threshold: true,
            has_wait: true,
            has_reserve: base.gateway.as_ref().is_some_and(|it| it.reserve != GatewayConfig::default().reserve),
            has_stuck_after: true,
            has_pool: true,
            has_listed_rails: true,
            rails_with_bandwidth: base.rails.iter().map(|rail| rail.name.clone()).collect(),
            base,
            engines: Vec::new(),
            engine_tls: EngineTls::default(),
            added_kind: None,
            rack: None,
            gateway_options: GatewayOptions::default(),
            tls_options: TlsOptions::default(),
            nics: NicsConfig::default(),
            class_keys: BTreeMap::new(),
            env_secrets: None,
            has_implied_engine: false,
            warnings: Vec::new(),
            keys_without_effect: Vec::new(),
            source: ConfigSource::default(),
            fallbacks: Fallbacks::default(),
        }
    }
}

fn added_kind(text: &str) -> Option<EngineKind> {
    let table: toml::Table = text.parse().ok()?;
    let kind = EngineKind::from_name(table.get("engine")?.get("kind")?.as_str()?)?;
    LocalEngineKind::of(kind).is_none().then_some(kind)
}

fn rails_with_bandwidth(text: &str) -> Vec<RailName> {
    let table: toml::Table = text.parse().unwrap_or_default();
    let rails = table.get("rails").and_then(toml::Value::as_array).into_iter().flatten();
    let rails = rails.filter(|rail| rail.get("bandwidth_gbps").is_some());
    rails.filter_map(|rail| rail.get("name")?.as_str()?.parse().ok()).collect()
}

impl AgentConfig {
    /// Reads a file, and the secret in the environment.
    ///
    /// # Errors
    /// The file cannot be read, or as [`from_toml`](Self::from_toml).
    pub fn load(path: &Path) -> Result<Self, ConfigError> {
        let mut source = ConfigSource::file(path);
        source.read_env()?;
        source.load()
    }

    /// Parses `text`; `origin` names it in errors.
    ///
    /// # Errors
    /// Every problem found.
    pub fn from_toml(text: &str, origin: &str) -> Result<Self, ConfigError> {
        Self::parse(text, origin, None)
    }

    pub(super) fn parse(text: &str, origin: &str, env_secrets: Option<&Secrets>) -> Result<Self, ConfigError> {
        let added = reader::read::<Added>(text, origin);
        let skipped = ADDED_KEYS.into_iter().chain(is_gateway_with_session_limit(text).then_some("decode"));
        let added_kind = added_kind(text);
        let skipped = skipped.chain(added_kind.map(|_| "engine.kind"));
        let (Added { engine, engines, engine_tls, gateway, decode, tls, nics, policy }, mut document) =
            match (added, reader::read_without(text, origin, skipped)) {
                (Ok(added), Ok(base)) => (added.value, base),
                (added, base) => return Err(ConfigError::merge(origin, base.err().into_iter().chain(added.err()))),
            };
        let base: &mut Config = &mut document.value;
        let first_hosted = engines.iter().find(|entry| base.has_role(entry.mesh_role()));
        let has_implied_engine = base.engine.is_none() && first_hosted.is_some();
        base.engine = base.engine.take().or_else(|| first_hosted.map(EngineEntry::to_section));
        let ignores_env = base.tls.has_certificates() || tls.secret_file.is_some();
        let warning = || format!("ignoring {SECRET_VARIABLE}: the configuration names other credentials in [tls]");
        let warnings = if ignores_env && env_secrets.is_some() { vec![warning()] } else { Vec::new() };
        let env_secrets = if ignores_env { None } else { env_secrets.cloned() };
        let facts = AddedFacts {
            has_secret: tls.secret_file.is_some() || env_secrets.is_some(),
            has_tenant_header: gateway.tenant_header.is_some(),
        };
        let (mut base, mut problems) = Config::apply_defaults(&document, facts);
        problems.extend(policy.conflicts());
        let mut config = Self {
            engines,
            engine_tls,
            added_kind,
            rack: engine.rack,
            class_keys: policy.apply(&mut base.policy),
            gateway_options: gateway,
            tls_options: tls,
            nics,
            env_secrets,
            warnings,
            max_sessions: decode.max_sessions,
            has_wait: document.has_key("gateway.wait"),
            has_reserve: document.has_key("gateway.reserve"),
            has_split_threshold: document.has_key("gateway.local_below_tokens"),
            has_stuck_after: document.has_key("engine.stuck_after"),
            has_pool: document.has_key("decode.pool"),
            has_listed_rails: document.has_key("rails"),
            rails_with_bandwidth: rails_with_bandwidth(text),
            has_implied_engine,
            ..base.into()
        };
        problems.extend(check::added::check(&config));
        if !problems.is_empty() {
            return Err(document.refuse(problems));
        }
        config.drop_duplicates();
        for EngineSpec { name, .. } in config.direct_engines().iter().filter(|engine| !engine.entry.nics.is_empty()) {
            config
                .keys_without_effect
                .push(format!("engines.nics has no effect for {name}: set it for an agent on its host"));
        }
        if !config.nics.kv.is_empty() && !config.engines_choose_rails() {
            config
                .keys_without_effect
                .push("nics.kv (--kv-interface) has no effect: set it for an agent beside an engine".to_owned());
        }
        config.warnings.extend_from_slice(&config.keys_without_effect);
        Ok(config)
    }

    /// Removes repeated engine URLs, with a warning. A repeat is usually a mistake in a generated list, and is no
    /// reason to refuse to start.
    fn drop_duplicates(&mut self) {
        let section = if self.has_implied_engine { None } else { self.base.engine.as_ref() };
        let mut seen: Vec<_> = section.map(|engine| engine.url.clone()).into_iter().collect();
        self.engines.retain(|entry| {
            let is_new = !seen.contains(&entry.url);
            if is_new {
                seen.push(entry.url.clone())
            } else {
                self.warnings.push(format!(
                    "duplicate engine {}: it is listed more than once; using the first entry and its role",
                    entry.url
                ))
            }
            is_new
        });
    }

    /// The part of the configuration that already existed in Seam 0.2.
    #[must_use]
    pub fn base(&self) -> &Config {
        &self.base
    }

    /// Returns the effective configuration as TOML. Some keys are written only if they are set:
    /// `gateway.local_below_tokens`, `gateway.reserve`, `engine.stuck_after`, `decode.pool`, and every key that was
    /// added since 0.2.
    #[must_use]
    pub fn to_toml(&self) -> String {
        let text = self.base.to_toml();
        let has_own_limit = self.base.decode.is_none() && self.max_sessions.is_some();
        let has_added_keys = !self.engines.is_empty()
            || self.gateway_options != GatewayOptions::default()
            || self.tls_options != TlsOptions::default()
            || self.engine_tls != EngineTls::default()
            || self.nics != NicsConfig::default()
            || self.added_kind.is_some()
            || self.rack.is_some()
            || !self.class_keys.is_empty()
            || has_own_limit;
        let has_unset_keys = self.rules().splits_by_cost
            || (self.base.gateway.is_some() && !self.has_reserve)
            || (self.base.decode.is_some() && !self.has_pool)
            || (self.base.engine.is_some() && !self.has_stuck_after);
        if !has_added_keys && !has_unset_keys {
            return text;
        }
        let extended = || {
            let mut table: toml::Table = text.parse().ok()?;
            if self.has_implied_engine {
                table.remove("engine");
            }
            if !self.has_stuck_after
                && let Some(toml::Value::Table(engine)) = table.get_mut("engine")
            {
                engine.remove("stuck_after");
            }
            if let (Some(toml::Value::Table(engine)), Some(kind)) = (table.get_mut("engine"), self.added_kind) {
                engine.insert("kind".to_owned(), kind.as_str().into());
            }
            if let (Some(toml::Value::Table(engine)), Some(rack)) = (table.get_mut("engine"), &self.rack) {
                engine.insert("rack".to_owned(), rack.name().into());
            }
            if !self.engines.is_empty() {
                table.insert("engines".to_owned(), toml::Value::try_from(&self.engines).ok()?);
            }
            if let Some(toml::Value::Table(gateway)) = table.get_mut("gateway") {
                gateway.extend(toml::Table::try_from(&self.gateway_options).ok()?);
                if !self.has_split_threshold {
                    gateway.remove("local_below_tokens");
                }
                if !self.has_reserve {
                    gateway.remove("reserve");
                }
                if !self.has_wait && !self.gateway_options.models.is_empty() {
                    gateway.remove("wait");
                }
            }
            if let Some(toml::Value::Table(tls)) = table.get_mut("tls") {
                tls.extend(toml::Table::try_from(&self.tls_options).ok()?);
            }
            if self.engine_tls != EngineTls::default() {
                table.insert("engine_tls".to_owned(), toml::Value::try_from(&self.engine_tls).ok()?);
            }
            if self.nics != NicsConfig::default() {
                table.insert("nics".to_owned(), toml::Value::try_from(&self.nics).ok()?);
            }
            if !self.has_pool
                && let Some(toml::Value::Table(decode)) = table.get_mut("decode")
            {
                decode.remove("pool");
            }
            if has_own_limit && let Some(limit) = self.max_sessions {
                table.insert("decode".to_owned(), toml::toml! { max_sessions = limit }.into());
            }
            self.write_class_keys(&mut table);
            toml::to_string(&table).ok()
        };
        extended().unwrap_or(text)
    }

    /// Whether the gateway serves HTTPS.
    #[must_use]
    pub fn gateway_has_tls(&self) -> bool {
        self.gateway_options.tls.is_some()
    }

    /// Whether the agent issues its own certificate from a cluster secret.
    #[must_use]
    pub fn uses_secret(&self) -> bool {
        self.tls_options.secret_file.is_some() || self.env_secrets.is_some()
    }

    /// Reads the cluster's secrets, if the agent uses any.
    pub fn secrets(&self) -> Result<Option<Secrets>, TlsError> {
        match &self.tls_options.secret_file {
            Some(path) => Secrets::load(path).map(Some),
            None => Ok(self.env_secrets.clone()),
        }
    }

    /// A short fingerprint of the effective configuration.
    pub fn hash(&self) -> String {
        super::fingerprint(&self.to_toml())
    }

    pub fn rules(&self) -> Rules {
        let options = &self.gateway_options;
        let defaults = Rules::default();
        let Some(gateway) = &self.base.gateway else { return defaults };
        let policy = options.policy.unwrap_or(defaults.policy);
        let wait_ms = u64::try_from(gateway.wait.as_millis()).unwrap_or(u64::MAX);
        let queue = options.queue.unwrap_or_default();
        let default_cache_wait_ms = if queue == QueueMode::Engine { 0 } else { defaults.new_conversation_wait_ms };
        Rules {
            queue,
            awaits_models: self.has_wait && !options.models.is_empty(),
            local: gateway.local,
            local_below_tokens: gateway.local_below_tokens,
            splits_by_cost: !self.has_split_threshold,
            wait_ms,
            retries: options.retries.unwrap_or(defaults.retries),
            poison_ttl_ms: options.poison_ttl.map_or(defaults.poison_ttl_ms, |Span(ttl)| ttl.as_millis() as u64),
            policy,
            prefill_policy: options.prefill_policy.unwrap_or(policy),
            decode_policy: options.decode_policy.unwrap_or(policy),
            hedge: options.hedge.unwrap_or_default(),
            transfer_tests: options.transfer_tests.unwrap_or_default(),
            resume: options.resume(),
            output_check: options.output_check.unwrap_or_default(),
            new_conversation_wait_ms: (options.new_conversation_wait)
                .map_or(default_cache_wait_ms, |Span(wait)| wait.as_millis() as u64),
            weights: options.cost.unwrap_or_default().weights(),
        }
    }

    /// Whether this agent hosts the engine (reports it to the mesh), rather than only watching it for its own gateway.
    pub fn hosts(&self, entry: &EngineEntry) -> bool {
        self.has_role(entry.mesh_role())
    }

    /// The engines that this agent reports to the mesh: `[engine]`, and each entry of `[[engines]]` whose role is in
    /// `node.roles`.
    pub fn hosted_engines(&self) -> Vec<EngineSpec> {
        let section = if self.has_implied_engine { None } else { self.base.engine.as_ref() };
        let listed = || self.engines.iter().filter(|entry| self.hosts(entry));
        let has_one = section.is_none() && listed().count() == 1;
        let hosted = |entry: EngineEntry, name, roles, is_section| EngineSpec {
            name,
            address: self.advertised(&entry.url, entry.advertise.as_ref()),
            roles,
            max_sessions: self.max_sessions,
            is_section,
            entry: EngineEntry { tls: self.engine_tls.clone(), ..entry },
        };
        let node = &self.node.name;
        let section = section.map(|it| self.section_entry(it)).map(|mut entry| {
            entry.stuck_after.take_if(|_| !self.has_stuck_after);
            hosted(entry, node.clone(), self.node.roles.clone(), true)
        });
        let listed = listed().map(|entry| {
            let derived = || if has_one { node.clone() } else { derived_name(Some(node), &entry.url) };
            hosted(entry.clone(), entry.name.clone().unwrap_or_else(derived), vec![entry.mesh_role()], false)
        });
        section.into_iter().chain(listed).collect()
    }

    fn section_entry(&self, section: &LocalEngineConfig) -> EngineEntry {
        let entry = EngineEntry::from_section(section);
        EngineEntry {
            kind: self.added_kind.or(entry.kind),
            key: self.source.engine_key().cloned(),
            rack: self.rack.clone(),
            ..entry
        }
    }

    /// The engines that this agent's gateway watches itself.
    pub fn direct_engines(&self) -> Vec<EngineSpec> {
        self.engines.iter().filter(|entry| !self.hosts(entry)).map(|entry| self.direct_engine(entry.clone())).collect()
    }

    pub fn direct_engine(&self, entry: EngineEntry) -> EngineSpec {
        EngineSpec {
            name: entry.name.clone().unwrap_or_else(|| derived_name(None, &entry.url)),
            address: entry.url.clone(),
            roles: vec![entry.mesh_role()],
            max_sessions: self.max_sessions,
            is_section: false,
            entry: EngineEntry { tls: self.engine_tls.clone(), ..entry },
        }
    }

    /// Applies the added keys from `new` at a reload. Two things cannot be reloaded: the set of engines that this agent
    /// hosts, and the timeouts that the gateway's listener and client were built with.
    pub fn reload_added(&mut self, new: &Self) {
        self.class_keys.clone_from(&new.class_keys);
        let identity =
            |entry: &EngineEntry| (entry.url.clone(), entry.role, entry.name.clone(), entry.advertise.clone());
        let hosted = |config: &Self| Vec::from_iter(config.engines.iter().filter(|it| self.hosts(it)).map(identity));
        if hosted(self) == hosted(new) {
            self.engines.clone_from(&new.engines);
        } else {
            let kept = self.engines.iter().filter(|entry| self.hosts(entry));
            self.engines = kept.chain(new.engines.iter().filter(|entry| !self.hosts(entry))).cloned().collect();
        }
        if self.uses_secret() && new.uses_secret() {
            self.tls_options = new.tls_options.clone();
            self.env_secrets = new.env_secrets.clone();
        }
        // A gateway whose section was removed keeps its settings until the next start.
        if new.gateway.is_some() {
            let GatewayOptions { connect_timeout, idle_timeout, .. } = self.gateway_options;
            self.gateway_options = GatewayOptions { connect_timeout, idle_timeout, ..new.gateway_options.clone() };
            self.has_split_threshold = new.has_split_threshold;
            self.has_wait = new.has_wait;
            self.has_reserve = new.has_reserve;
        }
        if self.has_role(Role::Decode) == new.has_role(Role::Decode) {
            self.max_sessions = new.max_sessions;
        }
        self.has_stuck_after = new.has_stuck_after;
        if new.base.engine.is_some() && !new.has_implied_engine {
            self.rack.clone_from(&new.rack);
        }
        self.engine_tls.clone_from(&new.engine_tls);
        self.nics.clone_from(&new.nics);
        self.keys_without_effect.clone_from(&new.keys_without_effect);
        self.warnings = new.warnings.clone();
        self.source = new.source.clone();
    }

    /// Validates a configuration that a reload has merged.
    pub fn validate(&self) -> Result<(), ConfigError> {
        let has_tenant_header = self.gateway_options.tenant_header.is_some();
        let mut problems = check::check(&self.base, AddedFacts { has_secret: self.uses_secret(), has_tenant_header });
        problems.extend(check::added::check(self));
        if problems.is_empty() { Ok(()) } else { Err(ConfigError { origin: "configuration".to_owned(), problems }) }
    }
}

/// Whether `text` configures a gateway that has no decode role, but has a `[decode]` section with only `max_sessions`
/// in it. In that case, `max_sessions` applies to the engines that the gateway watches.
fn is_gateway_with_session_limit(text: &str) -> bool {
    let Ok(table) = text.parse::<toml::Table>() else { return false };
    let roles = table.get("node").and_then(|node| node.get("roles")?.as_array());
    let decode = table.get("decode").and_then(toml::Value::as_table);
    table.contains_key("gateway")
        && roles.is_some_and(|roles| !roles.contains(&"decode".into()))
        && decode.is_some_and(|decode| decode.keys().eq(["max_sessions"]))
}

#[cfg(test)]
mod tests;
