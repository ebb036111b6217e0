//! Formats times and lists for console text.

use seam_types::diagnosis::{Diagnosis, Fault};

const DAY_MS: u64 = 86_400_000;

/// Formats milliseconds since the Unix epoch as the time of day in UTC, like the logs: `18:09`.
#[must_use]
pub fn clock(ms: u64) -> String {
    format!("{:02}:{:02}", ms % DAY_MS / 3_600_000, ms % 3_600_000 / 60_000)
}

/// Formats `ms` as a time of day. If it is a day or more away from `now_ms`, adds the distance in days, as in `18:09, 2
/// days ago`.
pub(super) fn when(ms: u64, now_ms: u64) -> String {
    match ms.abs_diff(now_ms) / DAY_MS {
        0 => clock(ms),
        days if ms < now_ms => format!("{}, {} ago", clock(ms), counted(days, "day")),
        days => format!("{}, in {}", clock(ms), counted(days, "day")),
    }
}

/// ` since 18:09`, or an empty string if the time is unknown.
pub(super) fn since(ms: Option<u64>, now_ms: u64) -> String {
    ms.map(|ms| format!(" since {}", when(ms, now_ms))).unwrap_or_default()
}

/// The words for a fault, with its start.
pub fn worded(fault: Fault, now_ms: u64) -> Diagnosis {
    let mut diagnosis = Diagnosis::from(fault);
    diagnosis.line += &since(diagnosis.fault.since_ms, now_ms);
    diagnosis
}

pub(super) fn counted(number: u64, what: &str) -> String {
    format!("{number} {what}{}", if number == 1 { "" } else { "s" })
}
