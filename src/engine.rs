//! The inference engine beside an agent: what it says of itself, and what follows from that.
//!
//! ```text
//! /health, /v1/models, /metrics ──▶ Reading ──▶ Judge ──▶ Card ──▶ this host's ledger, gateways
//! ```
//!
//! Pure: whoever asks the engine (`agent/serve/engine`) brings each reading and the time.

mod card;
pub(crate) mod connector;
mod histogram;
mod judge;
mod lately;
mod pairing;
mod series;
pub mod sglang;
pub mod vllm;

pub use card::{Card, Load, Priority, Secret, Served, State};
pub use histogram::Histogram;
pub use judge::{Health, Judge, Reading, Terms};
pub use lately::TOKEN_TIME_HOLDS_MS;
pub use pairing::{Connector, Facts, Pairing};
