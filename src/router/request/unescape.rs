//! Decodes the content of a long JSON string straight into a buffer. The JSON parser would decode it into a buffer of
//! its own, with one copy for each escape. That is slow for source code, which has an escape in every line.

use wide::u8x16;

/// The bytes that are copied and searched at a time.
const CHUNK: usize = 32;

/// Appends the decoded `content`, whose syntax must be valid. Returns `None` if it has half a surrogate pair, and then
/// leaves arbitrary bytes at the end of `out`.
pub(super) fn unescape(content: &str, out: &mut Vec<u8>) -> Option<()> {
    let mut rest = content.as_bytes();
    let mut length = out.len();
    out.resize(length + rest.len(), 0);
    let buffer = out.as_mut_slice();
    loop {
        let free = buffer.get_mut(length..)?;
        let (read, written) = match (rest, rest.first_chunk()) {
            ([], _) => break,
            ([b'\\', b'u', ..], _) => code_point(rest).map(|(read, letter)| (read, letter.encode_utf8(free).len()))?,
            ([b'\\', letter, ..], _) => {
                *free.first_mut()? = escaped(*letter);
                (2, 1)
            }
            (_, Some(chunk)) => {
                *free.first_chunk_mut()? = *chunk;
                let plain = before_backslash(chunk);
                (plain, plain)
            }
            ([byte, ..], None) => {
                *free.first_mut()? = *byte;
                (1, 1)
            }
        };
        rest = rest.get(read..)?;
        length += written;
    }
    out.truncate(length);
    Some(())
}

/// The number of bytes before the first backslash.
#[inline(always)]
fn before_backslash(chunk: &[u8; CHUNK]) -> usize {
    let mask = |half: Option<&[u8; 16]>| {
        u8x16::from_array(half.copied().unwrap_or_default()).simd_eq(u8x16::splat(b'\\')).to_bitmask()
    };
    (mask(chunk.first_chunk()) | mask(chunk.last_chunk()) << 16).trailing_zeros() as usize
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
            content in r#"([a-zé你]{0,40}|\\["\\/bfnrt]|\\u[0-9a-fA-F]{4}|\\ud83d\\uDE00){0,30}"#,
        ) {
            let mut out = b"before".to_vec();
            let expected = serde_json::from_str::<String>(&format!("\"before{content}\"")).ok();
            prop_assert_eq!(unescape(&content, &mut out).map(|()| out), expected.map(String::into_bytes));
        }
    }
}
