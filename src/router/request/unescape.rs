//! Decodes the content of a long JSON string straight into a buffer. The JSON parser would decode it into a buffer of
//! its own, with one copy for each escape. That is slow for source code, which has an escape in every line.

use wide::u8x16;

/// The bytes that are searched at a time, with one bit of a mask for each.
const BLOCK: usize = u64::BITS as usize;
/// The bytes in a SIMD vector.
const LANES: usize = 16;

/// Appends the decoded `content`, whose syntax must be valid. Returns `None` if it has half a surrogate pair, and then
/// leaves arbitrary bytes at the end of `out`.
pub(super) fn unescape(content: &str, out: &mut Vec<u8>) -> Option<()> {
    let mut rest = content.as_bytes();
    out.reserve(rest.len());
    while let Some(window) = rest.first_chunk() {
        rest = rest.get(unescape_block(window, out)?..)?;
    }
    while let Some(&byte) = rest.first() {
        if byte == b'\\' {
            rest = rest.get(push_escape(rest, out)?..)?;
        } else {
            out.push(byte);
            rest = rest.get(1..)?;
        }
    }
    Some(())
}

/// Decodes the first block of `window`, and the rest of an escape that begins in it. Returns the number of bytes read.
#[inline(always)]
fn unescape_block(window: &[u8; 2 * BLOCK], out: &mut Vec<u8>) -> Option<usize> {
    let backslashes = backslashes(window.first_chunk()?);
    let mut read = 0;
    while read < BLOCK {
        let rest = window.get(read..)?;
        if rest.first() == Some(&b'\\') {
            read += push_escape(rest, out)?;
        } else {
            let plain = ((backslashes >> read).trailing_zeros() as usize).min(BLOCK - read);
            // A copy of a fixed size is faster than one of the exact size.
            let length = out.len();
            out.extend_from_slice(rest.first_chunk::<BLOCK>()?);
            out.truncate(length + plain);
            read += plain;
        }
    }
    Some(read)
}

/// A mask with a bit for each backslash.
#[inline(always)]
fn backslashes(block: &[u8; BLOCK]) -> u64 {
    let mut mask = 0;
    for lanes in block.as_chunks::<LANES>().0.iter().rev() {
        mask = mask << LANES | u64::from(u8x16::from_array(*lanes).simd_eq(u8x16::splat(b'\\')).to_bitmask());
    }
    mask
}

/// Appends the character of the escape at the start of `text`, and returns the length of the escape.
#[inline(always)]
fn push_escape(text: &[u8], out: &mut Vec<u8>) -> Option<usize> {
    let letter = *text.get(1)?;
    if letter != b'u' {
        out.push(escaped(letter));
        return Some(2);
    }
    let (read, character) = code_point(text)?;
    let length = out.len();
    let mut encoded = [0; 4];
    character.encode_utf8(&mut encoded);
    out.extend_from_slice(&encoded);
    out.truncate(length + character.len_utf8());
    Some(read)
}

#[inline(always)]
fn escaped(letter: u8) -> u8 {
    match letter {
        b'n' => b'\n',
        b't' => b'\t',
        b'r' => b'\r',
        b'b' => 0x08,
        b'f' => 0x0c,
        other => other,
    }
}

/// The length of the `\u` escape or surrogate pair at the start of `text`, and its character.
#[inline(always)]
fn code_point(text: &[u8]) -> Option<(usize, char)> {
    let first = code_unit(text)?;
    match char::from_u32(first.into()) {
        Some(letter) => Some((6, letter)),
        None => Some((12, char::decode_utf16([first, code_unit(text.get(6..)?)?]).next()?.ok()?)),
    }
}

#[inline(always)]
fn code_unit(text: &[u8]) -> Option<u16> {
    let [b'\\', b'u', a, b, c, d, ..] = *text else { return None };
    // Among hex digits, only letters have bit 6 set, and their low bits count up from 1 for `a` or `A`.
    let value = |digit: u8| u16::from((digit & 0xf) + 9 * (digit >> 6));
    Some(value(a) << 12 | value(b) << 8 | value(c) << 4 | value(d))
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn a_string_is_decoded_as_the_json_parser_decodes_it(
            content in r#"([a-zé你]{0,90}|\\["\\/bfnrt]|\\u[0-9a-fA-F]{4}|\\ud83d\\uDE00){0,30}"#,
        ) {
            let mut out = b"before".to_vec();
            let expected = serde_json::from_str::<String>(&format!("\"before{content}\"")).ok();
            prop_assert_eq!(unescape(&content, &mut out).map(|()| out), expected.map(String::into_bytes));
        }
    }
}
