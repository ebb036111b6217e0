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

/// The file's directory, which is locked during a write.
pub(crate) struct OrderFile(Mutex<PathBuf>);

impl OrderFile {
    /// Adds the stored orders to `orders`. An unreadable file does not stop the agent, since its peers have them too.
    pub(crate) fn load(dir: &Path, orders: &Orders) -> Self {
        let (path, now_ms) = (dir.join(FILE), wall_ms());
        let contents = read(&path).unwrap_or_else(|error| {
            tracing::error!(path = %path.display(), %error, "reading the stored orders failed; starting without them");
            Contents::default()
        });
        for StoredOrder { order, until_ms } in contents.orders {
            orders.insert(&order, until_ms.saturating_sub(now_ms));
        }
        Self(Mutex::new(dir.to_owned()))
    }

    /// Replaces the file atomically.
    pub(crate) async fn save(&self, orders: &Orders) -> io::Result<()> {
        let locked = self.0.lock().await;
        let (dir, now_ms) = (locked.clone(), wall_ms());
        let stored = |(order, left_ms)| StoredOrder { order, until_ms: now_ms.saturating_add(left_ms) };
        let json = serde_json::to_vec(&Contents { orders: orders.shared().into_iter().map(stored).collect() })?;
        tokio::task::spawn_blocking(move || write(&dir, &json)).await?
    }
}

fn read(path: &Path) -> io::Result<Contents> {
    match std::fs::read(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(Contents::default()),
        json => Ok(serde_json::from_slice(&json?)?),
    }
}

fn write(dir: &Path, json: &[u8]) -> io::Result<()> {
    let mut file = tempfile::NamedTempFile::new_in(dir)?;
    file.write_all(json)?;
    file.as_file().sync_all()?;
    file.persist(dir.join(FILE))?;
    Ok(())
}
