//! Stores the gateway's cost in a candidate's record. The record is a released type that the journal stores, and it has
//! no field for the cost, so the cost is kept as text in `detail`. Only this module knows that text's format. In JSON,
//! the cost appears as `gateway_cost_ms`.

use std::sync::Arc;

use super::CandidateRecord;

const LABEL: &str = "gateway cost ";

pub(in crate::policy) fn describe(cost_ms: u32) -> Arc<str> {
    format!("{LABEL}{cost_ms} ms").into()
}

/// Describes why a host lost to a cheaper one.
pub(in crate::policy) fn describe_loss(cost_ms: u32, best_ms: u32) -> String {
    format!("{LABEL}{cost_ms} ms > {best_ms} ms")
}

/// The candidate's cost in milliseconds, if its `detail` holds only the cost. No decision depends on this value.
pub(in crate::policy) fn recorded_cost_ms(candidate: &CandidateRecord) -> Option<u32> {
    candidate.detail.as_deref()?.strip_prefix(LABEL)?.strip_suffix(" ms")?.parse().ok()
}

/// The cost of any candidate that has one, in milliseconds.
pub(super) fn cost_ms(candidate: &CandidateRecord) -> Option<u32> {
    candidate.detail.as_deref()?.strip_prefix(LABEL)?.split(' ').next()?.parse().ok()
}
