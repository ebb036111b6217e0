//! The actors that own the cores, their journal, and the handles on them. An owning actor is the only caller of its
//! core's `step`, and is never restarted.

pub(in crate::agent) mod drain;
pub(in crate::agent) mod handles;
pub mod journal;
pub(in crate::agent) mod ledger;
pub mod mesh;
pub(in crate::agent) mod owner;
pub(in crate::agent) mod responses;
mod router;
