//! Keeps the orders and the notes about engines on disk, so that they outlive a restart of every member.

use std::io::{self, Write as _};
use std::path::{Path, PathBuf};

use seam_router::EngineNotes;
use seam_types::model::{NodeName, Order};
use serde::{Deserialize, Serialize};
use tokio::sync::Mutex;

use super::orders::Orders;
use crate::clock::wall_ms;
use crate::folder::{Folder, FolderError};

const FILE: &str = "orders.json";
/// What errors call the directory of a gateway without `node.data_dir`.
const STATE_DIR: &str = "the state directory";

#[derive(Serialize, Deserialize)]
struct Contents {
    orders: Vec<StoredOrder>,
    #[serde(default, skip_serializing_if = "EngineNotes::is_empty")]
    engines: EngineNotes,
}

#[derive(Serialize, Deserialize)]
struct StoredOrder {
    order: Order,
    /// The expiry on this host's clock, in milliseconds since the Unix epoch.
    until_ms: u64,
}

pub(crate) struct OrderFile {
    dir: PathBuf,
    /// The name under which a state directory is locked. `None` for the data directory, which the agent has locked.
    holder: Option<NodeName>,
    /// The lock on a state directory, once this agent has it. The mutex is locked during a write.
    folder: Mutex<Option<Folder>>,
    /// Whether the file existed in the data directory at startup. If so, this agent knows the orders from before its
    /// restart.
    pub(super) was_found: bool,
}

impl OrderFile {
    /// Adds the orders that are stored in the agent's data directory to `orders`.
    pub(crate) fn in_data_dir(data_dir: &Folder, orders: &Orders) -> Self {
        let dir = data_dir.path().to_owned();
        Self { was_found: load(&dir, orders), dir, holder: None, folder: Mutex::default() }
    }

    /// Like [`in_data_dir`](Self::in_data_dir), for a gateway's folder in the user's state directory. The folder is
    /// created only when there is an order to store. Returns `None` if another gateway is using it.
    pub(crate) fn in_state_dir(dir: PathBuf, node: &NodeName, orders: &Orders) -> Option<Self> {
        let mut folder = None;
        if dir.exists() {
            match Folder::hold(STATE_DIR, &dir, node) {
                Ok(held) => folder = Some(held),
                Err(error @ FolderError::Held { .. }) => {
                    tracing::warn!(%error, "this gateway stores no orders; give it another node.name");
                    return None;
                }
                // The orders may still be readable. The next write reports the error.
                Err(_) => {}
            }
            load(&dir, orders);
        }
        Some(Self { dir, holder: Some(node.clone()), folder: Mutex::new(folder), was_found: false })
    }

    /// Replaces the file atomically.
    pub(crate) async fn save(&self, orders: &Orders) -> io::Result<()> {
        let mut locked = self.folder.lock().await;
        let dir = self.dir.clone();
        let new_holder = if locked.is_none() { self.holder.clone() } else { None };
        let now_ms = wall_ms();
        let stored = |(order, left_ms)| StoredOrder { order, until_ms: now_ms.saturating_add(left_ms) };
        let engines = orders.engine_notes().clone();
        let json =
            serde_json::to_vec(&Contents { orders: orders.shared().into_iter().map(stored).collect(), engines })?;
        let written = tokio::task::spawn_blocking(move || {
            let folder = new_holder.map(|node| Folder::hold(STATE_DIR, &dir, &node));
            let folder = folder.transpose().map_err(io::Error::other)?;
            write(&dir, &json).map(|()| folder)
        });
        if let Some(folder) = written.await?? {
            *locked = Some(folder);
        }
        Ok(())
    }
}

/// Adds the stored orders to `orders`, and returns whether there was a file. An unreadable file does not stop the
/// agent, since its peers have the orders too.
fn load(dir: &Path, orders: &Orders) -> bool {
    let path = dir.join(FILE);
    let now_ms = wall_ms();
    let contents = read(&path).unwrap_or_else(|error| {
        tracing::error!(path = %path.display(), %error, "reading the stored orders failed; starting without them");
        None
    });
    let Some(contents) = contents else { return false };
    for StoredOrder { order, until_ms } in contents.orders {
        orders.insert(&order, until_ms.saturating_sub(now_ms));
    }
    orders.restore_engine_notes(contents.engines);
    true
}

fn read(path: &Path) -> io::Result<Option<Contents>> {
    match std::fs::read(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        json => Ok(Some(serde_json::from_slice(&json?)?)),
    }
}

fn write(dir: &Path, json: &[u8]) -> io::Result<()> {
    let mut file = tempfile::NamedTempFile::new_in(dir)?;
    file.write_all(json)?;
    file.as_file().sync_all()?;
    file.persist(dir.join(FILE))?;
    Ok(())
}
