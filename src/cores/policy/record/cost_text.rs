//! The gateway's cost in a candidate's record. The released type has no field for it, and the journal stores the record,
//! so it is kept in `detail`. This is the only code that knows how; the JSON has it as `gateway_cost_ms`.

use std::sync::Arc;

use super::CandidateRecord;

const LABEL: &str = "gateway cost ";

pub(in crate::cores::policy) fn describe(cost_ms: u32) -> Arc<str> {
    format!("{LABEL}{cost_ms} ms").into()
}

/// Describes why a host lost to a cheaper one.
pub(in crate::cores::policy) fn describe_loss(cost_ms: u32, best_ms: u32) -> String {
    format!("{LABEL}{cost_ms} ms > {best_ms} ms")
}

/// The cost of a candidate whose `detail` says nothing else, in milliseconds. No decision reads it.
pub(in crate::cores::policy) fn recorded_cost_ms(candidate: &CandidateRecord) -> Option<u32> {
    candidate.detail.as_deref()?.strip_prefix(LABEL)?.strip_suffix(" ms")?.parse().ok()
}

/// The cost of any candidate that has one, in milliseconds.
pub(super) fn cost_ms(candidate: &CandidateRecord) -> Option<u32> {
    candidate.detail.as_deref()?.strip_prefix(LABEL)?.split(' ').next()?.parse().ok()
}
