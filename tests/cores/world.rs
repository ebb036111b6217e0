//! Mesh simulations in virtual time: bursts, crashes, gray paths, blackouts and safety invariants.

pub(crate) mod common;
mod crashes;
mod determinism;
mod lives;
mod load;
mod paths;
mod placement;
mod soak;
