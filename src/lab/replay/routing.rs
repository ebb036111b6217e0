//! Reads gateways' routing logs: verifies them, decides their requests under other rules, or exports their traffic.

mod alternative;
mod candidates;
mod comparison;
mod export;
mod logs;
pub(crate) mod playback;
mod post_mortem;
mod rule_changes;
mod shadow;
mod verify;

pub use alternative::{Alternatives, ChangedRequest, Outcomes, Route, alternatives};
pub use comparison::{BASELINES, ChosenPath, ComparedRequest, Comparison, PathRow, compare};
pub use export::{TraceRow, export};
pub use logs::{FileReport, FileState, LogFile, RoutingLogs};
pub use post_mortem::{ClassTotal, Incident, IncidentKind, PostMortem};
pub use rule_changes::RuleChanges;
pub use verify::{Difference, GatewayReport, Verification, verify};

pub use super::class_changes::ClassChanges;
pub use super::request_names::{recorded_id, request_record, request_time};
pub use seam_journal::routing::{RoutingEntry, Snapshot};
