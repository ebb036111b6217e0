//! A time axis for one incarnation that is immune to wall clock adjustments.

use std::time::{Duration, UNIX_EPOCH};

use seam_journal::Header;
use seam_types::core::{Mono, Now};

const NS_PER_MS: u64 = 1_000_000;

/// Maps an incarnation's monotonic clock to wall time, anchored where its first segment was opened. Later changes to
/// the wall clock have no effect, so entries keep their order.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Axis {
    opened: Now,
}

impl Axis {
    /// The axis anchored at the header of an incarnation's first segment.
    #[must_use]
    pub fn of(first: &Header) -> Self {
        Self { opened: first.opened }
    }

    /// Converts a monotonic time to nanoseconds since the Unix epoch.
    #[must_use]
    pub fn at_ns(&self, mono: Mono) -> u64 {
        let opened_ns = self.opened.wall_ms.saturating_mul(NS_PER_MS);
        match mono.0.checked_sub(self.opened.mono.0) {
            Some(after) => opened_ns.saturating_add(after),
            None => opened_ns.saturating_sub(self.opened.mono.0.saturating_sub(mono.0)),
        }
    }

    /// Converts a monotonic time to milliseconds since the Unix epoch.
    #[must_use]
    pub fn at_ms(&self, mono: Mono) -> u64 {
        self.at_ns(mono) / NS_PER_MS
    }

    /// Converts milliseconds since the Unix epoch to the incarnation's monotonic time.
    #[must_use]
    pub fn mono(&self, at_ms: u64) -> Mono {
        let ns = |ms: u64| ms.saturating_mul(NS_PER_MS);
        match at_ms.checked_sub(self.opened.wall_ms) {
            Some(after) => Mono(self.opened.mono.0.saturating_add(ns(after))),
            None => Mono(self.opened.mono.0.saturating_sub(ns(self.opened.wall_ms.saturating_sub(at_ms)))),
        }
    }
}

/// Formats milliseconds since the Unix epoch as RFC 3339: `2027-01-15T08:00:00.000Z`. Times after the year 9999 are
/// printed as milliseconds.
#[must_use]
pub fn utc(ms: u64) -> String {
    const END_MS: u64 = 253_402_300_800_000;
    if ms >= END_MS {
        return format!("{ms} ms");
    }
    humantime::format_rfc3339_millis(UNIX_EPOCH + Duration::from_millis(ms)).to_string()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn extreme_clock_values_convert_and_format() {
        assert_eq!(utc(1_800_000_000_250), "2027-01-15T08:00:00.250Z");
        assert_eq!(utc(253_402_300_799_999), "9999-12-31T23:59:59.999Z");
        assert_eq!(utc(u64::MAX), "18446744073709551615 ms");
        // The largest representable time still formats as a date.
        let axis = Axis { opened: Now { mono: Mono(5_000_000), wall_ms: u64::MAX } };
        assert_eq!(utc(axis.at_ms(Mono(u64::MAX))), "2554-07-21T23:34:33.709Z");
        let axis = Axis { opened: Now { mono: Mono(5_000_000), wall_ms: 100 } };
        assert_eq!([0, 5_000_000, 7_999_999].map(|ns| axis.at_ms(Mono(ns))), [95, 100, 102]);
        assert_eq!([94, 95, 102].map(|ms| axis.mono(ms)), [0, 0, 7_000_000].map(Mono));
    }
}
