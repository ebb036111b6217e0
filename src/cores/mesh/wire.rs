//! The wire format of the mesh's messages.
//!
//! Node, load and path records and lease calls are positional, so their layout is fixed ([`first`]). Exchange messages
//! and the [`HostRecord`](seam_types::model::HostRecord) have named fields ([`Form`]), and may gain more. The record
//! kinds and their signed bytes are fixed.

pub mod first;

use seam_types::codec::{self, Blob, CodecError, Wire};
pub use seam_types::model::MAX_RECORD;
use seam_types::model::{Generation, NodeName};
use serde::{Deserialize, Serialize};

use super::Member;

/// Maximum size of a rumour (a record piggybacked on a packet), in bytes. It fits a packet even with the longest
/// header.
pub(crate) const MAX_RUMOUR: usize = 800;
/// An exchange's message has at most this many bytes; what does not fit waits for the next one.
pub const MAX_SYNC: usize = 1024 * 1024;

/// The size limit for an exchange's message in the named form, in bytes. It is higher because field names take space.
pub const MAX_NAMED_SYNC: usize = NAMES * MAX_SYNC;
/// The ratio of the named form's size limits to the positional form's.
const NAMES: usize = 2;

/// The kind of a record, which identifies it among its origin's records.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum RecordKind {
    /// The node's identity, roles and rails.
    Node,
    /// The node's headroom.
    Load,
    /// One chunk of its paths that are not healthy.
    Paths(u16),
    /// The node's other status, which has named fields.
    Host,
}

impl RecordKind {
    /// The name in metrics and in the API.
    #[must_use]
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Node => "node",
            Self::Load => "load",
            Self::Paths(_) => "paths",
            Self::Host => "host",
        }
    }

    /// Returns the form in which this kind is encoded and signed.
    #[must_use]
    pub fn form(self) -> Form {
        match self {
            Self::Node | Self::Load | Self::Paths(_) => Form::First,
            Self::Host => Form::Named,
        }
    }
}

/// The encoding of a message, identified by its first byte.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Form {
    /// Positional.
    First,
    /// With field names.
    Named,
}

impl Form {
    /// The form of these bytes.
    #[must_use]
    pub fn of(bytes: &[u8]) -> Self {
        match bytes.first() {
            None | Some(&codec::VERSION) => Self::First,
            Some(_) => Self::Named,
        }
    }

    /// Encodes a message in this form.
    ///
    /// # Errors
    /// The message exceeds its size limit, or cannot be serialised.
    pub fn encode<T: Wire>(self, message: &T) -> Result<Vec<u8>, CodecError> {
        if self == Self::First {
            return codec::encode(message);
        }
        let mut bytes = Vec::new();
        codec::append_named(T::NAME, message, &mut bytes)?;
        fits::<T>(&bytes).map(|()| bytes)
    }

    /// Decodes a message in either form.
    ///
    /// # Errors
    /// The bytes exceed the size limit, or are not a valid message of this type.
    pub fn decode<T: Wire>(bytes: &[u8]) -> Result<T, CodecError> {
        match Self::of(bytes) {
            Self::First => codec::decode(bytes),
            Self::Named => fits::<T>(bytes).and_then(|()| codec::decode_named(T::NAME, bytes)),
        }
    }
}

fn fits<T: Wire>(bytes: &[u8]) -> Result<(), CodecError> {
    let limit = NAMES * T::LIMIT;
    if bytes.len() > limit { Err(CodecError::TooLong { what: T::NAME, found: bytes.len(), limit }) } else { Ok(()) }
}

/// A record with its version and signature. Only the origin can create one.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Envelope {
    /// The node that wrote it.
    pub origin: NodeName,
    /// The record's kind.
    pub kind: RecordKind,
    /// The origin's incarnation.
    pub generation: Generation,
    /// The record's version within that incarnation, from 1.
    pub seq: u64,
    /// The TTL from the time of writing, in milliseconds.
    pub ttl_ms: u32,
    /// The encoded record.
    pub body: Blob,
    /// The origin's Ed25519 signature over all of the above.
    pub signature: Blob,
}

impl Wire for Envelope {
    const NAME: &'static str = "record";
    const LIMIT: usize = MAX_RECORD;
}

/// The fields that a record's signature covers.
#[derive(Serialize, Deserialize)]
struct Claim {
    domain: String,
    cluster: String,
    origin: NodeName,
    kind: RecordKind,
    generation: Generation,
    seq: u64,
    ttl_ms: u32,
    body: Blob,
}

impl Wire for Claim {
    const NAME: &'static str = "record";
    const LIMIT: usize = MAX_RECORD;
}

impl Envelope {
    /// The bytes that the origin signs.
    ///
    /// # Errors
    /// The record is too large.
    pub fn signed_bytes(&self, cluster: &str) -> Result<Vec<u8>, CodecError> {
        let form = self.kind.form();
        let domain = if form == Form::First { "seam.record/1" } else { "seam.record/2" };
        form.encode(&Claim {
            domain: domain.to_owned(),
            cluster: cluster.to_owned(),
            origin: self.origin.clone(),
            kind: self.kind,
            generation: self.generation,
            seq: self.seq,
            ttl_ms: self.ttl_ms,
            body: self.body.clone(),
        })
    }
}

/// The versions of some of one origin's records, for finding which side has the newer ones.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct OriginDigest {
    /// The node that wrote the records.
    pub origin: NodeName,
    /// The origin's incarnation.
    pub generation: Generation,
    /// The newest known version of each record.
    pub seqs: Vec<(RecordKind, u64)>,
}

/// A record in transit, with its age.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Aged {
    /// The age according to the sender, in milliseconds.
    pub age_ms: u32,
    /// The record.
    pub envelope: Envelope,
}

/// The request of one round of an exchange. An exchange costs almost nothing if both sides agree.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum SyncAsk {
    /// The first round: two hashes of the requester's whole state.
    Roots {
        /// The hash of its members that are not down.
        members: u64,
        /// The hash of its records.
        records: u64,
    },
    /// The second round: the contents of the buckets that differ.
    Entries {
        /// The member buckets, as a bit mask.
        member_buckets: u64,
        /// The members in them, including the requester.
        members: Vec<foca::Member<Member>>,
        /// The record buckets, as a bit mask.
        record_buckets: u64,
        /// The versions of the records in them.
        digest: Vec<OriginDigest>,
    },
}

/// The response of one round.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum SyncReply {
    /// First round: both hashes match.
    Same,
    /// The first round's response if a root hash differs. If only one of the two root hashes differs, the bucket list
    /// for the other is empty.
    Buckets {
        /// The hash of each member bucket.
        members: Vec<u64>,
        /// The hash of each record bucket.
        records: Vec<u64>,
    },
    /// Second round: the differences in both directions.
    Delta {
        /// The members in the requested buckets.
        members: Vec<foca::Member<Member>>,
        /// Records that the requester lacks.
        records: Vec<Aged>,
        /// Records that the responder lacks.
        want: Vec<(NodeName, RecordKind)>,
    },
}

/// The end of an exchange: the records that were wanted.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SyncPush {
    /// The records.
    pub records: Vec<Aged>,
}

impl Wire for SyncAsk {
    const NAME: &'static str = "sync request";
    const LIMIT: usize = MAX_SYNC;
}

impl Wire for SyncReply {
    const NAME: &'static str = "sync response";
    const LIMIT: usize = MAX_SYNC;
}

impl Wire for SyncPush {
    const NAME: &'static str = "sync records";
    const LIMIT: usize = MAX_SYNC;
}

#[cfg(test)]
mod tests;
