//! Loads a [`Config`]: parses the text, fills in the defaults that depend on other keys, and validates the result.

use std::path::Path;

use seam_io::net::Secrets;

use super::policy::PRS_LIMIT;
use super::secret::SECRET_VARIABLE;
use super::{Config, ConfigError, ConfigSource, check, reader};

impl Config {
    /// Reads a file as `seam-agent --config` does, with the secret and the API key in the environment.
    ///
    /// # Errors
    /// The file cannot be read, or as [`Config::from_toml`].
    pub fn load(path: &Path) -> Result<Self, ConfigError> {
        let mut source = ConfigSource::file(path);
        source.read_env()?;
        source.load()
    }

    /// Parses `text`; `origin` names it in errors.
    ///
    /// # Errors
    /// Lists every problem found. Unknown and malformed keys are reported first; ranges and cross-key rules are checked
    /// only once every key parses.
    pub fn from_toml(text: &str, origin: &str) -> Result<Self, ConfigError> {
        Self::parse(text, origin, None)
    }

    pub(super) fn parse(text: &str, origin: &str, env_secrets: Option<&Secrets>) -> Result<Self, ConfigError> {
        let (mut config, document) = reader::read::<Self>(text, origin)?;
        if let Some(secrets) = env_secrets {
            config.take_env_secrets(secrets);
        }
        config.policy.apply_defaults(document.has_key(PRS_LIMIT));
        if let Some(gateway) = &mut config.gateway {
            gateway.apply_defaults();
        }
        let mut problems = config.apply_engine_defaults(&document);
        problems.extend(check::check(&config));
        if !problems.is_empty() {
            return Err(document.refuse(problems));
        }
        config.drop_duplicates();
        config.note_keys_without_effect();
        Ok(config)
    }

    /// Validates a configuration that was changed in memory.
    ///
    /// # Errors
    /// Every problem found.
    pub fn validate(&self) -> Result<(), ConfigError> {
        let problems = check::check(self);
        if problems.is_empty() { Ok(()) } else { Err(ConfigError { origin: "configuration".to_owned(), problems }) }
    }

    fn take_env_secrets(&mut self, secrets: &Secrets) {
        if self.tls.has_certificates() || self.tls.secret_file.is_some() {
            self.warnings
                .push(format!("ignoring {SECRET_VARIABLE}: the configuration names other credentials in [tls]"));
        } else {
            self.env_secrets = Some(secrets.clone());
        }
    }

    /// Removes repeated engine URLs, with a warning. A repeat is usually a mistake in a generated list, and is no
    /// reason to refuse to start.
    fn drop_duplicates(&mut self) {
        let mut seen = Vec::from_iter(self.engine.iter().map(|engine| engine.url.clone()));
        for entry in std::mem::take(&mut self.engines) {
            if seen.contains(&entry.url) {
                self.warnings.push(format!(
                    "duplicate engine {}: it is listed more than once; using the first entry and its role",
                    entry.url
                ));
            } else {
                seen.push(entry.url.clone());
                self.engines.push(entry);
            }
        }
    }

    fn note_keys_without_effect(&mut self) {
        for engine in self.direct_engines() {
            if !engine.entry.nics.is_empty() {
                let note = format!("engines.nics has no effect for {}: set it for an agent on its host", engine.name);
                self.keys_without_effect.push(note);
            }
        }
        if !self.nics.kv.is_empty() && !self.engines_choose_rails() {
            let note = "nics.kv (--kv-interface) has no effect: set it for an agent beside an engine";
            self.keys_without_effect.push(note.to_owned());
        }
        self.warnings.extend_from_slice(&self.keys_without_effect);
    }
}
