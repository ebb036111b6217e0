//! What an agent keeps and does for [consoles](crate::console): it remembers its last hour, obeys orders, and asks
//! all members for whoever looks.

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

/// The consoles' part of an agent.
#[derive(Default)]
pub(crate) struct Console {
    pub(crate) memory: Memory,
    pub(crate) orders: Orders,
    pub(crate) drain_timers: drain::DrainTimers,
    /// The newest overview: all who look share it.
    pub(crate) seen: Mutex<Option<Seen>>,
    /// When an order was last given here: who looks is shown the mesh anew then.
    pub(crate) given: watch::Sender<Option<Instant>>,
}

/// An [`Overview`](crate::console::Overview) that was made.
#[derive(Clone, Debug)]
pub struct Seen {
    /// It, as JSON.
    pub json: Arc<str>,
    /// When it was begun.
    pub begun: Instant,
    /// When it was done.
    pub at: Instant,
    /// How long after that the next is worth its cost, which grows with the mesh.
    pub pace: Duration,
}
