//! The reason codes for mesh messages that are rejected.

use serde::{Deserialize, Serialize};

seam_types::model::coded!(
    /// The reason that a packet, a record or a membership claim was rejected, leaving the state unchanged.
    Refusal {
        /// The message cannot be decoded, or has an impossible value.
        Malformed = "malformed",
        /// The sender named in the packet differs from the one in its certificate.
        WrongSource = "wrong_source",
        /// A generation more than a day in the future.
        FutureGeneration = "future_generation",
        /// A record that is from an earlier incarnation, superseded or expired.
        Stale = "stale",
        /// A sequence number absurdly far ahead of the last one.
        SequenceJump = "sequence_jump",
        /// The signature is not the origin's.
        BadSignature = "bad_signature",
        /// The certificate was not issued for this cluster and node, or has expired.
        BadCertificate = "bad_certificate",
        /// A record from a node, or an incarnation, that is not a live member.
        UnknownOrigin = "unknown_origin",
        /// A record whose origin's node record, and so its key, is not known yet.
        UnknownKey = "unknown_key",
        /// A record in this node's own name that it never wrote.
        OwnName = "own_name",
        /// The record reports on a path, but its origin is neither the source nor the destination of that path.
        ForeignPath = "foreign_path",
        /// A record that does not fit its limit.
        TooLarge = "too_large",
        /// The limit on the number of origins is reached.
        TooManyOrigins = "too_many_origins",
        /// The limit on the number of chunks for one origin is reached.
        TooManyChunks = "too_many_chunks",
        /// The limit on the number of members is reached.
        TooManyMembers = "too_many_members",
        /// A response that matches no request in flight.
        Unasked = "unasked",
        /// A claim that a member is down without a prior suspicion, or that this node is down too soon after its last
        /// rejoin.
        UnprovenDown = "unproven_down",
        /// The membership protocol reported an error and continued.
        Protocol = "protocol",
    }
);
