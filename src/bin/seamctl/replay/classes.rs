//! Text that explains which requests count as strict or tolerant.

use seam_lab::replay::{STRICT_CLASSES, TOLERANT_CLASS};
use seam_types::model::STRICT_FROM;

/// Formats the counts: `6 strict, 4 tolerant`.
pub(super) fn counts(strict: u64, tolerant: u64) -> String {
    format!("{strict} strict, {tolerant} tolerant")
}

/// The note that defines strict and tolerant requests.
pub(super) fn note() -> String {
    format!("Strict classes have an effective criticality of {STRICT_FROM} or more. All others are tolerant.\n")
}

/// Like [`note`], but adds which classes are always strict or always tolerant in a trace.
pub(super) fn note_for_traces() -> String {
    format!(
        "{}In a trace, {TOLERANT_CLASS} is always tolerant, and these are strict: {}.\n",
        note(),
        STRICT_CLASSES.join(", ")
    )
}
