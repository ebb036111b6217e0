//! The messages of a fabric rail. Each stream begins with a [`Request`].

use seam_checksum::Digest;
use seam_cores::mesh::first::Extent;
use seam_types::codec::Wire;
use seam_types::model::LeaseId;
use serde::{Deserialize, Serialize};

use super::MAX_GREETING;

/// The longest refusal message, in characters; longer ones are truncated.
const MAX_REASON: usize = 256;

/// The first message of a stream.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum Request {
    /// Open a session; it lives as long as this stream.
    Hello {
        /// Opaque connection data for the peer's library.
        greeting: Vec<u8>,
    },
    /// Asks to write on an open session, with BLAKE3 as the checksum. The sender reports with one [`Done`].
    Offer(Terms),
    /// Like `Offer`, with XXH3 as the checksum. The sender reports with [`Report`]s.
    OfferXxh3(Terms),
}

/// The terms of an offer.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Terms {
    /// The session's number.
    pub(super) session: u64,
    /// The target lease.
    pub(super) lease: LeaseId,
    /// The size of the payload.
    pub(super) bytes: u64,
    /// How long the sender waits, in milliseconds.
    pub(super) deadline_ms: u64,
}

/// The first response on a stream.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(super) enum Reply {
    /// The response to `Hello`: the session is open.
    Welcome {
        /// The session's number.
        session: u64,
        /// Opaque connection data for the peer's library.
        welcome: Vec<u8>,
    },
    /// The response to `Offer`: put the bytes into `extents`, in order, then announce `number`.
    Place {
        /// The target extents in the receiver's arena.
        extents: Vec<Extent>,
        /// The number to announce.
        number: u64,
    },
    /// The response to `Offer` if the session does not exist.
    NoSession,
    /// A refusal, with its reason.
    Refused(String),
}

/// The sender's report that its put is complete. An aborted put resets the stream instead, with a code that says
/// whether its bytes may still land.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Done {
    /// The checksum of the payload.
    pub(super) hash: Digest,
}

/// The sender's report on a write that the receiver verifies while it lands.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum Report {
    /// This many bytes from the start of the payload are in the receiver's memory.
    Put(u64),
    Done(Done),
}

/// The final response to an offer.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum Outcome {
    /// All bytes are in memory, the hash matches, and the ledger has recorded the delivery.
    Landed {
        /// Bytes of other writes received on this rail meanwhile.
        shared_bytes: u64,
    },
    /// The hash of the received bytes does not match.
    Corrupt,
    /// A refusal, with its reason.
    Refused(String),
}

/// Truncates a refusal to fit in a message.
pub(super) fn truncate(reason: &str) -> String {
    reason.chars().take(MAX_REASON).collect()
}

impl Wire for Request {
    const NAME: &'static str = "fabric request";
    const LIMIT: usize = MAX_GREETING + 64;
}

impl Wire for Reply {
    const NAME: &'static str = "fabric answer";
    const LIMIT: usize = MAX_GREETING + 64;
}

impl Wire for Done {
    const NAME: &'static str = "fabric put";
    const LIMIT: usize = 64;
}

impl Wire for Report {
    const NAME: &'static str = "fabric report";
    const LIMIT: usize = Done::LIMIT;
}

impl Wire for Outcome {
    const NAME: &'static str = "fabric outcome";
    const LIMIT: usize = 2_048;
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use seam_types::codec::{decode, encode};

    use super::*;

    #[test]
    fn the_wire_encoding_is_stable() {
        let terms = Terms { session: 3, lease: "d.7.300".parse().unwrap(), bytes: 70_000, deadline_ms: 5 };
        let offer = Request::Offer(terms.clone());
        let place = Reply::Place { extents: vec![Extent { offset: 4_096, bytes: 9 }], number: 2 };
        let cases: [(Vec<u8>, &[u8]); 7] = [
            (encode(&Request::Hello { greeting: vec![9, 8] }).unwrap(), &[1, 0, 2, 9, 8]),
            (
                encode(&offer).unwrap(),
                &[1, 1, 3, 7, b'd', b'.', b'7', b'.', b'3', b'0', b'0', 252, 0x70, 0x11, 1, 0, 5],
            ),
            (encode(&Reply::Welcome { session: 3, welcome: vec![5] }).unwrap(), &[1, 0, 3, 1, 5]),
            (encode(&place).unwrap(), &[1, 1, 1, 251, 0, 0x10, 9, 2]),
            (encode(&Reply::NoSession).unwrap(), &[1, 2]),
            (encode(&Reply::Refused("no".to_owned())).unwrap(), &[1, 3, 2, b'n', b'o']),
            (encode(&Outcome::Landed { shared_bytes: 4 }).unwrap(), &[1, 0, 4]),
        ];
        for (found, golden) in cases {
            assert_eq!(found, golden);
        }
        assert_eq!(encode(&Request::OfferXxh3(terms)).unwrap()[..3], [1, 2, 3]);
        assert_eq!(encode(&Report::Put(9)).unwrap(), [1, 0, 9]);
        assert_eq!(encode(&Done { hash: [7; 32] }).unwrap(), [&[1][..], &[7; 32]].concat());
    }

    #[test]
    fn the_longest_messages_fit() {
        let long = vec![7; MAX_GREETING];
        encode(&Request::Hello { greeting: long.clone() }).unwrap();
        encode(&Reply::Welcome { session: u64::MAX, welcome: long }).unwrap();
        encode(&Outcome::Refused(truncate(&"𝄞".repeat(10_000)))).unwrap();
        let extents = vec![Extent { offset: u64::from(u32::MAX), bytes: 65_536 }; seam_cores::ledger::MAX_EXTENTS];
        encode(&Reply::Place { extents, number: u64::MAX }).unwrap();
    }

    proptest! {
        #[test]
        fn any_bytes_decode_or_are_refused(bytes in prop::collection::vec(any::<u8>(), 0..300)) {
            if let Ok(request) = decode::<Request>(&bytes) {
                prop_assert_eq!(decode::<Request>(&encode(&request).unwrap()).unwrap(), request);
            }
            let _ = (decode::<Reply>(&bytes), decode::<Done>(&bytes), decode::<Report>(&bytes), decode::<Outcome>(&bytes));
        }
    }
}
