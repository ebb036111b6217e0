//! The keys of `[tls]` for joining a mesh with a cluster secret.

use std::path::PathBuf;
use std::time::Duration;

use seam_io::net::MAX_RENEWAL_INTERVAL;
use serde::{Deserialize, Serialize};

use super::TlsConfig;
use super::units::Span;

/// The environment variable with the secret, for an agent whose `[tls]` names no credentials.
pub(super) const SECRET_VARIABLE: &str = "SEAM_SECRET";

/// The `[tls]` keys for cluster secrets. They are kept apart from [`TlsConfig`], whose fields are public API.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct TlsOptions {
    pub secret_file: Option<PathBuf>,
    pub(super) renew_every: Option<Span>,
}

impl TlsOptions {
    pub fn renewal_interval(&self) -> Duration {
        self.renew_every.map_or(MAX_RENEWAL_INTERVAL, |Span(interval)| interval)
    }
}

impl TlsConfig {
    /// Whether `dev` or any of `ca`, `cert` and `key` is set. If none is, the agent must have a cluster secret.
    pub fn has_certificates(&self) -> bool {
        self.dev || self.ca.is_some() || self.cert.is_some() || self.key.is_some()
    }
}
