//! Seam is an OpenAI-compatible gateway for fleets of vLLM and SGLang engines, disaggregated or not. It routes around
//! gray failures and explains every choice. With an agent on each host it also measures the network, and decides
//! whether *this path* should carry *this class of request* right now.
//!
//! # Layers
//!
//! ```text
//! agent, demo, setup, bin         sockets, time, tasks, files (from here down to the line: feature `agent`)
//! eval, timeline                  reproduces the published results; charts an incident
//! replay                          replays a recorded history
//! journal                         the cores' inputs and outputs, in files
//! net, transport, arena, metrics, config, trace
//! ------------------------------------------------------------------------
//! whatif, sim, rivals             single decisions; meshes in virtual time; baseline policies
//! host                            how the cores of one host are wired
//! routing                         the gateway's core: which endpoint serves a request
//! health, policy, ledger, mesh    the cores of an agent; all cores are pure state machines
//! engines                         adapters for engine kinds and KV connectors
//! codec, api                      bytes and JSON on the wire
//! model, core, fault, causes      shared types, the `Core` trait, fault injection, errors as text
//! ```
//!
//! Imports point downward only. A core reads no clock, draws no random number, opens no socket and iterates no hash
//! map: every input arrives through [`core::Core::step`], so replaying recorded inputs gives the same outputs. `cargo
//! check --lib --no-default-features` compiles the lower half alone, which checks that it does not depend on the upper
//! half.
//!
//! # Stability
//!
//! Code that uses a release's documented API keeps compiling with later releases. The hidden module `unstable` is for
//! Seam's own two programs, and may change in any commit.
//!
//! # Deliberately absent
//!
//! No central server, no consensus, no batching and no eviction of KV blocks: Seam chooses endpoints and paths,
//! and leaves the rest to the engine.

pub mod api;
pub mod causes;
pub mod codec;
mod compat;
pub mod console;
pub mod core;
mod engines;
pub mod fault;
pub mod health;
pub mod host;
pub mod ledger;
pub mod mesh;
pub mod model;
mod page;
pub mod policy;
pub mod rivals;
mod routing;
pub mod sim;
pub mod whatif;

pub use compat::{engine, gateway};

/// Internal items that Seam's own programs, tests and benchmarks need. Not part of the public API.
#[doc(hidden)]
pub mod unstable {
    #[cfg(feature = "agent")]
    pub use crate::agent::launch::{first_statuses, reload, shutdown_timeout, start};
    #[cfg(feature = "agent")]
    pub use crate::agent::reload::files::FileWatcher;
    #[cfg(feature = "agent")]
    pub use crate::agent::service::engines::NewEngine;
    #[cfg(feature = "agent")]
    pub use crate::config::agent::AgentConfig;
    #[cfg(feature = "agent")]
    pub use crate::config::source::ConfigSource;
    pub use crate::console::unknown::{AssumedGbps, known_kv_bytes};
    #[cfg(feature = "agent")]
    pub use crate::doctor::configured::examine_secret;
    #[cfg(feature = "agent")]
    pub use crate::doctor::engine::examine_all as examine_engines;
    #[cfg(feature = "agent")]
    pub use crate::engines::mock;
    #[cfg(feature = "agent")]
    pub use crate::net::secret::{InvalidSecret, Secrets};
    #[cfg(feature = "agent")]
    pub use crate::replay::costs::{gateway_costs, retry_item};

    pub mod engines {
        pub use crate::engines::*;
    }

    pub mod routing {
        pub use crate::routing::*;
    }
}

/// This build's version and commit, such as `0.2.0+57d8bda01234`. Two builds with one name make the same decisions.
/// Sources that match no commit are named by their hash, as in `0.2.0+src57d8bda01`.
pub const BUILD: &str = concat!(env!("CARGO_PKG_VERSION"), "+", env!("SEAM_COMMIT"));

#[cfg(feature = "agent")]
pub mod agent;
#[cfg(feature = "agent")]
pub mod arena;
#[cfg(feature = "agent")]
pub mod client;
#[cfg(feature = "agent")]
pub mod compare;
#[cfg(feature = "agent")]
pub mod config;
#[cfg(feature = "agent")]
pub mod demo;
#[cfg(feature = "agent")]
pub mod doctor;
#[cfg(feature = "agent")]
pub mod eval;
#[cfg(feature = "agent")]
pub mod journal;
#[cfg(feature = "agent")]
pub mod metrics;
#[cfg(feature = "agent")]
pub mod net;
#[cfg(feature = "agent")]
pub mod replay;
#[cfg(feature = "agent")]
pub mod setup;
#[cfg(feature = "agent")]
pub mod timeline;
#[cfg(feature = "agent")]
pub mod trace;
#[cfg(feature = "agent")]
pub mod transport;
