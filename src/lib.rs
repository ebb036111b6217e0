//! Seam is an OpenAI-compatible gateway for fleets of vLLM and SGLang engines, disaggregated or not. It routes around
//! gray failures and explains every choice. With an agent on each host it also measures the network, and decides
//! whether *this path* should carry *this class of request* right now.
//!
//! # Layers
//!
//! | folder | public modules | job |
//! | --- | --- | --- |
//! | `tools` | `client`, `setup`, `doctor`, `demo` | the library behind `seamctl` |
//! | `lab` | `sim`, `compare`, `rivals`, `replay`, `eval`, `timeline`, `whatif` | offline analysis |
//! | `agent` | `agent` | the daemon, with the gateway's data plane |
//! | `io` | `config`, `net`, `transport`, `arena`, `journal`, `metrics`, `trace` | sockets, memory and files |
//! | `cores` | `health`, `policy`, `ledger`, `mesh`, `host`, `console` | every decision, the gateway's included |
//! | `engines` | | adapters for engine kinds and KV connectors |
//! | `base` | `model`, `api`, `codec`, `core`, `fault`, `causes` | shared types, and the `Core` trait |
//!
//! Imports point downward only, and `lab` does not import `agent`. A core is a deterministic state machine. It reads no
//! clock, draws no random number, opens no socket and iterates no hash map: every input arrives through
//! [`core::Core::step`], so replaying recorded inputs gives the same outputs. Without the default feature `agent`, the
//! crate has only the cores and the simulator, and does not depend on tokio.
//!
//! # Stability
//!
//! The names that the manual uses are stable. Other items, and the fields and variants of types, may change in any
//! release. The hidden module `unstable` is for Seam's own two programs, and may change in any commit.
//!
//! # Deliberately absent
//!
//! No central server, no consensus, no batching and no eviction of KV blocks: Seam chooses endpoints and paths,
//! and leaves the rest to the engine.

#[cfg(feature = "agent")]
pub mod agent;
mod base;
mod compat;
mod cores;
mod engines;
#[cfg(feature = "agent")]
mod io;
mod lab;
#[cfg(feature = "agent")]
mod tools;

pub use compat::paths::*;

/// Internal items that Seam's own programs, tests and benchmarks need. Not part of the public API.
#[doc(hidden)]
pub mod unstable {
    #[cfg(feature = "agent")]
    pub use crate::agent::launch::{first_statuses, reload, start, stop_gateway};
    #[cfg(feature = "agent")]
    pub use crate::agent::reload::files::FileWatcher;
    #[cfg(feature = "agent")]
    pub use crate::agent::service::checks::CheckOrder;
    #[cfg(feature = "agent")]
    pub use crate::agent::service::engines::NewEngine;
    #[cfg(feature = "agent")]
    pub use crate::agent::service::evacuation::Evacuation;
    #[cfg(feature = "agent")]
    pub use crate::agent::service::orders::OrderOutcome;
    pub use crate::base::sse;
    pub use crate::base::stats::quantile;
    #[cfg(feature = "agent")]
    pub use crate::compat::log_filter::with_moved_modules;
    pub use crate::cores::console::engines::gateway_overview;
    pub use crate::cores::console::found::TimedFound;
    pub use crate::cores::console::unknown::{AssumedGbps, known_kv_bytes};
    pub use crate::cores::console::why::Explanation;
    #[cfg(feature = "agent")]
    pub use crate::engines::mock;
    #[cfg(feature = "agent")]
    pub use crate::io::config::agent::AgentConfig;
    #[cfg(feature = "agent")]
    pub use crate::io::config::source::ConfigSource;
    #[cfg(feature = "agent")]
    pub use crate::io::net::secret::{InvalidSecret, Secrets};
    #[cfg(feature = "agent")]
    pub use crate::io::secret_files::{read_secret_file, redacted_path};
    #[cfg(feature = "agent")]
    pub use crate::lab::replay::costs::{feed_retrial, gateway_costs};
    #[cfg(feature = "agent")]
    pub use crate::tools::doctor::configured::{examine_gateway_tls, examine_secret};
    #[cfg(feature = "agent")]
    pub use crate::tools::doctor::engine::examine_all as examine_engines;

    #[cfg(feature = "agent")]
    pub mod demo {
        pub use crate::tools::demo::noise::Noise;
        pub use crate::tools::demo::run::{Audience, start, summary};
    }

    #[cfg(feature = "agent")]
    pub mod dynamo {
        pub use crate::io::trace::dynamo::{DynamoTrace, WorkerNames};
        pub use crate::lab::replay::dynamo::*;
        pub use crate::lab::timeline::gather::dynamo::feed_timeline;
    }

    pub mod engines {
        pub use crate::engines::*;
    }

    #[cfg(feature = "agent")]
    pub mod routing_log {
        pub use crate::lab::replay::routing::*;
        pub use crate::lab::timeline::gather::gateway::feed_timeline;
    }

    #[cfg(feature = "agent")]
    pub mod examine {
        pub use crate::tools::examine::*;
    }

    pub mod nics {
        pub use crate::cores::nics::*;
    }

    pub mod policy {
        pub use crate::cores::policy::costs::step_with_forecast;
        pub use crate::cores::policy::forecast::{Forecast, PathEstimate, Unavailable};
        pub use crate::cores::policy::limits::Limits;
        pub use crate::cores::policy::objections::{Objection, blamed_senders, has_objections, objections};
    }

    pub mod pairs {
        pub use crate::cores::console::pairs::{EnginePair, PairFault, Pairs, TransferTimes};
        pub use crate::cores::routing::Resolution;
    }

    pub mod traffic {
        pub use crate::cores::console::traffic::*;
    }

    pub mod routing {
        pub use crate::cores::routing::*;
    }
}

/// This build's version and commit, such as `0.2.0+57d8bda01234`. Two builds with one name make the same decisions.
/// Development builds and uncommitted sources are named by a hash of the sources, as in `0.2.0+src57d8bda01`.
pub const BUILD: &str = concat!(env!("CARGO_PKG_VERSION"), "+", env!("SEAM_COMMIT"));
