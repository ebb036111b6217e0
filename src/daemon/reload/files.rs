//! Keeps a running agent's certificates current: reloads their files when they change, and renews the one that it
//! issued to itself.
//!
//! It polls contents, because Kubernetes replaces files by swapping a symlink above them, and network file systems send
//! no notifications. A poll uses the paths of the configuration in effect, and never reads the configuration file.

use std::fs::File;
use std::io::Read as _;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use seam_config::Config;
use seam_findings::Kind;
use tokio::task::{JoinHandle, spawn_blocking};

use super::{ReloadError, Reloaded, read_files};
use crate::Agent;
use crate::gateway::ClientAccess;
use crate::server::Access;
use crate::start::load_identity;

/// Changes beyond this many bytes of a file go unnoticed.
const MAX_FILE_BYTES: u64 = 1 << 20;

/// Files that are loaded together. An invalid file in one group does not block the other group.
#[derive(Clone, Copy, Debug)]
enum Group {
    Mesh,
    Listeners,
}

impl Group {
    fn name(self) -> &'static str {
        match self {
            Self::Mesh => "the mesh's credentials",
            Self::Listeners => "the listeners' certificates and client keys",
        }
    }

    fn paths(self, config: &Config) -> Vec<PathBuf> {
        let tls = &config.tls;
        let listeners = [&config.api.tls, &config.gateway_or_default().tls];
        match self {
            Self::Mesh => [&tls.secret_file, &tls.ca, &tls.cert, &tls.key].into_iter().flatten().cloned().collect(),
            Self::Listeners => {
                let keys = config.gateway.iter().flat_map(|gateway| &gateway.token_file);
                listeners.into_iter().flatten().flat_map(|it| [&it.cert, &it.key]).chain(keys).cloned().collect()
            }
        }
    }

    async fn reload(self, agent: &Agent, config: Arc<Config>) -> Result<(), ReloadError> {
        match self {
            Self::Mesh => {
                let presented = agent.identity();
                agent.set_identity(&read_files(move || load_identity(&config, presented.as_ref())).await?)?;
            }
            Self::Listeners => {
                let (api, clients) = read_files(move || (Access::load(&config.api), ClientAccess::load(&config))).await;
                let api = api?;
                let clients = clients?;
                agent.api.set_access(api);
                if let Some(gateway) = agent.parts.gateway.get() {
                    gateway.set_access(clients);
                }
            }
        }
        Ok(())
    }
}

/// The digests of one group's contents.
#[derive(Debug)]
struct Versions {
    loaded: blake3::Hash,
    last_seen: blake3::Hash,
    /// The digest of the contents whose load failure has been logged.
    failed: Option<blake3::Hash>,
}

impl Versions {
    fn new(digest: blake3::Hash) -> Self {
        Self { loaded: digest, last_seen: digest, failed: None }
    }

    /// Returns whether to load the files. They are loaded only after two polls in a row have seen the same contents,
    /// because a half-written file can look valid.
    fn observe(&mut self, digest: blake3::Hash) -> bool {
        let is_stable = std::mem::replace(&mut self.last_seen, digest) == digest;
        self.failed.take_if(|failed| *failed != digest);
        is_stable && digest != self.loaded
    }
}

/// Polls the files with an agent's secret and certificates.
#[derive(Debug)]
pub struct FileWatcher {
    groups: [(Group, Versions); 2],
    /// The read in flight for each group. It is kept across polls, so that a hung file system neither delays renewal
    /// nor blocks another thread at every poll.
    reads: [Option<JoinHandle<blake3::Hash>>; 2],
    renewal_failed: bool,
}

impl FileWatcher {
    /// The time between two calls of [`poll`](Self::poll).
    pub const INTERVAL: Duration = Duration::from_secs(1);

    /// Records the files' current contents. Call it before the agent starts, so that no change after the agent has read
    /// a file is missed.
    #[must_use]
    pub fn new(config: &Config) -> Self {
        let groups = [Group::Mesh, Group::Listeners].map(|group| (group, Versions::new(digest(&group.paths(config)))));
        Self { groups, reads: [None, None], renewal_failed: false }
    }

    /// Reloads what has changed and renews what is due.
    pub async fn poll(&mut self, agent: &Agent) {
        let config = agent.config.borrow().clone();
        for ((group, versions), read) in self.groups.iter_mut().zip(&mut self.reads) {
            let paths = group.paths(&config);
            if paths.is_empty() {
                continue;
            }
            let pending = read.get_or_insert_with(|| spawn_blocking(move || digest(&paths)));
            let Ok(digest) = tokio::time::timeout(Self::INTERVAL, pending).await else { continue };
            *read = None;
            let Ok(digest) = digest else { continue };
            if !versions.observe(digest) {
                continue;
            }
            let node = &agent.node;
            let what = group.name();
            match group.reload(agent, config.clone()).await {
                Ok(()) => {
                    versions.loaded = digest;
                    tracing::info!("reloaded {what} after a change on disk");
                    agent.parts.cores.metrics.reloaded("ok");
                    agent.parts.console.history.record(node, Kind::Reload, format!("{node} reloaded {what}"));
                }
                // Do not log the failure again for the same contents. The reload is still retried at every poll,
                // because a certificate may become valid, or a token file may be fixed.
                Err(_) if versions.failed == Some(digest) => {}
                Err(error) => {
                    versions.failed = Some(digest);
                    tracing::error!(%error, "failed to reload {what}; keeping the previous ones and retrying");
                    agent.parts.cores.metrics.reloaded("refused");
                    agent.parts.console.history.record(node, Kind::Reload, format!("{node} failed to reload {what}"));
                }
            }
        }
        self.renew(agent, config.tls.renewal_interval());
    }

    /// Reloads the configuration too, as on SIGHUP. The next poll does not load the same files again.
    ///
    /// # Errors
    /// [`ReloadError`]; nothing has changed.
    pub async fn reload_all(&mut self, agent: &Agent) -> Result<Reloaded, ReloadError> {
        let config = agent.config.borrow().clone();
        let before = read_files(move || Self::new(&config)).await;
        let reloaded = agent.reload_same_source().await?;
        self.groups = before.groups;
        Ok(reloaded)
    }

    /// Renews the self-issued certificate if it is due. Uses the secrets in memory, so that a broken file cannot make
    /// the certificate expire.
    fn renew(&mut self, agent: &Agent, interval: Duration) {
        let Some(renewed) = agent.identity().and_then(|identity| identity.renew_if_due(interval)) else { return };
        let result = renewed.map_err(ReloadError::from).and_then(|identity| Ok(agent.set_identity(&identity)?));
        match &result {
            Ok(()) => tracing::info!("renewed the mesh certificate"),
            Err(_) if self.renewal_failed => {}
            Err(error) => tracing::error!(%error, "failed to renew the mesh certificate; retrying"),
        }
        self.renewal_failed = result.is_err();
    }
}

fn digest(paths: &[PathBuf]) -> blake3::Hash {
    let mut all = blake3::Hasher::new();
    for path in paths {
        let mut bytes = Vec::new();
        // Read only regular files, because reading a pipe, such as `<(command)`, would consume it. Treat an unreadable
        // file as empty; the attempt to load it reports the error.
        if path.is_file() {
            let _ = File::open(path).and_then(|file| file.take(MAX_FILE_BYTES).read_to_end(&mut bytes));
        }
        all.update(blake3::hash(&bytes).as_bytes());
    }
    all.finalize()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_change_is_loaded_once_two_polls_agree_and_until_that_succeeds() {
        let [old, partial, new] = ["old", "partial", "new"].map(|text| blake3::hash(text.as_bytes()));
        let mut versions = Versions::new(old);
        let loads = [old, partial, new, new, new].map(|digest| versions.observe(digest));
        assert_eq!(loads, [false, false, false, true, true]);
        versions.loaded = new;
        assert!(!versions.observe(new));
    }
}
