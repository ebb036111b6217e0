//! Parses and formats the timeline's times.

use super::error::TimelineError;
use crate::replay::journal::utc;
use crate::replay::timestamp::{self, TimestampError};

/// The last millisecond of the year 9999. Later times cannot be formatted as dates.
pub(super) const LAST_MS: u64 = 253_402_300_799_999;

/// Parses a time to milliseconds since the Unix epoch. Accepts a date that ends in `Z` or a UTC offset, such as
/// `2026-05-02T09:00:03.25Z`, or a Unix time: in seconds below 10¹¹, and in milliseconds from there up to 10¹⁴.
///
/// # Errors
/// Says what was found and what is allowed.
pub fn parse_time(text: &str) -> Result<u64, TimelineError> {
    let refused = |fault: TimestampError| TimelineError::Time {
        found: text.chars().take(80).collect(),
        allowed: fault.allowed(),
    };
    let ms = timestamp::parse_ms(text).map_err(refused)?;
    // The value is in range, so the cast drops only fractions of a millisecond.
    if (0.0..=LAST_MS as f64).contains(&ms) { Ok(ms as u64) } else { Err(refused(TimestampError::Other)) }
}

/// A character range of the time as [`utc`] formats it.
pub(super) fn part(ms: u64, characters: std::ops::Range<usize>) -> String {
    utc(ms).get(characters).unwrap_or_default().to_owned()
}

/// The time of day: `08:00:00.000`.
pub(super) fn clock(ms: u64) -> String {
    part(ms, 11..23)
}

/// Formats a duration: `850 ms`, `12.5 s`, `4 min 3 s`, `2 h 5 min`.
pub(super) fn length(ms: u64) -> String {
    let s = ms / 1_000;
    let min = ms / 60_000;
    match ms {
        0..1_000 => format!("{ms} ms"),
        1_000..60_000 if ms.is_multiple_of(1_000) => format!("{s} s"),
        1_000..60_000 => format!("{s}.{} s", ms % 1_000 / 100),
        60_000..3_600_000 => format!("{min} min {} s", s % 60),
        3_600_000..86_400_000 => format!("{} h {} min", min / 60, min % 60),
        _ => format!("{} d {} h", min / 1_440, min / 60 % 24),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn dates_and_milliseconds_parse_and_errors_say_what_is_allowed() {
        assert_eq!(parse_time("2027-01-15T08:00:00Z"), Ok(1_800_000_000_000));
        assert_eq!(parse_time("1800000000000"), Ok(1_800_000_000_000));
        let error = parse_time("noon").unwrap_err().to_string();
        assert!(error.starts_with("found \"noon\", allowed a date like 2026-"), "{error}");
        let error = parse_time("2027-01-15 08:00:00").unwrap_err().to_string();
        assert!(error.contains("without one it is ambiguous"), "{error}");
        let error = parse_time("1800000000000000").unwrap_err().to_string();
        assert!(error.contains("milliseconds (1e11 to below 1e14)"), "{error}");
        assert!(parse_time("1970-01-01T00:00:00+02:00").is_err(), "before 1970");
    }

    #[test]
    fn lengths_are_written_in_the_unit_that_fits() {
        let lengths = [0, 999, 12_000, 12_500, 243_000, 7_500_000, 180_000_000].map(length);
        assert_eq!(lengths, ["0 ms", "999 ms", "12 s", "12.5 s", "4 min 3 s", "2 h 5 min", "2 d 2 h"]);
    }
}
