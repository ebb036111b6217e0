//! Keeps the orders in `node.data_dir`, so that they outlive a restart of every member.

use std::io::{self, Write as _};
use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};
use tokio::sync::Mutex;

use super::orders::Orders;
use crate::agent::clock::wall_ms;
use crate::base::model::Order;

const FILE: &str = "orders.json";

#[derive(Default, Serialize, Deserialize)]
struct Contents {
    orders: Vec<StoredOrder>,
}

#[derive(Serialize, Deserialize)]
struct StoredOrder {
    order: Order,
    /// The expiry on this host's clock, in milliseconds since the Unix epoch.
    until_ms: u64,
}

pub(crate) struct OrderFile {
    /// The file's directory, which is locked during a write.
    dir: Mutex<PathBuf>,
    /// Whether the file existed at startup. If so, this agent knows the orders from before its restart.
    pub(super) was_found: bool,
}

impl OrderFile {
    /// Adds the stored orders to `orders`. An unreadable file does not stop the agent, since its peers have the orders
    /// too.
    pub(crate) fn load(dir: &Path, orders: &Orders) -> Self {
        let path = dir.join(FILE);
        let now_ms = wall_ms();
        let contents = read(&path).unwrap_or_else(|error| {
            tracing::error!(path = %path.display(), %error, "reading the stored orders failed; starting without them");
            None
        });
        let was_found = contents.is_some();
        for StoredOrder { order, until_ms } in contents.unwrap_or_default().orders {
            orders.insert(&order, until_ms.saturating_sub(now_ms));
        }
        Self { dir: Mutex::new(dir.to_owned()), was_found }
    }

    /// Replaces the file atomically.
    pub(crate) async fn save(&self, orders: &Orders) -> io::Result<()> {
        let locked = self.dir.lock().await;
        let dir = locked.clone();
        let now_ms = wall_ms();
        let stored = |(order, left_ms)| StoredOrder { order, until_ms: now_ms.saturating_add(left_ms) };
        let json = serde_json::to_vec(&Contents { orders: orders.shared().into_iter().map(stored).collect() })?;
        tokio::task::spawn_blocking(move || write(&dir, &json)).await?
    }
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
