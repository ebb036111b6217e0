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
pub mod decide;
mod demand;
pub mod engine_transfer;
mod exclude;
pub mod explain;
pub mod forecast;
pub mod full;
pub mod late;
mod lease_requests;
pub mod limits;
mod messages;
mod narrow;
pub mod objections;
mod offers;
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
pub use exclude::is_health_refusal;
pub use messages::{Input, Output, Plan, RouteProblem, TransferProblem};
pub use round::round4;
pub use view::PathFault;

#[cfg(test)]
mod tests;
