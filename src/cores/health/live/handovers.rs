//! Compares each KV transfer between engines (a *handover*) with those of healthy paths.
//!
//! An engine's time and size are known only within bounds, so a handover gets wider margins than Seam's own transfers.

use seam_types::core::Mono;

use super::baseline::{Baseline, Expected, Size};
use crate::health::{Handover, Thresholds};

/// The expected time is widened if fewer than this many handovers of a similar size are known, because the margins
/// below would be too narrow on their own.
const MIN_SAMPLES: usize = 8;
/// A handover may take this multiple of its expected time. The margin is needed because its size is only estimated from
/// the length of the text.
const MARGIN: f64 = 1.5;
/// A handover may take this many milliseconds on top of `MARGIN`, because an engine checks only once per step whether a
/// KV cache has arrived.
const SLACK_MS: f64 = 25.0;

/// The upper bound of a handover's size, by which it is judged.
pub(super) fn size_of(handover: &Handover) -> Size {
    Size::new(handover.bytes, handover.beside_bytes)
}

/// Returns the handover's speed as a fraction of the expected speed, in (0, 1]. A handover that is not slow is also
/// added to `baseline`, if one is given. Returns `None` if no similar handover is known, or if the handover is normal
/// at the lower bound of its duration but slow at the upper bound.
pub(super) fn relative_speed(
    thresholds: &Thresholds,
    now: Mono,
    handover: &Handover,
    expected: Option<Expected>,
    baseline: Option<&mut Baseline>,
) -> Option<f64> {
    let allowed_ms = expected.map(|expected| {
        let tail_ms = if expected.samples >= MIN_SAMPLES { expected.tail_ms } else { expected.cautious_tail_ms() };
        tail_ms * MARGIN + SLACK_MS
    });
    let is_slow = |ms: f64| allowed_ms.is_some_and(|allowed_ms| allowed_ms < ms * thresholds.bandwidth_degraded);
    if !is_slow(handover.most_ms) {
        // Record the upper bound of the time with the lower bound of the size, so that the baseline errs on the slow
        // side.
        if let Some(baseline) = baseline
            && handover.new_bytes > 0
        {
            baseline.record(now, Size::new(handover.new_bytes, handover.beside_bytes), handover.most_ms, false);
        }
    } else if !is_slow(handover.least_ms) {
        return None;
    }
    allowed_ms.map(|allowed_ms| allowed_ms / handover.least_ms.max(allowed_ms))
}
