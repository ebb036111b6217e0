//! Finds the end of a JSON string, validates it and decodes its escapes, all in one pass. The JSON parser would need a
//! pass for each, and makes one copy for each escape. That is slow for source code, which has an escape in every line.

use std::ops::Range;

use wide::u8x16;

/// The bytes that are searched at a time, with one bit of a mask for each.
const BLOCK: usize = u64::BITS as usize;
/// The bytes in a SIMD vector.
const LANES: usize = 16;

/// A block, and enough of the following bytes for a copy or an escape that begins at its end.
type Window = [u8; 2 * BLOCK];

/// Where the content of a string is.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Content {
    /// The string has no escape, so it is its own content.
    Verbatim,
    /// The content is in this range of the buffer.
    Decoded(Range<usize>),
    /// The string has half a surrogate pair. That is valid JSON, but no text.
    Undecodable,
}

/// Scans the string whose content begins `text`. Returns the position of its closing quote, or `None` if it is invalid.
/// Only a string with escapes is appended to `buffer`.
pub(super) fn scan(text: &[u8], buffer: &mut Vec<u8>) -> Option<(usize, Content)> {
    let (plain, mut rest) = text.split_at_checked(plain_bytes(text))?;
    if rest.first() == Some(&b'"') {
        return Some((plain.len(), Content::Verbatim));
    }
    let start = buffer.len();
    buffer.reserve(text.len() + BLOCK);
    buffer.extend_from_slice(plain);
    let mut decoder = Decoder { out: buffer, is_decodable: true };
    while rest.first() != Some(&b'"') {
        let read = match rest.first_chunk() {
            Some(window) => decoder.decode_block(window)?,
            None => decoder.decode_block(&padded(rest))?,
        };
        rest = rest.get(read..)?;
    }
    let content = if decoder.is_decodable { Content::Decoded(start..buffer.len()) } else { Content::Undecodable };
    Some((text.len() - rest.len(), content))
}

/// The number of bytes before the first that is [special](specials).
fn plain_bytes(text: &[u8]) -> usize {
    let (blocks, tail) = text.as_chunks();
    for (number, block) in blocks.iter().enumerate() {
        let specials = specials(block);
        if specials != 0 {
            return number * BLOCK + specials.trailing_zeros() as usize;
        }
    }
    blocks.len() * BLOCK + specials(&padded(tail)).trailing_zeros() as usize
}

/// The end of a text, followed by zeros, which no string may contain.
fn padded<const N: usize>(tail: &[u8]) -> [u8; N] {
    let mut bytes = [0; N];
    bytes.iter_mut().zip(tail).for_each(|(to, from)| *to = *from);
    bytes
}

/// A mask with a bit for each quote, backslash and control character.
#[inline(always)]
fn specials(block: &[u8; BLOCK]) -> u64 {
    let mut mask = 0;
    for lanes in block.as_chunks::<LANES>().0.iter().rev() {
        let bytes = u8x16::from_array(*lanes);
        let is_special =
            bytes.simd_eq(u8x16::splat(b'"')) | bytes.simd_eq(u8x16::splat(b'\\')) | bytes.simd_le(u8x16::splat(0x1f));
        mask = mask << LANES | u64::from(is_special.to_bitmask());
    }
    mask
}

struct Decoder<'a> {
    out: &'a mut Vec<u8>,
    is_decodable: bool,
}

impl Decoder<'_> {
    /// Decodes the first block of `window`, and the rest of an escape that begins in it, but stops at the closing
    /// quote. Returns the number of bytes read.
    #[inline(always)]
    fn decode_block(&mut self, window: &Window) -> Option<usize> {
        let specials = specials(window.first_chunk()?);
        let mut read = 0;
        while read < BLOCK {
            // A copy of a fixed size is faster than one of the exact size.
            let rest: &[u8; BLOCK] = window.get(read..)?.first_chunk()?;
            let plain = ((specials >> read).trailing_zeros() as usize).min(BLOCK - read);
            read += match rest {
                [b'\\', b'u', ..] => self.push_code_point(rest)?,
                [b'\\', letter, ..] => {
                    self.out.push(escaped(*letter)?);
                    2
                }
                [b'"', ..] => break,
                _ if plain == 0 => return None,
                _ => {
                    self.push_start_of(rest, plain);
                    plain
                }
            };
        }
        Some(read)
    }

    /// Appends the character of the `\u` escape or surrogate pair at the start of `text`, and returns its length.
    #[inline(always)]
    fn push_code_point(&mut self, text: &[u8]) -> Option<usize> {
        let first = code_unit(text)?;
        let pair = || char::decode_utf16([first, code_unit(text.get(6..)?)?]).next()?.ok();
        let Some(character) = char::from_u32(first.into()).or_else(pair) else {
            self.is_decodable = false;
            return Some(6);
        };
        let mut encoded = [0; 4];
        character.encode_utf8(&mut encoded);
        self.push_start_of(&encoded, character.len_utf8());
        Some(6 * character.len_utf16())
    }

    #[inline(always)]
    fn push_start_of<const N: usize>(&mut self, bytes: &[u8; N], count: usize) {
        let length = self.out.len();
        self.out.extend_from_slice(bytes);
        self.out.truncate(length + count);
    }
}

#[inline(always)]
fn escaped(letter: u8) -> Option<u8> {
    match letter {
        b'n' => Some(b'\n'),
        b't' => Some(b'\t'),
        b'r' => Some(b'\r'),
        b'b' => Some(0x08),
        b'f' => Some(0x0c),
        b'"' | b'\\' | b'/' => Some(letter),
        _ => None,
    }
}

#[inline(always)]
fn code_unit(text: &[u8]) -> Option<u16> {
    let [b'\\', b'u', a, b, c, d, ..] = *text else { return None };
    // Among hex digits, only letters have bit 6 set, and their low bits count up from 1 for `a` or `A`.
    let value = |digit: u8| u16::from((digit & 0xf) + 9 * (digit >> 6));
    let is_hex = [a, b, c, d].iter().fold(true, |all, digit| all & digit.is_ascii_hexdigit());
    if !is_hex {
        return None;
    }
    Some(value(a) << 12 | value(b) << 8 | value(c) << 4 | value(d))
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use serde::Deserialize as _;
    use serde_json::value::RawValue;

    use super::*;

    const VALID: &str = r#"[a-zé你\x7f]{0,90}|\\["\\/bfnrt]|\\u[0-9a-fA-F]{4}|\\ud83d\\uDE00"#;
    const ODD: &str = r#"["\\\n\x00\x1f]|\\[xU0]|\\u[0-9a-g]{0,4}|\\ud83d"#;

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(2048))]

        #[test]
        fn a_string_is_scanned_as_the_json_parser_reads_it(
            parts in prop::collection::vec(prop_oneof![30 => VALID, 1 => ODD], 0..30),
            end in prop_oneof![9 => r#""[a"\\]{0,150}"#, 1 => ""],
        ) {
            let json = format!("\"{}{end}", parts.concat());
            let string = <&RawValue>::deserialize(&mut serde_json::Deserializer::from_str(&json)).ok().map(RawValue::get);
            let expected = string.map(|it| (it.len() - 2, serde_json::from_str(it).ok().map(String::into_bytes)));
            let text = &json.as_bytes()[1..];
            let mut buffer = b"before".to_vec();
            let found = scan(text, &mut buffer).map(|(end, content)| match content {
                Content::Verbatim => (end, Some(text[..end].to_vec())),
                Content::Decoded(range) => (end, Some(buffer[range].to_vec())),
                Content::Undecodable => (end, None),
            });
            prop_assert_eq!(found, expected);
        }
    }

    #[test]
    fn a_string_without_escapes_is_not_copied() {
        let mut buffer = Vec::new();
        let text = format!("{}\", \"\\n\"", "é".repeat(500));
        assert_eq!((scan(text.as_bytes(), &mut buffer), buffer.capacity()), (Some((1_000, Content::Verbatim)), 0));
    }
}
