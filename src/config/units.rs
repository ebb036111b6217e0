//! Lossless parsing and formatting of durations and sizes: `"250ms"`, `"64MiB"`.

use std::time::Duration;

use serde::{Deserialize, Deserializer, Serialize, Serializer};

/// For `#[serde(with = "…")]` on a [`Duration`].
pub(crate) mod duration {
    use std::time::Duration;

    use serde::de::{Error, Visitor};
    use serde::{Deserializer, Serializer};

    /// The accepted form, for error messages.
    pub(crate) const EXPECTED: &str = "a duration with its unit, in quotes";

    pub(crate) fn serialize<S: Serializer>(value: &Duration, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_str(&humantime::format_duration(*value))
    }

    pub(crate) fn deserialize<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Duration, D::Error> {
        deserializer.deserialize_str(DurationVisitor)
    }

    struct DurationVisitor;

    impl Visitor<'_> for DurationVisitor {
        type Value = Duration;

        fn expecting(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
            f.write_str(EXPECTED)
        }

        fn visit_str<E: Error>(self, text: &str) -> Result<Duration, E> {
            super::parse_duration(text).map_err(E::custom)
        }
    }
}

/// For `#[serde(serialize_with = "…")]` on an optional [`Duration`].
pub(super) fn write_optional_duration<S: Serializer>(
    value: &Option<Duration>,
    serializer: S,
) -> Result<S::Ok, S::Error> {
    value.map(Span).serialize(serializer)
}

/// For `#[serde(default, deserialize_with = "…")]` on an optional [`Duration`].
pub(super) fn read_optional_duration<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Option<Duration>, D::Error> {
    duration::deserialize(deserializer).map(Some)
}

/// For `#[serde(with = "…")]` on a number of bytes, which may also be written as a plain integer.
pub(crate) mod size {
    use std::fmt;

    use serde::de::{Error, Unexpected, Visitor};
    use serde::{Deserializer, Serializer};

    pub(crate) fn serialize<S: Serializer>(value: &u64, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_str(&super::format_size(*value))
    }

    pub(crate) fn deserialize<'de, D: Deserializer<'de>>(deserializer: D) -> Result<u64, D::Error> {
        deserializer.deserialize_any(SizeVisitor)
    }

    /// The accepted forms, for error messages.
    pub(super) const EXPECTED: &str = "a size such as \"4KiB\", \"64MiB\" or \"1GB\"";

    struct SizeVisitor;

    impl Visitor<'_> for SizeVisitor {
        type Value = u64;

        fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
            f.write_str(EXPECTED)
        }

        fn visit_str<E: Error>(self, text: &str) -> Result<u64, E> {
            super::parse_size(text).map_err(E::custom)
        }

        fn visit_i64<E: Error>(self, bytes: i64) -> Result<u64, E> {
            u64::try_from(bytes).map_err(|_| E::invalid_value(Unexpected::Signed(bytes), &self))
        }
    }
}

/// A duration wrapper for optional keys, because `#[serde(with = "duration")]` does not work on an `Option`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(transparent)]
pub(super) struct Span(#[serde(with = "duration")] pub(super) Duration);

/// Like [`Span`], but for a size in bytes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(transparent)]
pub(super) struct Size(#[serde(with = "size")] pub(super) u64);

/// Parses a duration such as `250ms` or `1m 30s`, case-insensitively.
///
/// # Errors
/// The text is not a duration. The message shows it, with examples.
pub fn parse_duration(text: &str) -> Result<Duration, String> {
    let read = humantime::parse_duration(text).or_else(|error| {
        // Retry in lower case, unless the text has the unit `M`. The parser reads `M` as months, but the user may have
        // meant minutes.
        let is_month = |unit: &str| unit == "M";
        let ambiguous = text.split(|letter: char| !letter.is_ascii_alphabetic()).any(is_month);
        if ambiguous { Err(error) } else { humantime::parse_duration(&text.to_ascii_lowercase()) }
    });
    read.map_err(|_| format!("found {:?}, allowed a duration such as \"250ms\", \"5s\" or \"1m 30s\"", truncate(text)))
}

/// Parses a size such as `64MiB` (binary), `64MB` (decimal) or `4096B`, case-insensitively. A bare number is in bytes.
///
/// # Errors
/// The text is not a size. The message shows it, with examples.
pub fn parse_size(text: &str) -> Result<u64, String> {
    match text.trim().parse::<bytesize::ByteSize>() {
        // The parser saturates at `u64::MAX`. Reject that value, because such a large size must be a typo.
        Ok(size) if size.as_u64() < u64::MAX => Ok(size.as_u64()),
        _ => Err(format!("found {:?}, allowed {}", truncate(text), size::EXPECTED)),
    }
}

/// The shortest exact form in binary units: `64MiB`, `1500B`.
#[must_use]
pub fn format_size(bytes: u64) -> String {
    const UNITS: [&str; 6] = ["KiB", "MiB", "GiB", "TiB", "PiB", "EiB"];
    let steps = if bytes == 0 { 0 } else { (bytes.trailing_zeros() / 10).min(6) };
    match steps.checked_sub(1).and_then(|index| UNITS.get(index as usize)) {
        Some(unit) => format!("{}{unit}", bytes >> (10 * steps)),
        None => format!("{bytes}B"),
    }
}

fn truncate(text: &str) -> String {
    text.chars().take(80).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sizes_are_formatted_and_parsed_exactly() {
        for (bytes, text) in
            [(0, "0B"), (1, "1B"), (1500, "1500B"), (4096, "4KiB"), (64 << 20, "64MiB"), (3 << 60, "3EiB")]
        {
            assert_eq!(format_size(bytes), text);
            assert_eq!(parse_size(text), Ok(bytes));
        }
        for (text, bytes) in [
            ("1GB", 1_000_000_000),
            ("64MB", 64_000_000),
            ("64mb", 64_000_000),
            ("64 MiB", 64 << 20),
            ("64mib", 64 << 20),
            (" 64Mi ", 64 << 20),
            ("1.5KiB", 1536),
            ("33554432", 32 << 20),
        ] {
            assert_eq!(parse_size(text), Ok(bytes), "{text}");
        }
    }

    #[test]
    fn durations_may_be_upper_case_except_for_a_lone_m() {
        for (text, ms) in [("250MS", 250), ("5S", 5_000), ("1H 30MIN", 5_400_000), ("1m 5S", 65_000)] {
            assert_eq!(parse_duration(text), Ok(Duration::from_millis(ms)), "{text}");
        }
        assert!(parse_duration("1M 5S").is_err());
    }

    #[test]
    fn a_size_may_be_a_plain_number() {
        #[derive(Debug, PartialEq, serde::Deserialize)]
        struct Table {
            #[serde(with = "size")]
            size: u64,
        }
        let read = |text: &str| toml::from_str::<Table>(text).map_err(|error| error.message().to_owned());
        assert_eq!(read("size = 33_554_432"), Ok(Table { size: 32 << 20 }));
        assert_eq!(read("size = \"32MB\""), Ok(Table { size: 32_000_000 }));
        for (text, found) in
            [("size = -1", "integer `-1`"), ("size = 1.5", "floating point `1.5`"), ("size = true", "true")]
        {
            let error = read(text).unwrap_err();
            assert!(error.contains(found) && error.ends_with("or \"1GB\""), "{error}");
        }
    }

    #[test]
    fn nonsense_is_refused_with_an_example() {
        for text in ["", "-1", "12 parsecs", "99999999EiB", "NaN"] {
            assert!(parse_size(text).unwrap_err().contains("\"64MiB\""), "{text}");
        }
        for text in ["", "5", "-1s", "soon"] {
            assert!(parse_duration(text).unwrap_err().contains("\"250ms\""), "{text}");
        }
    }

    proptest::proptest! {
        #[test]
        fn every_size_and_duration_survives_its_text(bytes in 0..u64::MAX, nanos in 0..u64::MAX) {
            proptest::prop_assert_eq!(parse_size(&format_size(bytes)), Ok(bytes));
            let duration = Duration::from_nanos(nanos);
            proptest::prop_assert_eq!(parse_duration(&humantime::format_duration(duration).to_string()), Ok(duration));
        }
    }
}
