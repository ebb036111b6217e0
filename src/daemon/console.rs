//! The agent's side of the [console](seam_findings): it keeps the last hour's events, stores and applies
//! orders, and caches the overview. None of this is on the request path.

mod apply;
mod drained;
mod history;
mod order_file;
mod orders;
mod sync;

use std::sync::Arc;
use std::time::Duration;

use tokio::sync::{Mutex, watch};
use tokio::time::Instant;

use crate::actors::handles::Cores;
pub(crate) use apply::OrderApplier;
pub(crate) use drained::Drained;
pub(crate) use history::History;
pub(crate) use order_file::OrderFile;
use orders::Orders;
pub(crate) use sync::OrderSync;

/// An agent's console state.
pub struct Console {
    pub history: Arc<History>,
    pub orders: Orders,
    /// The newest overview, shared by all viewers.
    pub seen: Mutex<Option<Seen>>,
    /// When an operator last gave an order through this agent. Overview streams watch it, and refresh as soon as it
    /// changes.
    pub given: watch::Sender<Option<Instant>>,
}

impl Console {
    pub fn new(cores: Arc<Cores>) -> Self {
        let history = Arc::new(History::default());
        let orders = Orders::new(cores, history.clone());
        Self { history, orders, seen: Mutex::default(), given: watch::Sender::default() }
    }
}

/// A cached [`Overview`](seam_findings::Overview).
#[derive(Clone, Debug)]
pub struct Seen {
    /// The overview as JSON.
    pub json: Arc<str>,
    /// The time at which collection started.
    pub begun: Instant,
    /// The time at which collection finished.
    pub at: Instant,
    /// The interval until the next refresh. It is longer in a larger mesh, where an overview costs more to collect.
    pub pace: Duration,
}
