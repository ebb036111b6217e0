//! Offline analysis: simulation, replay and evaluation. It runs the same cores as an agent does. No agent code depends
//! on this module.

pub mod baselines;
#[cfg(feature = "agent")]
pub mod compare;
#[cfg(feature = "agent")]
pub mod eval;
#[cfg(feature = "agent")]
pub mod replay;
pub mod sim;
#[cfg(feature = "agent")]
pub mod timeline;
pub mod whatif;
