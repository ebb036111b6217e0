//! The state machines that make every decision, and their wiring.
//!
//! [`routing`] chooses the endpoint for a gateway's request, and decides queueing and retries. [`health`] scores paths,
//! [`policy`] chooses a path and blames faults, [`ledger`] grants leases, and [`mesh`] keeps the membership. [`host`]
//! connects the last four, [`nics`] judges a host's NICs, [`kv_network`] judges the network between engines, and
//! [`console`] turns their reports into findings.

pub mod console;
pub mod health;
pub mod host;
pub(crate) mod kv_network;
pub mod ledger;
pub mod mesh;
pub(crate) mod nics;
pub mod policy;
pub(crate) mod routing;
