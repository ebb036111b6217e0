//! Parses a trace's timestamps: RFC 3339 dates, or Unix time in seconds or milliseconds.
//!
//! `jiff` is not used, because it rejects RFC 3339 times with more than nine decimals, and accepts a bare hour as a time.

use std::time::UNIX_EPOCH;

use seam_io::trace::fields::number;

/// Numeric timestamps from this value up are read as milliseconds, and smaller ones as seconds. The value is a date in
/// the year 5138 if read as seconds, and in 1973 if read as milliseconds.
const MS_FROM: f64 = 1e11;
/// Numeric timestamps must be below this value, which is in the year 5138 if read as milliseconds. This rejects recent
/// dates that are given in microseconds or nanoseconds.
const MS_BELOW: f64 = 1e14;

/// The reason why a timestamp is invalid.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum TimestampError {
    /// A date without a UTC offset.
    NoOffset,
    /// A number that is neither seconds nor milliseconds.
    TooLarge,
    /// Anything else.
    Other,
}

impl TimestampError {
    /// The `allowed` part of the error message for this fault.
    pub(crate) fn allowed(self) -> &'static str {
        match self {
            Self::NoOffset => {
                "a date with Z or an offset like +02:00 at its end: without one it is ambiguous, since it may be local \
                 time or UTC"
            }
            Self::TooLarge => "a Unix time in seconds (below 1e11) or milliseconds (1e11 to below 1e14)",
            Self::Other => {
                "a date like 2026-05-02T09:00:03.25Z or 2026-05-02T11:00:03.25+02:00, or a Unix time in seconds \
                 (0 to below 1e11) or milliseconds (1e11 to below 1e14)"
            }
        }
    }
}

/// Parses a timestamp to milliseconds since 1970, or since the trace's own epoch.
pub(crate) fn parse_ms(text: &str) -> Result<f64, TimestampError> {
    if let Some(number) = number(text) {
        return match number {
            seconds if seconds < MS_FROM => Ok(seconds * 1_000.0),
            ms if ms < MS_BELOW => Ok(ms),
            _ => Err(TimestampError::TooLarge),
        };
    }
    let (date, offset_minutes) = offset(text).ok_or(TimestampError::Other)?;
    let found = humantime::parse_rfc3339_weak(date).map_err(|_| TimestampError::Other)?;
    let since = found.duration_since(UNIX_EPOCH).map_err(|_| TimestampError::Other)?;
    let ms = since.as_secs_f64() * 1_000.0;
    match (offset_minutes, date.ends_with('Z')) {
        (Some(minutes), false) => Ok(ms - minutes * 60_000.0),
        (None, true) => Ok(ms),
        (None, false) => Err(TimestampError::NoOffset),
        (Some(_), true) => Err(TimestampError::Other),
    }
}

/// Splits a date from its UTC offset (`+02:00`, `+0200` or `+02`), if it has one. The offset is in minutes.
fn offset(text: &str) -> Option<(&str, Option<f64>)> {
    // Skip the hyphens of the date itself.
    let Some(at) = text.get("2026-05-02T".len()..).and_then(|time| time.rfind(['+', '-'])) else {
        return Some((text, None));
    };
    let (date, tail) = text.split_at_checked("2026-05-02T".len() + at)?;
    let (sign, tail) = tail.split_at_checked(1)?;
    let (hours, minutes) = tail.split_once(':').or_else(|| match tail.split_at_checked(2)? {
        (hours, "") => Some((hours, "00")),
        both => Some(both),
    })?;
    let part = |text: &str, max: u32| {
        let digits = text.len() == 2 && text.bytes().all(|byte| byte.is_ascii_digit());
        text.parse::<u32>().ok().filter(|part| digits && *part <= max)
    };
    let minutes = f64::from(part(hours, 23)? * 60 + part(minutes, 59)?);
    Some((date, Some(if sign == "-" { -minutes } else { minutes })))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn dates_with_z_or_an_offset_and_plain_numbers_are_read() {
        let noon = 1_777_723_200_000.0;
        for (text, expected) in [
            ("2026-05-02T12:00:00Z", noon),
            ("2026-05-02 12:00:00Z", noon),
            ("2026-05-02T12:00:00.25Z", noon + 250.0),
            ("2026-05-02T14:00:00+02:00", noon),
            ("2026-05-02T06:30:00.5-05:30", noon + 500.0),
            ("2026-05-02T12:00:00-00:00", noon),
            ("2026-05-02T14:00:00+0200", noon),
            ("2026-05-02 06:30:00.5-0530", noon + 500.0),
            ("2026-05-02 12:00:00+00", noon),
            ("1777723200", noon),
            ("1777723200000", noon),
            ("0.25", 250.0),
            ("99999999999", 99_999_999_999_000.0),
            ("100000000000", 100_000_000_000.0),
            ("99999999999999", 99_999_999_999_999.0),
        ] {
            assert_eq!(parse_ms(text), Ok(expected), "{text}");
        }
    }

    #[test]
    fn dates_without_offset_and_oversized_numbers_get_their_own_errors() {
        for (text, expected) in [
            ("2026-05-02 12:00:00", TimestampError::NoOffset),
            ("2026-05-02T12:00:00.25", TimestampError::NoOffset),
            ("100000000000000", TimestampError::TooLarge),
            ("1777723200000000", TimestampError::TooLarge),
            ("1e300", TimestampError::TooLarge),
        ] {
            assert_eq!(parse_ms(text), Err(expected), "{text}");
        }
        assert!(TimestampError::NoOffset.allowed().contains("ambiguous"));
        assert!(TimestampError::TooLarge.allowed().contains("below 1e14"));
    }

    #[test]
    fn other_text_is_rejected() {
        for text in [
            "",
            "soon",
            "-1",
            "NaN",
            "2026-05-02",
            "2026-13-02T12:00:00Z",
            "2026-05-02T12:00:00+2:00",
            "2026-05-02T12:00:00+020",
            "2026-05-02T12:00:00+020000",
            "2026-05-02T12:00:00Z+02:00",
            "12:00",
            "+99:99",
            "é9:00:00",
        ] {
            assert_eq!(parse_ms(text), Err(TimestampError::Other), "{text}");
        }
    }
}
