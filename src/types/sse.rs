//! Splits a stream of server-sent events into events, lines and fields, without modifying any bytes. Lines end with LF
//! or CRLF.
//!
//! A chunk may end in the middle of an event. The caller buffers the incomplete part and limits the buffer's size,
//! because callers handle an overflow differently: some fail, and others relay the bytes.

use memchr::{memchr, memchr_iter, memrchr, memrchr_iter};

/// The last event of a chat or a completion.
pub const DONE: &str = "data: [DONE]\n\n";

/// The lines of `bytes`, with their line breaks. The last may be incomplete.
#[inline]
pub fn lines(mut bytes: &[u8]) -> impl Iterator<Item = &[u8]> {
    std::iter::from_fn(move || {
        // Check for a blank line before calling `memchr`. This is faster, because every second line of a stream is
        // blank.
        let last = if *bytes.first()? == b'\n' { 0 } else { memchr(b'\n', bytes).unwrap_or(bytes.len() - 1) };
        let (line, rest) = bytes.split_at_checked(last + 1)?;
        bytes = rest;
        Some(line)
    })
}

/// If `bytes` start with `data:`, returns everything after that prefix and its optional space, including the line
/// break.
#[inline]
pub fn data(bytes: &[u8]) -> Option<&[u8]> {
    bytes.strip_prefix(b"data: ").or_else(|| bytes.strip_prefix(b"data:"))
}

/// If `bytes` start with `event:`, the field that names an event, returns everything after that prefix and its optional
/// space.
#[inline]
pub fn name(bytes: &[u8]) -> Option<&[u8]> {
    bytes.strip_prefix(b"event:").map(|value| value.strip_prefix(b" ").unwrap_or(value))
}

/// Whether this is the data of [`DONE`].
pub fn is_done(data: &[u8]) -> bool {
    data.trim_ascii() == b"[DONE]"
}

/// Counts the `data:` lines whose value starts a JSON object.
pub fn count_objects(bytes: &[u8]) -> usize {
    lines(bytes).filter(|line| matches!(data(line), Some([b'{', ..]))).count()
}

/// Whether `bytes` end with the blank line that completes an event.
#[inline]
pub fn ends_event(bytes: &[u8]) -> bool {
    bytes.ends_with(b"\n\n") || bytes.ends_with(b"\n\r\n")
}

/// The length of the first event, if it is complete.
pub fn end_of_first_event(bytes: &[u8]) -> Option<usize> {
    memchr_iter(b'\n', bytes).map(|at| at + 1).find(|end| bytes.get(..*end).is_some_and(ends_event))
}

/// Removes the complete events from `buffer` and returns them. The first `known` bytes are not searched, because the
/// caller already knows that no event ends there.
pub fn take_events(buffer: &mut Vec<u8>, known: usize) -> Option<Vec<u8>> {
    let mut ends = memrchr_iter(b'\n', buffer.get(known..)?).map(|at| known + at + 1);
    let end = ends.find(|end| buffer.get(..*end).is_some_and(ends_event))?;
    let rest = buffer.split_off(end);
    Some(std::mem::replace(buffer, rest))
}

/// Removes the complete lines from `buffer` and returns them. The first `known` bytes are not searched for a line
/// break.
pub fn take_lines(buffer: &mut Vec<u8>, known: usize) -> Option<Vec<u8>> {
    let last = known + memrchr(b'\n', buffer.get(known..)?)?;
    Some(buffer.drain(..=last).collect())
}

#[cfg(test)]
mod tests {
    use rand::{RngExt, SeedableRng};
    use rand_chacha::ChaCha8Rng;

    use super::*;

    #[test]
    fn a_field_starts_its_line_and_loses_one_space() {
        let stream = b": data: {\nevent:a\r\nevent: b\ndata:{}\r\n\r\ndata:  x\ndatabase: {\n\ndata: {";
        assert_eq!(lines(stream).filter_map(name).collect::<Vec<_>>(), [&b"a\r\n"[..], b"b\n"]);
        assert_eq!(lines(stream).filter_map(data).collect::<Vec<_>>(), [&b"{}\r\n"[..], b" x\n", b"{"]);
        assert_eq!(count_objects(stream), 2);
        assert!(data(DONE.as_bytes()).is_some_and(is_done) && !is_done(b"\"[DONE]\""));
    }

    #[test]
    fn lines_and_events_are_taken_as_soon_as_any_chunk_completes_them() {
        const PIECES: [&str; 7] = ["data:", "event: e", ": é", " {}", "\n", "\r\n", "\r"];
        const EVENT_ENDS: &[&str] = &["\n\n", "\n\r\n"];
        for seed in 0..300 {
            let mut rng = ChaCha8Rng::seed_from_u64(seed);
            let text: String = (0..30).map(|_| PIECES[rng.random_range(0..PIECES.len())]).collect();
            let stream = text.as_bytes();
            let ends_with = |bytes: &[u8], marks: &[&str]| marks.iter().any(|mark| bytes.ends_with(mark.as_bytes()));
            let first = (0..=stream.len()).find(|end| ends_with(&stream[..*end], EVENT_ENDS));
            assert!(lines(stream).eq(text.split_inclusive('\n').map(str::as_bytes)), "{text:?}");
            assert_eq!(end_of_first_event(stream), first, "{text:?}");
            for (take, marks) in [take_events, take_lines].into_iter().zip([EVENT_ENDS, &["\n"]]) {
                let mut buffer = Vec::new();
                let mut taken = Vec::new();
                let mut read = 0;
                for chunk in stream.chunks(rng.random_range(1..12)) {
                    let start = taken.len();
                    let known = buffer.len();
                    buffer.extend_from_slice(chunk);
                    read += chunk.len();
                    taken.extend(take(&mut buffer, known).unwrap_or_default());
                    let complete = (start..=read).rfind(|end| ends_with(&stream[start..*end], marks)).unwrap_or(start);
                    assert_eq!((&taken[..], &buffer[..]), stream[..read].split_at(complete), "{text:?}");
                }
            }
        }
    }
}
