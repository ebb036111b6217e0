//! Parses integers that are written as floats, such as `8.0` or `1e9`. Languages with a single number type produce
//! these forms, and JSON Schema's `integer` allows them.

use std::borrow::Cow;
use std::io::Write;

/// 2^53: every integer below it is exact as an `f64`.
const EXACT_BELOW: f64 = 9_007_199_254_740_992.0;

/// Parses a non-negative integer, which may be written as a float.
pub fn parse_integer(text: &str) -> Option<u64> {
    text.parse().ok().or_else(|| {
        let number: f64 = serde_json::from_str(text).ok()?;
        (number.fract() == 0.0 && (0.0..EXACT_BELOW).contains(&number)).then_some(number as u64)
    })
}

/// Rewrites the integers in `json` as plain digits. Shortened numbers are padded with spaces, so that positions in
/// error messages stay the same.
pub fn normalize_integers(json: &[u8]) -> Cow<'_, [u8]> {
    let mut plain = Vec::new();
    // Input before this offset has been copied to `plain`.
    let mut taken = 0;
    let mut at = 0;
    let mut in_text = false;
    while let Some(byte) = json.get(at) {
        match byte {
            b'"' => in_text = !in_text,
            b'\\' => at += 1,
            b'0'..=b'9' if !in_text => {
                let rest = json.get(at..).unwrap_or_default();
                let is_part = |byte: &&u8| matches!(byte, b'0'..=b'9' | b'.' | b'e' | b'E' | b'+' | b'-');
                let number = rest.get(..rest.iter().take_while(is_part).count()).unwrap_or_default();
                let has_more = number.iter().any(|byte| !byte.is_ascii_digit());
                if has_more && let Some(whole) = std::str::from_utf8(number).ok().and_then(parse_integer) {
                    plain.extend_from_slice(json.get(taken..at).unwrap_or_default());
                    let end = plain.len() + number.len();
                    // Writing to a `Vec` cannot fail.
                    let _ = write!(plain, "{whole}");
                    plain.resize(end.max(plain.len()), b' ');
                    taken = at + number.len();
                }
                at += number.len();
                continue;
            }
            _ => {}
        }
        at += 1;
    }
    if taken == 0 {
        return Cow::Borrowed(json);
    }
    plain.extend_from_slice(json.get(taken..).unwrap_or_default());
    Cow::Owned(plain)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_whole_number_may_have_a_point_or_an_exponent() {
        for (text, number) in
            [("8", 8), ("8.0", 8), ("1048576.000", 1 << 20), ("1e9", 1_000_000_000), ("3.74E+02", 374)]
        {
            assert_eq!(parse_integer(text), Some(number), "{text}");
        }
        assert_eq!(parse_integer(&u64::MAX.to_string()), Some(u64::MAX));
        for bad in ["", "8.5", "8.05", "-8.0", ".0", "8.", "8.0.0", "8,0", "1e-3", "1e16", "9007199254740993.0", "x"] {
            assert_eq!(parse_integer(bad), None, "{bad}");
        }
    }

    #[test]
    fn whole_numbers_of_json_become_digits_and_nothing_else_changes() {
        for (json, expected) in [
            (r#"{"a": 8.0, "b":[1.00,-2.0]}"#, r#"{"a": 8  , "b":[1   ,-2  ]}"#),
            (r#"{"a": 1e3, "b": 20e-1}"#, r#"{"a": 1000, "b": 2    }"#),
            (r#"{"1.0": "2.0 \" 3.0 \\", "c": 4.0}"#, r#"{"1.0": "2.0 \" 3.0 \\", "c": 4  }"#),
        ] {
            assert_eq!(normalize_integers(json.as_bytes()), expected.as_bytes(), "{json}");
        }
        for same in ["", "8", "8.5", "80.10", "1.0E-3", "1.", "1.e3", "1.0.0", "1 .0", "\"1.0", "\\"] {
            assert!(matches!(normalize_integers(same.as_bytes()), Cow::Borrowed(_)), "{same}");
        }
    }
}
