//! The agent's side of the [console](crate::cores::console): it keeps the last hour's events, applies orders, and queries all
//! members for an overview. None of this is on the request path.

pub(crate) mod drain;
mod gather;
mod memory;
mod obey;
mod orders;

use std::sync::Arc;
use std::time::Duration;

use tokio::sync::{Mutex, watch};
use tokio::time::Instant;

pub(crate) use gather::{Said, ask_all};
pub(crate) use memory::Memory;
pub(crate) use obey::keep;
pub(crate) use orders::Orders;

/// An agent's console state.
#[derive(Default)]
pub(crate) struct Console {
    pub(crate) memory: Memory,
    pub(crate) orders: Orders,
    pub(crate) drain_timers: drain::DrainTimers,
    /// The newest overview, shared by all viewers.
    pub(crate) seen: Mutex<Option<Seen>>,
    /// The time of the last order given here. A change makes streams refresh at once.
    pub(crate) given: watch::Sender<Option<Instant>>,
}

/// A cached [`Overview`](crate::cores::console::Overview).
#[derive(Clone, Debug)]
pub struct Seen {
    /// The overview as JSON.
    pub json: Arc<str>,
    /// The time at which collection started.
    pub begun: Instant,
    /// The time at which collection finished.
    pub at: Instant,
    /// The interval until the next refresh. It grows with the mesh, as the cost does.
    pub pace: Duration,
}
