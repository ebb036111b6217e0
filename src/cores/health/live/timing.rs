//! Turns the time of one successful transfer or bulk probe into a speed and a delay, relative to healthy paths.

use super::MIN_BULK_WIRE_MS;
use super::baseline::{Expected, Size};
use crate::health::Sample;

/// A transfer is an outlier if its allowed time divided by its actual time is below this value.
const OUTLIER_BELOW: f64 = 0.6;
/// A transfer is a far outlier if its allowed time divided by its actual time is below this value.
const FAR_OUTLIER_BELOW: f64 = 0.4;
/// A measured stall of this host can explain a delay of up to this many times the stall's length. The factor is above 1
/// because the timer that measures stalls misses the start of each stall, and misses short stalls entirely.
pub(crate) const LATENESS_FACTOR: f64 = 2.0;
/// A transfer of up to this many bytes never measures bandwidth, however long it takes, because its time is mostly
/// overhead.
const SMALL_BYTES: u64 = 64 * 1024;

/// One transfer, compared with the time that healthy paths need for its size.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) struct Timing {
    /// The transfer's speed as a fraction of the lowest speed that is still normal, in (0, 1].
    pub(super) speed: f64,
    /// The time beyond the usual one if the transfer is an outlier, and otherwise 0, in milliseconds.
    pub(super) delay_ms: f64,
    /// The time that healthy paths need for the transfer's own bytes, in milliseconds.
    pub(super) usual_ms: f64,
    /// The time that this host's stalls do not explain, in milliseconds.
    pub(super) unexplained_ms: f64,
    /// The transfer is long enough to measure bandwidth. Otherwise it measures delay.
    pub(super) is_large: bool,
    /// The allowed time divided by the transfer's time, in (0, 1].
    allowed_share: f64,
}

impl Timing {
    /// Compares a sample with its expected time. `moving_ms` is the sample's time minus the path's round trip. If there
    /// is no expected time, the transfer counts as normal.
    pub(super) fn of(sample: &Sample, moving_ms: f64, expected: Option<Expected>) -> Self {
        let expected = expected.unwrap_or(Expected { usual_ms: moving_ms, tail_ms: moving_ms, samples: 1 });
        let unexplained_ms = (moving_ms - LATENESS_FACTOR * sample.late_ms).max(0.0);
        // Scheduling alone can add a few milliseconds to any transfer.
        let allowed_ms = expected.cautious_tail_ms() + MIN_BULK_WIRE_MS;
        let allowed_share = allowed_ms / unexplained_ms.max(allowed_ms);
        let is_outlier = allowed_share < OUTLIER_BELOW;
        Self {
            // The margins only decide whether a transfer is an outlier. An outlier's speed is computed without them, so
            // that they do not understate the slowdown.
            speed: if is_outlier { expected.tail_ms / unexplained_ms } else { allowed_share },
            allowed_share,
            delay_ms: if is_outlier { unexplained_ms - expected.usual_ms } else { 0.0 },
            usual_ms: expected.usual_ms * size_of(sample).own_share(),
            unexplained_ms,
            is_large: is_large(sample, expected.usual_ms),
        }
    }

    pub(super) fn is_outlier(&self) -> bool {
        self.allowed_share < OUTLIER_BELOW
    }

    pub(super) fn is_far_outlier(&self) -> bool {
        self.allowed_share < FAR_OUTLIER_BELOW
    }
}

/// Whether a sample is long enough to measure bandwidth. `usual_ms` is the usual time for its size and its load.
pub(super) fn is_large(sample: &Sample, usual_ms: f64) -> bool {
    sample.bytes.max(sample.attempted_bytes) > SMALL_BYTES && usual_ms * size_of(sample).own_share() >= MIN_BULK_WIRE_MS
}

/// The bytes that a sample moved or attempted, and the load that was in flight with it.
pub(super) fn size_of(sample: &Sample) -> Size {
    Size::new(sample.bytes.max(sample.attempted_bytes), sample.inflight_bytes)
}
