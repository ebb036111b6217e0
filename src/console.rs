//! The whole mesh as an operator wants it: what is wrong, whose fault it is, and what to do.
//!
//! ```text
//! each host's Report ──▶ Overview: hosts, matrix, last hour ──▶ findings, and a line for each usual question
//! an operator's word ──▶ Order ──▶ every agent's Book ──▶ its modes, its drain, the paths that it takes out
//! ```
//!
//! Pure: `agent/serve/console` asks the hosts and obeys the orders. The page and `seamctl` show the words made here.

mod book;
pub(crate) mod failures;
mod findings;
mod host;
mod order;
mod overview;
mod paths;
mod refusals;
mod report;
pub(crate) mod unknown;
mod why;
mod words;

pub use book::{Book, MAX_ORDERS, Taken};
pub use findings::{Finding, Level};
pub use host::{Condition, Host};
pub use order::{BadOrder, MAX_REASON, OrderLine, OrderRequest, Ordered};
pub use overview::{Answer, Heard, Overview, Row};
pub use paths::{Cell, Doubt, PathDetail, Paths, reading};
pub use report::{Decided, Decisions, HISTORY_MS, Happening, Kind, Refusal, Report, Traffic};
pub use why::Why;
pub use words::{clock, names};

#[cfg(test)]
mod tests;
