//! The mesh core: SWIM membership and gossip of each node's signed records. It runs off the request path, and feeds the
//! policy core's view of hosts and paths.
//!
//! ```text
//! packets ──▶ membership (foca) ──▶ up, down, rejoined ──┐
//!    └─ rumours ─┐                                       ├──▶ MeshEvent
//! exchanges ─────┴──▶ records: newer? signed? fresh? ────┘
//! ```
//!
//! Membership spreads in packets of at most [`MAX_PACKET`] bytes. Load and paths records are piggybacked on them as
//! *rumours*; node and host records are too large for that. An anti-entropy *exchange* with one member at a time
//! spreads those, repairs what rumours missed, and brings new members up to date. It compares a root hash, then 64
//! bucket hashes, then the entries of the buckets that differ, and only then moves records (`core/sync.rs`).
//!
//! Only its origin can write a record: it is signed with the key in the certificate that the cluster's CA issued for
//! that name. A record is valid while the incarnation that wrote it is a member, and for at most its TTL on the local
//! clock. The age claimed by a relay cannot be verified, so it counts for at most half the TTL. A member is gone when
//! membership says so, not when its records expire.
//!
//! The core holds no private key. It requests signatures ([`Output::Sign`]) and receives them ([`Input::Signed`]), so
//! its inputs can be replayed without the key.

mod core;
mod identity;
mod member;
mod membership;
mod records;
mod refusal;
mod size;
mod summary;
mod wire;

use std::net::SocketAddr;
use std::sync::Arc;

use seam_types::codec::Blob;
use seam_types::model::{Generation, HostRecord, LoadRecord, NodeName, NodeRecord, PathsRecord};
use serde::{Deserialize, Serialize};

pub use self::core::{MeshCore, RecordView, Snapshot};
pub use identity::{NotEd25519, RecordSigner, node_uri};
pub use member::{Member, MemberState};
pub use records::chunk_paths;
pub use refusal::Refusal;
pub use size::{MAX_PACKET, MeshSize};
pub use wire::{
    Aged, Envelope, Form, MAX_NAMED_SYNC, MAX_RECORD, MAX_SYNC, OriginDigest, RecordKind, SyncAsk, SyncPush, SyncReply,
    first,
};

/// Maximum number of nodes whose records are kept.
pub(crate) const MAX_ORIGINS: usize = 1024;
/// Maximum number of known members, including those that are down.
pub const MAX_MEMBERS: usize = 4096;
/// A node may publish at most this many chunks of paths.
pub(crate) const MAX_CHUNKS: usize = 64;
/// How far in the future a generation may lie, in milliseconds (one day). Generations are timestamps, so this tolerates
/// a clock that is off by hours, such as one set to the wrong time zone. Without the margin, such a node could not
/// join, and if it were the only seed, it would lock out the other nodes. The limit keeps a forged generation from
/// blocking a name: as time passes, the real node can choose a higher one.
pub const MAX_AHEAD_MS: u64 = 24 * 3_600_000;

/// An update about another node, for the policy core and the prober.
#[derive(Clone, Debug, PartialEq, Serialize)]
pub enum MeshEvent {
    /// A node is alive, or has changed its node record.
    Node {
        /// Its generation.
        generation: Generation,
        /// The node record.
        record: Arc<NodeRecord>,
    },
    /// A node's headroom.
    Load {
        /// The node.
        node: NodeName,
        /// The node's incarnation.
        generation: Generation,
        /// The load record.
        record: LoadRecord,
    },
    /// One chunk of a node's unhealthy paths, which replaces the earlier chunk of that number. An empty one clears it.
    Paths {
        /// The observing node.
        observer: NodeName,
        /// The chunk.
        record: PathsRecord,
    },
    /// A node's host record: the part of its status that has named fields.
    Host {
        /// The node.
        node: NodeName,
        /// The node's incarnation.
        generation: Generation,
        /// The host record.
        record: HostRecord,
    },
    /// A node has left, is down or has restarted. All records of this incarnation are void.
    Gone {
        /// The node.
        node: NodeName,
        /// The incarnation that is gone.
        generation: Generation,
    },
}

/// This node's identity and the mesh's timing; fixed for one incarnation.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Settings {
    /// This node.
    pub node: NodeName,
    /// Its cluster; part of every certificate's name and of every signature.
    pub cluster: String,
    /// The DER certificate of the cluster's CA, or several concatenated.
    pub ca_der: Vec<u8>,
    /// The advertised address of this node's mesh endpoint.
    pub addr: SocketAddr,
    /// This incarnation; larger than any earlier one.
    pub generation: Generation,
    /// The network size, which sets the protocol's intervals.
    pub size: MeshSize,
    /// Seeds every random choice.
    pub seed: u64,
}

/// An input to the mesh core from its caller (the I/O shell). Peer names are taken from their certificates.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub enum Input {
    /// A seed responded.
    SeedSeen {
        /// The seed's name.
        node: NodeName,
        /// The seed's address.
        addr: SocketAddr,
    },
    /// A packet arrived.
    Packet {
        /// The sender.
        from: NodeName,
        /// The packet.
        bytes: Blob,
    },
    /// Another member opened a round of an exchange; a [`SyncAsk`].
    SyncAsked {
        /// The shell's number for this incoming round.
        exchange: u64,
        /// The sender.
        from: NodeName,
        /// The encoded message.
        bytes: Blob,
    },
    /// The response to a round that this node opened; a [`SyncReply`].
    SyncReplied {
        /// The round's number.
        exchange: u64,
        /// The sender.
        from: NodeName,
        /// The encoded message.
        bytes: Blob,
    },
    /// The last message of an exchange that another member opened; a [`SyncPush`].
    SyncPushed {
        /// The sender.
        from: NodeName,
        /// The encoded message.
        bytes: Blob,
    },
    /// A round that this node opened has failed.
    SyncFailed {
        /// The round's number.
        exchange: u64,
    },
    /// Publishes this node's node record. Any CA certificates after the node's own certificate in `certificate` are not
    /// published; they replace [`Settings::ca_der`].
    PublishNode(NodeRecord),
    /// Publishes this node's headroom.
    PublishLoad(LoadRecord),
    /// Publishes the complete set of this node's unhealthy paths.
    PublishPaths(Vec<PathsRecord>),
    /// A requested signature.
    Signed {
        /// The record's kind.
        kind: RecordKind,
        /// The record's version.
        seq: u64,
        /// The signature.
        signature: Blob,
    },
    /// Leaves the mesh. Later inputs are ignored.
    Leave,
    /// Time has passed.
    Tick,
    /// Publishes this node's host record.
    PublishHost(HostRecord),
    /// Changes the advertised address of this node's mesh endpoint.
    Moved(SocketAddr),
}

/// A command or an event from the mesh core to the shell.
#[derive(Clone, Debug, PartialEq, Serialize)]
pub enum Output {
    /// Send a packet, of at most [`MAX_PACKET`] bytes.
    Packet {
        /// The recipient.
        to: NodeName,
        /// The recipient's address.
        addr: SocketAddr,
        /// The packet.
        bytes: Vec<u8>,
    },
    /// Open a round of an exchange: send the bytes, and feed back the response or the failure.
    SyncAsk {
        /// The round's number.
        exchange: u64,
        /// The recipient.
        to: NodeName,
        /// The recipient's address.
        addr: SocketAddr,
        /// The encoded message.
        bytes: Vec<u8>,
    },
    /// Respond to a round that another member opened.
    SyncReply {
        /// The round's number.
        exchange: u64,
        /// The encoded message.
        bytes: Vec<u8>,
    },
    /// Send the last message of an exchange that this node opened.
    SyncPush {
        /// The round's number.
        exchange: u64,
        /// The encoded message.
        bytes: Vec<u8>,
    },
    /// Sign these bytes with this node's key, and feed back [`Input::Signed`].
    Sign {
        /// The record's kind.
        kind: RecordKind,
        /// The record's version.
        seq: u64,
        /// The bytes to sign.
        bytes: Vec<u8>,
    },
    /// An update about another node.
    Event(MeshEvent),
    /// A member joined, changed its address, or went down.
    Member {
        /// The member.
        member: Member,
        /// [`MemberState::Alive`] or [`MemberState::Down`].
        state: MemberState,
    },
    /// This node rejoined with a new identity, because others had declared it down or knew a later incarnation of its
    /// name.
    Renewed(Member),
    /// Others report a member with this node's name at a different address.
    Rival {
        /// That address.
        addr: SocketAddr,
    },
    /// A packet, record or membership claim was rejected.
    Refused {
        /// The reason.
        reason: Refusal,
        /// The sender, if there was one.
        from: Option<NodeName>,
    },
}
