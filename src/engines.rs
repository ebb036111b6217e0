//! Inference engines: reads each kind's status routes, derives the engine status, and describes each KV connector.
//!
//! ```text
//! status routes ──▶ adapter ──▶ Poll ──▶ StatusTracker ──▶ EngineStatus ──▶ the router, the host's ledger
//! ```
//!
//! There is no I/O here: `agent/engine` fetches the routes and supplies the time. Only [`adapter`] names engine
//! kinds, and only [`connector`] names connectors. [`error_responses`] reads the errors of all kinds.
#![cfg_attr(not(feature = "agent"), allow(dead_code, unused_imports, reason = "only the agent polls engines"))]

pub(crate) mod aborts;
pub(crate) mod adapter;
mod condition;
pub(crate) mod connector;
pub mod copy_prompt;
pub(crate) mod error_responses;
mod feature;
mod health;
mod histogram;
mod incarnation;
pub(crate) mod info_routes;
mod metrics;
#[cfg(feature = "agent")]
pub mod mock;
mod models;
pub(crate) mod open_routes;
mod pairing;
mod priority;
mod processes;
mod rates;
pub(crate) mod reserved;
mod series;
pub(crate) mod signals;
mod status;
mod tracker;
mod version;

pub use adapter::EngineKind;
pub use condition::Condition;
pub use connector::Connector;
pub(crate) use feature::MAX_TRANSFERRED_LOGPROBS;
pub use feature::{Feature, Features};
pub use health::Health;
pub use histogram::{Histogram, add_to_bucket, observe};
pub use incarnation::Incarnation;
pub use metrics::{EngineMetrics, Fetches, Prefills, TransferFailures};
pub(crate) use models::parse_models;
pub use models::{AdapterSlots, Model};
pub(crate) use pairing::REVISION;
pub use pairing::{Facts, Pairing};
pub use priority::Priority;
pub(crate) use processes::Processes;
pub use rates::TOKEN_TIME_HOLDS_MS;
pub use status::{Credentials, EngineStatus, LinkFault, Load, NicFault, RankStatus, Secret, State};
pub use tracker::{Limits, Poll, StatusTracker};
pub(crate) use version::Version;

/// The maximum number of data-parallel ranks that one engine may report. The largest published deployments have 64.
pub(crate) const MAX_RANKS: usize = 1_024;
