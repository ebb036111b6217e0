//! The messages on a rail's streams.

use seam_types::codec::Wire;
use seam_types::model::LeaseId;
use serde::{Deserialize, Serialize};

/// The longest message, in bytes.
pub(super) const MAX_MESSAGE: usize = 2_048;
/// The longest refusal message, in bytes; longer ones are truncated.
const MAX_REASON: usize = 1_024;

/// The first message of a stream.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum Request {
    /// A probe. `payload_bytes` bytes follow, and the receiver echoes them.
    Probe { payload_bytes: u32, deadline_ms: u64 },
    /// A write into `lease`. `bytes` bytes of payload follow, and then their 32-byte BLAKE3 hash.
    Write { lease: LeaseId, bytes: u64, deadline_ms: u64 },
    /// A write in parts, sent as the source produces them. Each part is its length (u64, little-endian) and its bytes;
    /// the hash of all the bytes follows the last part.
    Parts { lease: LeaseId, bytes: u64 },
    /// Like `Write`, with XXH3 as the checksum.
    WriteXxh3 { lease: LeaseId, bytes: u64, deadline_ms: u64 },
    /// Like `Parts`, with XXH3 as the checksum.
    PartsXxh3 { lease: LeaseId, bytes: u64 },
}

/// The size of a part's length header, in bytes.
pub(super) const PART_HEAD: usize = 8;

/// The response, on the same stream.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum Reply {
    /// The response to a probe; the echoed bytes follow.
    Echo,
    /// The write succeeded: all bytes are in memory, the hash matches, and the ledger has recorded the delivery.
    /// `shared_bytes` counts the bytes of other writes that arrived on this rail during this write.
    Landed { shared_bytes: u64 },
    /// The write failed: the hash of the received bytes does not match.
    Corrupt,
    /// A refusal, with its reason.
    Refused(String),
    /// Acknowledges that one more part of a write is in memory.
    Came,
}

impl Reply {
    pub(super) fn refused(reason: &str) -> Self {
        Self::Refused(reason.chars().take(MAX_REASON / 4).collect())
    }
}

impl Wire for Request {
    const NAME: &'static str = "rail request";
    const LIMIT: usize = MAX_MESSAGE;
}

impl Wire for Reply {
    const NAME: &'static str = "rail answer";
    const LIMIT: usize = MAX_MESSAGE;
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use seam_types::codec::{CodecError, decode, encode};

    use super::*;

    #[test]
    fn the_wire_encoding_is_stable() {
        let write = Request::Write { lease: "d.7.300".parse().unwrap(), bytes: 70_000, deadline_ms: 5 };
        let parts = Request::Parts { lease: "d.7.300".parse().unwrap(), bytes: 70_000 };
        let cases: [(Vec<u8>, &[u8]); 8] = [
            (encode(&Request::Probe { payload_bytes: 64, deadline_ms: 250 }).unwrap(), &[1, 0, 64, 250]),
            (encode(&write).unwrap(), &[1, 1, 7, b'd', b'.', b'7', b'.', b'3', b'0', b'0', 252, 0x70, 0x11, 1, 0, 5]),
            (encode(&parts).unwrap(), &[1, 2, 7, b'd', b'.', b'7', b'.', b'3', b'0', b'0', 252, 0x70, 0x11, 1, 0]),
            (encode(&Reply::Echo).unwrap(), &[1, 0]),
            (encode(&Reply::Landed { shared_bytes: 70_000 }).unwrap(), &[1, 1, 252, 0x70, 0x11, 1, 0]),
            (encode(&Reply::Corrupt).unwrap(), &[1, 2]),
            (encode(&Reply::refused("no")).unwrap(), &[1, 3, 2, b'n', b'o']),
            (encode(&Reply::Came).unwrap(), &[1, 4]),
        ];
        for (found, golden) in cases {
            assert_eq!(found, golden);
        }
    }

    #[test]
    fn a_refusal_of_any_length_fits_a_message() {
        let reply = Reply::refused(&"𝄞".repeat(10_000));
        let bytes = encode(&reply).unwrap();
        assert!(bytes.len() <= MAX_MESSAGE);
        assert_eq!(decode::<Reply>(&bytes).unwrap(), reply);
    }

    #[test]
    fn other_versions_empty_input_and_trailing_bytes_are_refused() {
        assert!(matches!(decode::<Reply>(&[]), Err(CodecError::Empty { .. })));
        assert!(matches!(decode::<Reply>(&[2, 0]), Err(CodecError::Version { found: 2, .. })));
        assert!(matches!(decode::<Reply>(&[1, 0, 0]), Err(CodecError::Trailing { extra: 1, .. })));
        assert!(matches!(decode::<Reply>(&[1; MAX_MESSAGE + 1]), Err(CodecError::TooLong { limit: MAX_MESSAGE, .. })));
        // A declared length of 2^63 is refused before any allocation.
        assert!(decode::<Reply>(&[1, 3, 253, 0, 0, 0, 0, 0, 0, 0, 0x80]).is_err());
    }

    proptest! {
        #[test]
        fn any_bytes_decode_or_are_refused(bytes in prop::collection::vec(any::<u8>(), 0..300)) {
            if let Ok(request) = decode::<Request>(&bytes) {
                prop_assert_eq!(decode::<Request>(&encode(&request).unwrap()).unwrap(), request);
            }
            let _ = decode::<Reply>(&bytes);
        }

        #[test]
        fn messages_round_trip(bytes in any::<u64>(), deadline_ms in any::<u64>(), number in any::<u64>()) {
            let lease = LeaseId { node: "d-1.x".parse().unwrap(), generation: bytes ^ number, number };
            let request = Request::Write { lease, bytes, deadline_ms };
            prop_assert_eq!(decode::<Request>(&encode(&request).unwrap()).unwrap(), request);
        }
    }
}
