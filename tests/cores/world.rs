//! Mesh simulations in virtual time: bursts, crashes, gray paths, blackouts and safety invariants.

pub(crate) mod common;
mod deaths;
mod lives;
mod load;
mod paths;
mod placing;
mod same;
mod soak;
