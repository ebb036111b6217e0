//! The engines that this agent watches.
//!
//! ```text
//! Poller ─┬─ hosted.rs: engines of this host's roles ──▶ its ledger, and every gateway of the mesh
//!         └─ direct.rs: engines without an agent ──────▶ this agent's own gateway
//!               ▲        ▲
//!               │     shared.rs: the polls of other gateways
//!            discovery.rs: Kubernetes pods
//! ```

pub(crate) mod address;
pub(crate) mod admin;
pub mod chat_ids;
mod client;
pub mod credentials;
mod detect;
pub(crate) mod direct;
pub(crate) mod discovery;
pub(crate) mod drain;
mod fetcher;
pub(crate) mod hosted;
mod limits;
mod pace;
mod pause;
mod poller;
mod pool;
mod served_names;
pub(crate) mod shared;
mod status_log;
pub(crate) mod trial;

pub use client::StatusClient;
pub use detect::{detect, list_models};
pub use direct::DirectEngines;
pub use hosted::{EngineReport, HostedEngines};
pub use poller::Poller;
