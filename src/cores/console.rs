//! The operator's view of the whole mesh: what is wrong, which host is at fault, and what to do.
//!
//! ```text
//! each host's Report ──▶ Overview: hosts, matrix, last hour ──▶ findings, and answers to common questions
//! operator's command ──▶ Order ──▶ every agent's registry ──▶ class modes, drains, paths taken out of service
//! ```
//!
//! This module does no I/O and is off the request path: `agent/console` queries the hosts and applies the orders.
//! The web page and `seamctl` display the text built here.
#![cfg_attr(not(feature = "agent"), allow(dead_code, unused_imports, reason = "only the agent collects reports"))]

pub(crate) mod engines;
mod evidence;
pub(crate) mod failures;
mod findings;
pub(crate) mod found;
mod host;
#[cfg(feature = "agent")]
pub(crate) mod limits;
pub(crate) mod local_drains;
mod order;
mod overview;
pub(crate) mod pairs;
mod paths;
mod refusals;
mod registry;
mod report;
pub(crate) mod series;
mod text;
pub(crate) mod traffic;
pub(crate) mod unknown;
pub(crate) mod why;

pub(crate) use evidence::Evidence;
pub use findings::{Finding, Level};
pub use host::{Condition, Host};
pub use order::{BadOrder, MAX_REASON, OrderLine, OrderRequest, Ordered};
pub use overview::{Answer, Heard, Overview, Row};
pub use paths::{Cell, Doubt, PathDetail, Paths, reading};
pub(crate) use paths::{CellReading, Readings};
pub(crate) use registry::EVERY_INCARNATION;
pub use registry::{Book, MAX_ORDERS, Taken};
pub use report::{Decided, Decisions, HISTORY_MS, Happening, Kind, Refusal, Report, Traffic};
pub use text::{clock, names};
pub use why::Why;

#[cfg(test)]
mod tests;
