//! Reads gateways' routing logs: verifies them, decides their requests under other rules, or exports their traffic.

mod alternative;
mod export;
mod logs;
mod rule_changes;
mod shadow;
mod snapshot;
mod verify;

pub use alternative::{Alternatives, ChangedRequest, Outcomes, Route, alternatives};
pub use export::{TraceRow, export};
pub use logs::{FileReport, FileState, LogFile, RoutingLogs};
pub use rule_changes::RuleChanges;
pub use snapshot::Snapshot;
pub use verify::{Difference, GatewayReport, Verification, verify};

pub use crate::io::journal::routing::{ROUTING_EXTENSION, RoutingEntry};
