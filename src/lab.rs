//! Offline analysis: simulation, replay and evaluation. It drives the same cores as an agent, which never calls it.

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
