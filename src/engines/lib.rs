//! Inference engines: reads each kind's status routes, derives the engine status, and describes each KV connector.
//!
//! ```text
//! status routes ──▶ adapter ──▶ Poll ──▶ StatusTracker ──▶ EngineStatus ──▶ the router, the host's ledger
//! ```
//!
//! There is no I/O here: `daemon/engine` fetches the routes and supplies the time. Only [`adapter`] names engine
//! kinds, and only [`connector`] names connectors. [`error_responses`] reads the errors of all kinds.

pub mod aborts;
pub mod adapter;
mod condition;
pub mod connector;
pub mod copy_prompt;
pub mod error_responses;
mod feature;
mod health;
mod histogram;
mod incarnation;
pub mod info_routes;
mod long_steps;
mod metrics;
mod models;
pub mod open_routes;
mod pairing;
mod priority;
mod processes;
mod rates;
pub mod reserved;
mod series;
pub mod signals;
mod status;
mod tracker;
mod version;

pub use adapter::EngineKind;
pub use condition::Condition;
pub use connector::Connector;
pub use feature::MAX_TRANSFERRED_LOGPROBS;
pub use feature::{Feature, Features};
pub use health::Health;
pub use histogram::{Histogram, add_to_bucket, observe};
pub use incarnation::Incarnation;
pub use long_steps::Pauses;
pub use metrics::{EngineMetrics, Fetches, Prefills, TransferFailures};
pub use models::parse_models;
pub use models::{AdapterSlots, ListSummary, Model, ModelList};
pub use pairing::REVISION;
pub use pairing::{Facts, Pairing};
pub use priority::Priority;
pub use processes::Processes;
pub use rates::TOKEN_TIME_HOLDS_MS;
pub use status::{Credentials, EngineStatus, LinkFault, Load, NicFault, RankStatus, Secret, State};
pub use tracker::{Limits, Poll, StatusTracker};
pub use version::Version;

/// The maximum number of data-parallel ranks that one engine may report. The largest published deployments have 64.
pub const MAX_RANKS: usize = 1_024;
