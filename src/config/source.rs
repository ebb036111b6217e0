//! Merges a configuration from a file, the command line, or both.

mod defaults;

use std::net::{IpAddr, SocketAddr};
use std::path::{Path, PathBuf};

use seam_engines::Secret;
use seam_io::net::{DEFAULT_MESH_PORT, Secrets};
use seam_router::EngineRole;
use seam_types::model::BackendKind;
use toml::{Table, Value};

use super::reader::read_file;
use super::secret::SECRET_VARIABLE;
use super::{ApiConfig, Config, ConfigError, EngineEntry, EngineUrl, GatewayConfig, Problem, check};
pub use defaults::Fallbacks;

const COMMAND_LINE: &str = "command line";
/// The environment variable that stands for `--api-key`. Unlike a command line, other users cannot read it.
const API_KEY_VARIABLE: &str = "SEAM_API_KEY";

/// A file, and the flags that override it.
#[derive(Clone, Debug, Default)]
pub struct ConfigSource {
    /// The configuration file. Without one, the agent needs no certificate and no data directory.
    pub file: Option<PathBuf>,
    /// The gateway's IP address.
    pub host: Option<IpAddr>,
    /// The gateway's port.
    pub port: Option<u16>,
    engines: Vec<Table>,
    /// The engines that the agent reports to the mesh. Unlike the entries of `engines`, these do not turn the agent
    /// into a gateway.
    hosted: Vec<Table>,
    /// The transfer backend of the agent's rail. It is set for an agent that has no engine, and moves KV caches itself.
    rail: Option<BackendKind>,
    /// The only IP address on which the mesh listens.
    address: Option<IpAddr>,
    env_secrets: Option<Secrets>,
    /// The engines' API key. It is kept out of `settings`, so that it is never printed or recorded with the
    /// configuration.
    engine_key: Option<Secret>,
    /// Seam's directory for the user's state. Only [`read_env`](Self::read_env) sets it.
    pub(super) state_dir: Option<PathBuf>,
    /// Dotted keys with their values, in order.
    settings: Vec<(String, Value)>,
}

impl ConfigSource {
    /// A file without overrides.
    #[must_use]
    pub fn file(path: &Path) -> Self {
        Self { file: Some(path.to_owned()), ..Self::default() }
    }

    /// Adds an entry to `[[engines]]`.
    pub fn add_engine(&mut self, url: &EngineUrl, role: EngineRole, name: Option<&str>, bootstrap_port: Option<u16>) {
        let mut entry = engine_table(url, role, bootstrap_port);
        entry.extend(name.map(|name| ("name".to_owned(), name.into())));
        self.engines.push(entry);
    }

    /// Adds an entry to `[[engines]]` for an engine beside this agent. `node.roles` must cover its role.
    pub fn add_hosted_engine(&mut self, url: &EngineUrl, role: EngineRole, bootstrap_port: Option<u16>) {
        self.hosted.push(engine_table(url, role, bootstrap_port));
    }

    /// Makes this an agent that moves KV caches itself, over one rail of this backend. `node.roles` must be set too.
    pub fn set_rail(&mut self, backend: BackendKind) {
        self.rail = Some(backend);
    }

    /// Makes the mesh listen on this address at its default port. If it is a loopback address, the API listens on it
    /// too.
    pub fn set_address(&mut self, address: IpAddr) {
        self.address = Some(address);
    }

    /// Sets the API key of the listed and discovered engines that have no `token_file`. Clients must send this key
    /// too, unless `gateway.token_file` gives them keys of their own.
    pub fn set_engine_key(&mut self, key: Secret) {
        self.engine_key = Some(key);
    }

    /// Like [`set_engine_key`](Self::set_engine_key), for a user's text. An empty one, as from an unset variable, sets
    /// no key.
    ///
    /// # Errors
    /// The text is not one key. The message does not quote it.
    pub fn read_engine_key(&mut self, text: &str) -> Result<(), String> {
        let key = text.trim();
        if !key.bytes().all(|byte| byte.is_ascii_graphic()) {
            return Err(format!(
                "found {} bytes, allowed one key of printable ASCII characters without spaces",
                key.len()
            ));
        }
        if !key.is_empty() {
            self.set_engine_key(Secret(key.to_owned()));
        }
        Ok(())
    }

    pub fn engine_key(&self) -> Option<&Secret> {
        self.engine_key.as_ref()
    }

    /// Takes the cluster secret from `SEAM_SECRET`, and the API key from `SEAM_API_KEY` unless one is set. An empty
    /// variable counts as unset. Also locates the user's state directory.
    ///
    /// # Errors
    /// A variable does not hold a valid secret or key.
    pub fn read_env(&mut self) -> Result<(), ConfigError> {
        let text = std::env::var_os(SECRET_VARIABLE).filter(|text| !text.is_empty());
        let secrets = text.map(|text| text.to_string_lossy().parse::<Secrets>()).transpose();
        self.env_secrets = secrets.map_err(|error| ConfigError::single(SECRET_VARIABLE, "", error.to_string()))?;
        if self.engine_key.is_none() {
            let key = std::env::var_os(API_KEY_VARIABLE).unwrap_or_default();
            self.read_engine_key(&key.to_string_lossy())
                .map_err(|detail| ConfigError::single(API_KEY_VARIABLE, "", detail))?;
        }
        self.state_dir = super::state_dir::from_env();
        Ok(())
    }

    /// Overrides a key, given as `KEY=VALUE`. A value that is not valid TOML is taken as a string.
    ///
    /// # Errors
    /// There is no `=`, or no key before it.
    pub fn set(&mut self, assignment: &str) -> Result<(), String> {
        let parts = assignment.split_once('=').map(|(key, value)| (key.trim(), value.trim()));
        let Some((key, text)) = parts.filter(|(key, _)| key.split('.').all(|part| !part.is_empty())) else {
            return Err(format!("found {assignment:?}, allowed KEY=VALUE, such as gateway.wait=10s"));
        };
        let value = text.parse::<Value>().ok().filter(|value| !value.is_datetime());
        self.settings.push((key.to_owned(), value.unwrap_or_else(|| text.into())));
        Ok(())
    }

    /// Whether any engine is given outside the file.
    #[must_use]
    pub fn has_engines(&self) -> bool {
        !self.engines.is_empty() || !self.hosted.is_empty()
    }

    /// Reads the file, applies the overrides, and checks the result.
    ///
    /// # Errors
    /// Every problem found.
    pub fn load(&self) -> Result<Config, ConfigError> {
        let mut config = self.merge()?;
        config.engines.iter_mut().for_each(|entry| entry.key.clone_from(&self.engine_key));
        Ok(config)
    }

    fn merge(&self) -> Result<Config, ConfigError> {
        let (text, origin) = match &self.file {
            Some(path) => read_file(path)?,
            None => (String::new(), COMMAND_LINE.to_owned()),
        };
        let has_overrides = self.host.is_some()
            || self.port.is_some()
            || self.address.is_some()
            || self.has_engines()
            || !self.settings.is_empty();
        let table = text.parse::<Table>().ok();
        // A gateway's file without `[node]` gets the same defaults as a gateway that is started from flags alone.
        let is_bare = |table: &Table| table.contains_key("gateway") && !table.contains_key("node");
        // Those defaults also apply if flags are given and the file contains only `[policy]`.
        let has_only_policy = |table: &Table| has_overrides && table.keys().all(|key| key == "policy");
        let needs_defaults = self.file.is_none() || table.as_ref().is_some_and(|it| is_bare(it) || has_only_policy(it));
        let table = if has_overrides || needs_defaults { table } else { None };
        let Some(mut table) = table else {
            // Parse the original text, so that errors keep their line numbers.
            return Ok(Config { source: self.clone(), ..Config::parse(&text, &origin, self.env_secrets.as_ref())? });
        };
        let origin =
            if self.file.is_some() && has_overrides { format!("{origin} and the {COMMAND_LINE}") } else { origin };
        let refuse = |key: &str, detail| ConfigError::single(&origin, key, detail);
        self.apply(&mut table).map_err(|(key, detail)| refuse(&key, detail))?;
        let fallbacks = if needs_defaults {
            self.fill_in(&mut table, &defaults::ThisHost).map_err(|detail| refuse("", detail))?
        } else {
            Fallbacks::default()
        };
        let merged = toml::to_string(&table).map_err(|error| refuse("", error.to_string()))?;
        match Config::parse(&merged, &origin, self.env_secrets.as_ref()) {
            Ok(config) => Ok(Config { source: self.clone(), fallbacks, ..config }),
            Err(error) if has_overrides || self.file.is_none() => Err(self.in_terms_of_flags(error)),
            Err(mut error) => {
                // Line numbers in the merged text do not match the file, so parse the file alone to find the right
                // ones.
                let own = Config::parse(&text, &origin, None).err().map(|it| it.problems).unwrap_or_default();
                for problem in &mut error.problems {
                    problem.line = own.iter().find(|own| own.key == problem.key).and_then(|own| own.line);
                }
                Err(error)
            }
        }
    }

    fn apply(&self, table: &mut Table) -> Result<(), (String, String)> {
        // An `engine.…` setting applies to every entry of `[[engines]]`, unless there is an `[engine]` section.
        let sets_section = table.contains_key("engine") || self.settings.iter().any(|(key, _)| key == "engine.url");
        let mut defaults = Table::new();
        for (key, value) in self.address_settings().iter().chain(&self.settings) {
            let result = if !sets_section && let Some(key) = key.strip_prefix("engine.") {
                set(&mut defaults, key, value.clone())
            } else {
                set(table, key, value.clone())
            };
            result.map_err(|detail| (key.clone(), detail))?;
        }
        for entry in table.get_mut("engines").and_then(Value::as_array_mut).into_iter().flatten() {
            entry.as_table_mut().into_iter().for_each(|entry| entry.extend(defaults.clone()));
        }
        if self.has_engines() {
            let listed = table.entry("engines").or_insert_with(|| Value::Array(Vec::new()));
            let listed = listed.as_array_mut().ok_or_else(|| {
                ("engines".to_owned(), "must be an array of tables, written as [[engines]]".to_owned())
            })?;
            let with_defaults = |own: &Table| Value::Table(defaults.clone().into_iter().chain(own.clone()).collect());
            listed.extend(self.engines.iter().chain(&self.hosted).map(with_defaults));
        }
        if !self.engines.is_empty() {
            table.entry("gateway").or_insert_with(|| Table::new().into());
        }
        if get(table, "gateway.discovery").is_some() {
            for (key, value) in &defaults {
                set(table, &format!("gateway.discovery.engine.{key}"), value.clone())
                    .map_err(|detail| (format!("engine.{key}"), detail))?;
            }
        } else if !defaults.is_empty() && !table.contains_key("engines") {
            self.check_defaults(&defaults)?;
        }
        if self.host.is_some() || self.port.is_some() {
            let bind = gateway_bind(table);
            let bind = SocketAddr::new(self.host.unwrap_or(bind.ip()), self.port.unwrap_or(bind.port()));
            set(table, "gateway.bind", bind.to_string().into()).map_err(|detail| ("gateway".to_owned(), detail))?;
        }
        Ok(())
    }

    fn address_settings(&self) -> Vec<(String, Value)> {
        let Some(address) = self.address else { return Vec::new() };
        let setting = |key: &str, port| (key.to_owned(), SocketAddr::new(address, port).to_string().into());
        let mut settings = vec![setting("mesh.bind", DEFAULT_MESH_PORT)];
        // Bind the API to the address only if it is loopback. On any other address, the API would need a token.
        if address.is_loopback() {
            settings.push(setting("api.bind", ApiConfig::default().bind.port()));
        }
        settings
    }

    /// Validates the `engine.…` settings when no engine is listed. They then apply only to engines added at run time.
    fn check_defaults(&self, defaults: &Table) -> Result<(), (String, String)> {
        if defaults.contains_key("token_file") {
            let detail =
                "has no effect: no engine is listed, and engines added at run time do not inherit this API key";
            return Err(("engine.token_file".to_owned(), detail.to_owned()));
        }
        let entry = "https://engine:8000".parse().and_then(|url| self.added_engine(&url, EngineRole::Prefill, None));
        entry.map(drop).map_err(|detail| ("engine".to_owned(), detail))
    }

    /// Rewrites errors for a configuration that flags contributed to. Drops the line numbers, which refer to merged
    /// text that the user never sees. Reports a bad `engine.…` setting once, instead of once per engine.
    fn in_terms_of_flags(&self, error: ConfigError) -> ConfigError {
        let mut problems: Vec<Problem> = Vec::new();
        for Problem { key, detail, .. } in error.problems {
            let shared =
                key.strip_prefix("engines[").and_then(|rest| Some(format!("engine.{}", rest.split_once("].")?.1)));
            let key = shared.filter(|shared| self.settings.iter().any(|(key, _)| key == shared)).unwrap_or(key);
            let problem = Problem { line: None, key, detail };
            if !problems.contains(&problem) {
                problems.push(problem);
            }
        }
        ConfigError { problems, ..error }
    }

    /// The entry of an engine that is added at run time. It inherits the command line's `engine.…` settings, except for
    /// the API key and the name.
    pub fn added_engine(
        &self,
        url: &EngineUrl,
        role: EngineRole,
        bootstrap_port: Option<u16>,
    ) -> Result<EngineEntry, String> {
        let mut table = Table::new();
        for (key, value) in &self.settings {
            let inherits = |key: &&str| !matches!(*key, "token_file" | "name") && (*key != "ca" || url.is_tls());
            if let Some(key) = key.strip_prefix("engine.").filter(inherits) {
                set(&mut table, key, value.clone())?;
            }
        }
        table.extend(engine_table(url, role, bootstrap_port));
        let entry = EngineEntry::from_table(&table).map_err(|error| error.message().to_owned())?;
        check::check_entry(&entry)
            .first()
            .map_or(Ok(entry), |problem| Err(format!("{}: {}", problem.key, problem.detail)))
    }
}

fn engine_table(url: &EngineUrl, role: EngineRole, bootstrap_port: Option<u16>) -> Table {
    let mut entry =
        Table::from_iter([("url".to_owned(), url.to_string().into()), ("role".to_owned(), role.as_str().into())]);
    let bootstrap = bootstrap_port.map(|port| seam_io::net::http_origin(url.host(), port));
    entry.extend(bootstrap.map(|url| ("bootstrap".to_owned(), url.into())));
    entry
}

fn set(mut table: &mut Table, key: &str, value: Value) -> Result<(), String> {
    let (sections, leaf) = key.rsplit_once('.').unwrap_or(("", key));
    for section in sections.split('.').filter(|section| !section.is_empty()) {
        let inner = table.entry(section).or_insert_with(|| Table::new().into()).as_table_mut();
        table = inner.ok_or_else(|| {
            format!("cannot set a key inside {section}, which is not a table; set {section} as a whole")
        })?;
    }
    table.insert(leaf.to_owned(), value);
    Ok(())
}

fn get<'a>(table: &'a Table, key: &str) -> Option<&'a Value> {
    match key.split_once('.') {
        Some((section, rest)) => get(table.get(section)?.as_table()?, rest),
        None => table.get(key),
    }
}

/// `gateway.bind`, or its default if it is missing or invalid. Validation reports an invalid address later.
fn gateway_bind(table: &Table) -> SocketAddr {
    let bind = get(table, "gateway.bind").and_then(Value::as_str).and_then(|bind| bind.parse().ok());
    bind.unwrap_or(GatewayConfig::default().bind)
}
