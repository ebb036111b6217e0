//! The state machines that make an agent's decisions, and their wiring.
//!
//! [`health`] scores paths, [`policy`] chooses a path and blames faults, [`ledger`] grants leases, and [`mesh`] keeps the
//! membership. [`host`] connects these four, [`nics`] judges a host's NICs, and [`kv_network`] judges the network between
//! engines. [`lateness`] decides whether a transfer between engines was late.

pub mod health;
pub mod host;
pub mod kv_network;
pub mod lateness;
pub mod ledger;
pub mod mesh;
pub mod nics;
pub mod policy;
