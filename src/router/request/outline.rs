//! Speeds up JSON parsing of bodies. A prompt is a few long strings, and a prefill response has long lists of token
//! ids. Both are read here once, with SIMD, and cut out of the text that the parser sees.

use std::borrow::Cow;
use std::ops::Range;

use serde::Deserialize;
use serde_json::value::RawValue;
use wide::u8x16;

use super::strings::{Content, scan};

/// A shorter text is parsed directly, because two passes would cost more.
const MIN_TEXT_BYTES: usize = 1_024;
/// Shorter strings are not cut. All values that the gateway interprets are shorter.
const LONG: usize = 64;
/// The bytes in a SIMD vector.
const LANES: usize = 16;
/// Bytes of a list of numbers that are checked at a time.
const CHUNK: usize = 2 * LANES;

/// A JSON text with its long strings, other than keys, emptied and its long lists of integers shortened. The outline is
/// valid JSON if and only if the whole text is.
#[derive(Clone)]
pub struct Outline<'a> {
    whole: &'a str,
    short: Cow<'a, str>,
    /// The position of each cut in the short text, and the total bytes removed up to and including it.
    cuts: Vec<(usize, usize)>,
    /// For each cut, where its content is.
    contents: Vec<Content>,
    /// The content of the long strings that have escapes.
    decoded: Vec<u8>,
}

/// A string has half a surrogate pair.
pub(crate) struct Undecodable;

impl<'a> Outline<'a> {
    pub fn of(whole: &'a str) -> Self {
        let mut outline = Self::uncut(whole);
        if whole.len() < MIN_TEXT_BYTES {
            return outline;
        }
        let mut short = String::with_capacity(MIN_TEXT_BYTES / 2);
        let mut kept = 0;
        for (cut, content) in bulk(whole.as_bytes(), &mut outline.decoded) {
            short.push_str(whole.get(kept..cut.start).unwrap_or_default());
            outline.cuts.push((short.len(), cut.end - short.len()));
            outline.contents.push(content);
            kept = cut.end;
        }
        if kept > 0 {
            outline.short = (short + whole.get(kept..).unwrap_or_default()).into();
        }
        outline
    }

    fn uncut(whole: &'a str) -> Self {
        Self { whole, short: whole.into(), cuts: Vec::new(), contents: Vec::new(), decoded: Vec::new() }
    }

    /// An outline that keeps all numbers: this outline if it has cut only strings, and otherwise the uncut text.
    pub(crate) fn with_all_numbers(&self) -> Cow<'_, Self> {
        if self.cuts.iter().all(|(at, _)| self.short.as_bytes().get(*at) == Some(&b'"')) {
            return Cow::Borrowed(self);
        }
        Cow::Owned(Self::uncut(self.whole))
    }

    /// The text after the cuts.
    pub fn as_bytes(&self) -> &[u8] {
        self.short.as_bytes()
    }

    /// Parses the outline. Read any value that may be long as a `&RawValue`, and pass it to
    /// [`original`](Self::original).
    ///
    /// # Errors
    /// The parser's error for the whole text.
    pub fn parse<'b, T: Deserialize<'b>>(&'b self) -> serde_json::Result<T> {
        serde_json::from_str(&self.short).map_err(|error| serde_json::from_str::<T>(self.whole).err().unwrap_or(error))
    }

    /// The uncut text of a value from [`parse`](Self::parse).
    pub fn original(&self, value: &RawValue) -> &'a str {
        let start = value.get().as_ptr().addr().wrapping_sub(self.short.as_ptr().addr());
        let moved = |at: usize| at + self.removed_by(self.cuts.partition_point(|(cut, _)| *cut < at));
        self.whole.get(moved(start)..moved(start + value.get().len())).unwrap_or_default()
    }

    /// The outline's text for a value of the whole text; `None` if the value is from elsewhere.
    pub(crate) fn shortened(&self, value: &str) -> Option<&str> {
        let start = value.as_ptr().addr().checked_sub(self.whole.as_ptr().addr())?;
        let moved = |at: usize| at - self.removed_by(self.cuts.partition_point(|(cut, bytes)| cut + bytes <= at));
        self.short.get(moved(start)..moved(start + value.len()))
    }

    /// The decoded content of a string that the outline has emptied; `None` for any other string.
    pub(crate) fn cut_from(&self, string: &str) -> Option<Result<&[u8], Undecodable>> {
        let at = string.is_empty().then(|| string.as_ptr().addr().wrapping_sub(self.short.as_ptr().addr()))?;
        let earlier = self.cuts.binary_search_by_key(&at, |(cut, _)| *cut).ok()?;
        let cut = at + self.removed_by(earlier)..at + self.removed_by(earlier + 1);
        match self.contents.get(earlier)? {
            Content::Verbatim => self.whole.as_bytes().get(cut).map(Ok),
            Content::Decoded(range) => self.decoded.get(range.clone()).map(Ok),
            Content::Undecodable => Some(Err(Undecodable)),
        }
    }

    /// The bytes that the first `count` cuts remove.
    fn removed_by(&self, count: usize) -> usize {
        count.checked_sub(1).and_then(|last| self.cuts.get(last)).map_or(0, |(_, bytes)| *bytes)
    }
}

/// The ranges that can be cut, in order, up to the first syntax error. Their strings are decoded into `decoded`.
fn bulk(text: &[u8], decoded: &mut Vec<u8>) -> impl Iterator<Item = (Range<usize>, Content)> {
    let mut at = 0;
    std::iter::from_fn(move || {
        loop {
            at += text.get(at..)?.iter().position(|byte| matches!(byte, b'"' | b'['))? + 1;
            let start = at;
            if text.get(start - 1) == Some(&b'"') {
                let earlier = decoded.len();
                let (length, content) = scan(text.get(start..)?, decoded)?;
                at += length + 1;
                if length >= LONG && text.get(at..)?.trim_ascii_start().first() != Some(&b':') {
                    return Some((start..start + length, content));
                }
                decoded.truncate(earlier);
            } else if let Some(numbers) = numbers(text, start) {
                at = numbers.end;
                return Some((numbers, Content::Verbatim));
            }
        }
    })
}

/// The range to cut from an integer list whose first number begins at `start`. The range begins with a comma, and a
/// comma follows it.
fn numbers(text: &[u8], start: usize) -> Option<Range<usize>> {
    let first = start + text.get(start..)?.iter().position(|byte| !byte.is_ascii_digit())?;
    if first == start || text.get(first) != Some(&b',') {
        return None;
    }
    let mut end = first;
    while text.get(end..).and_then(<[u8]>::first_chunk).is_some_and(are_numbers) {
        end += CHUNK;
    }
    let last = memchr::memrchr(b',', text.get(first..end)?)?;
    (last >= LONG).then_some(first..first + last)
}

/// Whether the chunk is a valid stretch of an integer list: it has only digits and commas, and a number follows each
/// comma. The last two bytes are used only as lookahead.
fn are_numbers(chunk: &[u8; CHUNK + 2]) -> bool {
    let is_digit = |bytes: u8x16| at_most(bytes - u8x16::splat(b'0'), 9);
    let valid = |at: usize| {
        let one = lanes(chunk, at);
        let two = lanes(chunk, at + 1);
        let three = lanes(chunk, at + 2);
        let is_no_number = is(two, b',') | (is(two, b'0') & is_digit(three));
        is_digit(one) | (is(one, b',') & is(is_no_number, 0))
    };
    (valid(0) & valid(LANES)).to_bitmask() == 0xffff
}

/// The bytes from `at` on, as a vector.
#[inline(always)]
fn lanes(bytes: &[u8], at: usize) -> u8x16 {
    u8x16::from_array(bytes.get(at..).and_then(<[u8]>::first_chunk).copied().unwrap_or_default())
}

/// A mask with all bits set in the lanes that equal `byte`, and none in the others.
#[inline(always)]
fn is(bytes: u8x16, byte: u8) -> u8x16 {
    bytes.simd_eq(u8x16::splat(byte))
}

/// A mask with all bits set in the lanes that are at most `byte`, and none in the others.
#[inline(always)]
fn at_most(bytes: u8x16, byte: u8) -> u8x16 {
    bytes.simd_le(u8x16::splat(byte))
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use proptest::prelude::*;
    use proptest::sample::select;

    use super::*;

    type Fields<'a> = BTreeMap<String, &'a RawValue>;

    #[test]
    fn long_strings_and_lists_of_numbers_are_left_out_and_names_are_not() {
        let name = "n".repeat(100);
        let words = r#"say \"é\"\n\u00e9\\"#.repeat(100);
        let ids = "10,0,7,".repeat(100);
        let text = format!(r#"{{"{name}" : ["{words}", "short"], "ids":[[{ids}9]], "t": 1.5}}"#);
        let outline = Outline::of(&text);
        assert!(outline.short.starts_with(&format!(r#"{{"{name}" : ["", "short"], "ids":[[10,"#)), "{}", outline.short);
        assert!(outline.short.len() < 200, "{}", outline.short);
        let fields: Fields<'_> = outline.parse().unwrap();
        let whole = |name: &str| outline.original(fields[name]);
        assert_eq!((whole(&name), whole("t")), (format!(r#"["{words}", "short"]"#).as_str(), "1.5"));
        assert_eq!(whole("ids"), format!("[[{ids}9]]"));
    }

    /// Runs of valid pieces, with an occasional invalid one.
    fn pieces(valid: &'static [&'static str], invalid: &'static [&'static str]) -> impl Strategy<Value = String> {
        let piece = prop_oneof![
            40 => (select(valid), 1..24_usize).prop_map(|(piece, times)| piece.repeat(times)),
            1 => select(invalid).prop_map(str::to_owned),
        ];
        prop::collection::vec(piece, 0..12).prop_map(|pieces| pieces.concat())
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(4096))]

        #[test]
        fn parsing_an_outline_matches_parsing_the_whole_text(
            words in pieces(
                &["a", "né", "\\\"", "\\n", "\\\\", "\\/", "\\u00e9", "[1,2", ":"],
                &["\"", "\\", "\n", "\\x", "\\u12", "\",\"k\":\"", "\":\""],
            ),
            ids in pieces(&["1,", "0,", "23456,", "100,"], &[",", "01,", "-1,", "1.5,", " ", "]", "[", "\"", "2]"]),
        ) {
            let pad = " ".repeat(MIN_TEXT_BYTES);
            let text = format!(r#"{{"a":"{words}","b":[{ids}1],"c":{{"{words}":["{words}",[{ids}0]]}}}}{pad}"#);
            let outline = Outline::of(&text);
            let found = outline.parse::<Fields<'_>>().map_err(|error| error.to_string());
            let found = found.map(|fields| Vec::from_iter(fields.into_iter().map(|(name, it)| (name, outline.original(it)))));
            let right = serde_json::from_str::<Fields<'_>>(&text).map_err(|error| error.to_string());
            let right = right.map(|fields| Vec::from_iter(fields.into_iter().map(|(name, it)| (name, it.get()))));
            prop_assert_eq!(found, right);
        }
    }
}
