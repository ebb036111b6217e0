//! Joining a mesh with a cluster secret.

use std::time::Duration;

use seam_io::net::{MAX_RENEWAL_INTERVAL, Secrets, TlsError};

use super::units::Span;
use super::{Config, TlsConfig};

/// The environment variable with the secret, for an agent whose `[tls]` names no credentials.
pub(super) const SECRET_VARIABLE: &str = "SEAM_SECRET";

impl Config {
    /// Whether the agent issues its own certificate from a cluster secret.
    #[must_use]
    pub fn uses_secret(&self) -> bool {
        self.tls.secret_file.is_some() || self.env_secrets.is_some()
    }

    /// Reads the cluster's secrets, if the agent uses any.
    pub fn secrets(&self) -> Result<Option<Secrets>, TlsError> {
        match &self.tls.secret_file {
            Some(path) => Secrets::load(path).map(Some),
            None => Ok(self.env_secrets.clone()),
        }
    }
}

impl TlsConfig {
    /// How often the agent renews the certificate that it issues from a cluster secret.
    pub fn renewal_interval(&self) -> Duration {
        self.renew_every.map_or(MAX_RENEWAL_INTERVAL, |Span(interval)| interval)
    }

    /// Whether `dev` or any of `ca`, `cert` and `key` is set. If none is, the agent must have a cluster secret.
    pub fn has_certificates(&self) -> bool {
        self.dev || self.ca.is_some() || self.cert.is_some() || self.key.is_some()
    }
}
