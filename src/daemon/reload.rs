//! Configuration reload: how the new values reach each actor. `Config::reloaded` decides which keys need a restart.

pub mod files;

use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use seam_config::{ConfigError, ConfigSource};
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

    /// Like [`reload`](Self::reload), from the file and the flags that the configuration in effect came from.
    ///
    /// # Errors
    /// [`ReloadError`]; nothing has changed.
    pub async fn reload_same_source(&self) -> Result<Reloaded, ReloadError> {
        let source = self.config.borrow().source.clone();
        self.reload_from(source).await
    }

    async fn reload_from(&self, source: ConfigSource) -> Result<Reloaded, ReloadError> {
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
            let config = was.reloaded(&new);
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
        let reloaded = Reloaded { changed: old.differences(&config), at_next_start: config.differences(&new) };
        // Publish the configuration before the cores get it, so that no decision carries a hash that the status does
        // not show yet.
        let config = Arc::new(config);
        self.parts.cores.metrics.configured(config.policy.profile.as_str(), &config.hash());
        self.config.send_replace(config.clone());
        self.parts.cores.router.configure(&config);
        self.parts.cores.metrics.set_target_shares(&config.policy.workloads);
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

    #[test]
    fn the_summary_names_a_list_once() {
        let changed = ["engines[10].name", "engines[10].url", "engines[3].url", "gateway.wait"].map(str::to_owned);
        assert_eq!([summary(&changed), summary(&[])], ["engines, gateway.wait", "no key"]);
    }
}
