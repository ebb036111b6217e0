//! Parses just enough of a WebSocket's framing (RFC 6455, section 5.2) to tell how the session begins and ends.

use flate2::{Decompress, FlushDecompress};
use serde_json::Value;

const TEXT: u8 = 0x1;
const CLOSE: u8 = 0x8;
/// An engine's refusal has at most this many bytes.
pub(super) const MAX_REFUSAL_BYTES: usize = 4 << 10;

struct Header {
    opcode: u8,
    is_compressed: bool,
    payload_bytes: u64,
}

impl Header {
    /// Parses a header if it is complete, and returns the bytes after it too.
    fn parse(bytes: &[u8]) -> Option<(Self, &[u8])> {
        let ([first, second], rest) = bytes.split_first_chunk()?;
        let (payload_bytes, rest) = match second & 0x7f {
            126 => rest.split_first_chunk().map(|(length, rest)| (u16::from_be_bytes(*length).into(), rest))?,
            127 => rest.split_first_chunk().map(|(length, rest)| (u64::from_be_bytes(*length), rest))?,
            length => (length.into(), rest),
        };
        let mask_bytes = if second & 0x80 == 0 { 0 } else { 4 };
        Some((Self { opcode: first & 0x0f, is_compressed: first & 0x40 != 0, payload_bytes }, rest.get(mask_bytes..)?))
    }
}

/// Follows the frames in one direction.
#[derive(Default)]
pub(super) struct Frames {
    /// The start of a header, which has at most 14 bytes.
    header: Vec<u8>,
    payload_left: u64,
    /// A close frame has begun.
    pub(super) has_close: bool,
    /// Whether the current frame is a close, ping or pong frame.
    is_control: bool,
}

impl Frames {
    /// Follows the next bytes, and returns whether they contain part of a message.
    pub(super) fn push(&mut self, mut bytes: &[u8]) -> bool {
        let mut has_data = false;
        loop {
            let skipped = self.payload_left.min(bytes.len() as u64);
            self.payload_left -= skipped;
            has_data |= skipped > 0 && !self.is_control;
            let Some([byte, rest @ ..]) = bytes.get(skipped as usize..) else { return has_data };
            self.header.push(*byte);
            if let Some((header, _)) = Header::parse(&self.header) {
                self.has_close |= header.opcode == CLOSE;
                self.is_control = header.opcode >= CLOSE;
                self.payload_left = header.payload_bytes;
                self.header.clear();
            }
            bytes = rest;
        }
    }

    pub(super) fn is_between_frames(&self) -> bool {
        self.header.is_empty() && self.payload_left == 0
    }
}

/// A server's close frame with this status code.
pub(super) fn close_frame(code: u16) -> [u8; 4] {
    let [high, low] = code.to_be_bytes();
    [0x80 | CLOSE, 2, high, low]
}

/// What an engine's first frames say about the session.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Greeting {
    Incomplete,
    Accepted,
    /// The engine has sent an error event, and may close the socket next.
    Error,
    /// The engine has closed the socket, and has sent nothing but errors.
    Refused,
}

impl Greeting {
    pub(super) fn of(mut start: &[u8]) -> Self {
        let mut greeting = Self::Incomplete;
        while let Some((header, rest)) = Header::parse(start)
            && let Some((payload, rest)) = rest.split_at_checked(header.payload_bytes as usize)
        {
            match header.opcode {
                CLOSE => return Self::Refused,
                TEXT if is_error(payload, header.is_compressed) => greeting = Self::Error,
                // Pings and pongs say nothing about the session.
                0x9 | 0xa => {}
                _ => return Self::Accepted,
            }
            start = rest;
        }
        greeting
    }
}

fn is_error(payload: &[u8], is_compressed: bool) -> bool {
    let mut inflated = Vec::new();
    if is_compressed {
        // Append the four bytes that the sender leaves out (RFC 7692). Errors can be ignored, because text that fails
        // to inflate will not parse as JSON.
        inflated.reserve(MAX_REFUSAL_BYTES);
        let deflated = [payload, &[0, 0, 0xff, 0xff]].concat();
        _ = Decompress::new(false).decompress_vec(&deflated, &mut inflated, FlushDecompress::Sync);
    }
    let event: Value = serde_json::from_slice(if is_compressed { &inflated } else { payload }).unwrap_or_default();
    event.get("type").is_some_and(|kind| kind == "error")
}

#[cfg(test)]
mod tests {
    use flate2::{Compress, Compression, FlushCompress};

    use super::*;

    #[test]
    fn a_payload_is_never_taken_for_a_close_frame() {
        let masked = [0x82, 0xfe, 0, 126, 0x88, 0, 0x88, 0];
        let long = [0x82, 127, 0, 0, 0, 0, 0, 0, 0, 2];
        let bytes = [&masked[..], &[0x88; 126], &long, &[0x88, 0], &[0x89, 0]].concat();
        for size in 1..=bytes.len() {
            let mut frames = Frames::default();
            bytes.chunks(size).for_each(|chunk| _ = frames.push(chunk));
            assert!(frames.is_between_frames() && !frames.has_close);
            frames.push(&close_frame(1000)[..3]);
            assert!(!frames.is_between_frames() && frames.has_close);
        }
    }

    #[test]
    fn only_a_close_after_nothing_but_errors_is_a_refusal() {
        let frame = |first, payload: &[u8]| [&[first, payload.len() as u8], payload].concat();
        let error = br#"{"type":"error"}"#;
        let mut deflated = Vec::with_capacity(100);
        Compress::new(Compression::fast(), false).compress_vec(error, &mut deflated, FlushCompress::Sync).unwrap();
        for (start, expected) in [
            (Vec::new(), [Greeting::Incomplete, Greeting::Refused]),
            (frame(0x81, error), [Greeting::Error, Greeting::Refused]),
            (frame(0xc1, &deflated[..deflated.len() - 4]), [Greeting::Error, Greeting::Refused]),
            (frame(0x81, br#"{"session":{"type":"error"}}"#), [Greeting::Accepted; 2]),
        ] {
            assert_eq!([Greeting::of(&start), Greeting::of(&[&start[..], &close_frame(1000)].concat())], expected);
        }
    }
}
