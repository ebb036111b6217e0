//! Text that explains which requests count as strict, tolerant or neither.

use seam::replay::{STRICT_CLASSES, TOLERANT_CLASS, TOLERANT_UP_TO};

/// Formats the counts: `6 strict, 4 tolerant, 0 neither`.
pub(super) fn counts(strict: u64, tolerant: u64, neither: u64) -> String {
    format!("{strict} strict, {tolerant} tolerant, {neither} neither")
}

/// The note that defines strict and tolerant requests.
pub(super) fn note() -> String {
    let (last, others) = STRICT_CLASSES.split_last().unwrap_or((&"", &[]));
    format!(
        "Strict classes: {} and {last}. Tolerant: {TOLERANT_CLASS}, and other requests with an\n\
         effective criticality up to {TOLERANT_UP_TO}. The rest are neither, and are left out of the percentages.\n",
        others.join(", ")
    )
}
