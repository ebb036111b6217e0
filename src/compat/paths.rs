//! The public modules at the crate's root. Their paths are part of the stable API, so they differ from the directory
//! layout.

pub use super::{engine, gateway};
pub use crate::base::{causes, codec, core, fault, model};
pub use crate::cores::{console, health, host, ledger, mesh, policy};
#[cfg(feature = "agent")]
pub use crate::io::{arena, config, journal, metrics, net, trace, transport};
pub use crate::lab::{baselines as rivals, sim, whatif};
#[cfg(feature = "agent")]
pub use crate::lab::{compare, eval, replay, timeline};
#[cfg(feature = "agent")]
pub use crate::tools::{client, demo, doctor, setup};

/// The request and response bodies of the HTTP API. Times are in milliseconds and sizes in bytes; names are validated
/// during deserialisation.
pub mod api {
    pub use crate::base::api::*;
    pub use crate::cores::console::found::Found;
}
