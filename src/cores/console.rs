//! The operator's view of the whole mesh: what is wrong, which host is at fault, and what to do.
//!
//! ```text
//! each host's Report ──▶ Overview: hosts, matrix, last hour ──▶ findings, and answers to common questions
//! operator's command ──▶ Order ──▶ every agent's Book ──▶ class modes, drains, paths taken out of service
//! ```
//!
//! This module does no I/O and is off the request path: `agent/serve/console` queries the hosts and applies the orders.
//! The web page and `seamctl` display the text built here.

mod book;
pub(crate) mod failures;
mod findings;
pub(crate) mod found;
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
