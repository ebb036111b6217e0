//! A deterministic discrete-event simulation of a whole mesh. Every node runs the real cores, in virtual time.
//!
//! ```text
//!  arrivals ─▶ policy ◀─ reports ─ health ◀─ samples ─ prober, rails
//!                │  ▲                │                    ▲
//!       requests │  │ responses      │ paths              │ faults of directed paths
//!                ▼  │                ▼                    │
//!  engines ◀─▶ ledger ── loads ──▶ mesh ◀── network (latency, loss, cuts) ── schedule
//! ```
//!
//! Nothing here reads a clock or uses unseeded randomness: the same [`Settings`] and the same calls give the same run.
//! The cores are wired together by [`host`](seam_cores::host), as in an agent. One core's output becomes another's
//! input after a mailbox delay on the same node, or after the network's delay on another.
//!
//! The simulation makes three simplifications. A process is a single thread that is running, stopped or dead. A rail
//! shares its bandwidth fairly among its transfers. Finally, the real membership protocol ([`Gossip::Cores`]) can be
//! replaced by direct gossip ([`Gossip::Direct`]), which simply delivers records after a delay, with no suspicion,
//! refutation or lost rumours.
//!
//! [`baselines`] has the policies with which Seam is compared, and [`whatif`] makes one decision without a mesh.

mod action;
mod arrivals;
mod audit;
pub mod baselines;
mod driver;
mod engine;
mod event;
mod fault;
mod network;
mod node;
pub mod queue;
mod rails;
mod settings;
mod shares;
mod tape;
pub mod whatif;
mod world;

pub use action::Action;
pub use arrivals::{Arrivals, Then};
pub use audit::{Asked, Audit, Fate, Moved, Placed};
pub use driver::Notice;
pub use fault::Fault;
pub use network::Network;
pub use node::Process;
pub use settings::{Gossip, Key, Link, Probing, Settings};
pub use tape::Tapes;
pub use world::World;

/// The wall time at which every run begins, in milliseconds since the Unix epoch.
pub const START_MS: u64 = 1_800_000_000_000;
