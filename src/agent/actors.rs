//! The actors that own the cores, the effects of their outputs, and their journals. An owning actor is the only caller
//! of its core's `step`, and is never restarted.

pub(in crate::agent) mod doors;
pub(in crate::agent) mod health;
pub mod journal;
pub(in crate::agent) mod lease_calls;
pub(in crate::agent) mod ledger;
pub mod mesh;
pub(in crate::agent) mod owner;
pub(in crate::agent) mod policy;
pub(in crate::agent) mod steps;
