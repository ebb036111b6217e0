//! The gateway's decisions: what a client asks for, which engines answer, and what to try when one fails.
//!
//! ```text
//! body ──▶ Ask (ask.rs) ──▶ Life (life.rs) ◀──▶ Fleet (fleet.rs): who has which engine, how loaded,
//!                              │                                  what each has cached (prefix.rs)
//!                              └─ Step by Step: place, prefill, decode, alone, wait, refuse
//! ```
//!
//! Pure: `agent/serve/gateway` does each step and says how it went. Which decode host a request's KV goes to is
//! decided by the agent of its prefill host, which alone knows its paths.

mod ask;
mod class;
mod explain;
mod fleet;
mod handovers;
mod join;
mod life;
mod outline;
mod pieces;
mod prefix;
mod record;
mod route;
mod span;

pub use ask::{Ask, BadBody, Errand, Parts};
pub use class::Class;
pub use explain::explain;
pub(crate) use explain::in_short;
pub use fleet::{Chosen, Fleet, News};
pub use handovers::{Handovers, Moving, UnderWay};
pub use join::{Join, Unjoined};
pub use life::{Failure, LINE_FULL, Life, NoPlace, Place, Refusal, Rules, Step, Told};
#[cfg(feature = "agent")]
pub(crate) use outline::Outline;
pub use pieces::Pieces;
pub use prefix::Blocks;
pub use record::{RequestRecord, Standing, Try, Way, Why};
pub use route::Route;
pub use span::Span;

/// Bytes of text that count as one token.
pub const BYTES_PER_TOKEN: u64 = 4;
