//! The actors that own the cores, their journal, and the handles on them. An owning actor is the only caller of its
//! core's `step`, and is never restarted.

pub(crate) mod drain;
pub(crate) mod fatal;
pub(crate) mod handles;
pub mod journal;
pub(crate) mod ledger;
pub mod mesh;
pub(crate) mod owner;
pub(crate) mod responses;
mod router;
