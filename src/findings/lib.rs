//! The operator's view of the whole mesh: what is wrong, which host is at fault, and what to do.
//!
//! ```text
//! each host's Report ──▶ Overview: hosts, matrix, last hour ──▶ findings, and answers to common questions
//! operator's command ──▶ Order ──▶ every agent's registry ──▶ class modes, drains, paths taken out of service
//! ```
//!
//! This module does no I/O and is off the request path: `daemon/console` queries the hosts and applies the orders.
//! The web page and `seamctl` display the text built here.

pub mod attainment;
mod capacity;
pub mod engines;
pub mod failures;
mod findings;
pub mod found;
mod host;
pub mod limits;
pub mod local_drains;
mod order;
mod overview;
pub mod pairs;
mod paths;
mod refusals;
mod registry;
mod report;
pub mod series;
mod text;
pub mod traffic;
pub mod unknown;
pub mod why;

pub use capacity::Capacity;
pub use findings::{Finding, Level};
pub use host::{Condition, Host};
pub use order::{BadOrder, MAX_REASON, OrderLine, OrderRequest, Ordered};
pub use overview::{Answer, Overview, Row};
pub use paths::{Cell, CellReading, PathDetail, Paths, Readings, reading};
pub use registry::{Book, EVERY_INCARNATION, MAX_ORDERS, Taken};
pub use report::{Decided, Decisions, HISTORY_MS, Happening, Kind, Refusal, Report, Traffic};
pub use text::{clock, worded};
pub use why::Why;

#[cfg(test)]
mod tests;
