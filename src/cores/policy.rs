//! The policy core: chooses a decode host and a path for each request, and obtains a lease there. It runs on the
//! prefill host's agent, before the KV cache is transferred.
//!
//! ```text
//! PathReport ─┐                                   ┌─▶ Ask ──▶ (ledger of another host) ──┐
//! LoadRecord ─┼─▶ view ──▶ decide(score, admit, ──┤                                      │
//! NodeRecord ─┘            select) per request    └─▶ DecisionRecord ◀── LeaseAnswer ◀───┘
//! ```
//!
//! `score`, `admit`, `select`, `decide` and `record` are pure functions over a slice of candidates. `view` maintains
//! the candidates. `routes` drives a request until it has a lease, and `transfers` drives its transfer attempts.

pub mod admit;
pub mod alternates;
mod assessment;
mod blame;
mod candidate;
mod core;
#[cfg(feature = "agent")]
mod costed;
pub(crate) mod costs;
pub mod decide;
mod demand;
pub(crate) mod engine_transfer;
mod exclude;
pub mod explain;
pub(crate) mod forecast;
pub mod full;
pub mod late;
mod lease_requests;
pub(crate) mod limits;
mod messages;
mod narrow;
pub(crate) mod objections;
pub mod overrides;
pub mod record;
mod requests;
mod round;
mod routes;
pub mod rules;
pub mod score;
pub mod select;
mod slow;
pub(crate) mod tie;
mod transfers;
pub mod view;

pub use self::core::{Policy, Settings};
#[cfg(feature = "agent")]
pub(crate) use costed::{CostedInput, CostedPolicy};
pub(crate) use costs::Costs;
pub(crate) use exclude::is_health_refusal;
pub use messages::{Input, Output, Plan, RouteProblem, TransferProblem};
pub use round::round4;

#[cfg(test)]
mod tests;
