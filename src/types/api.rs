//! The request and response bodies of the HTTP API, shared by the server, `seamctl` and the demo. Times are in
//! milliseconds and sizes in bytes; names are validated during deserialisation.

mod status;

use serde::{Deserialize, Serialize};

use crate::model::{
    Checksum, Extent, Lease, LeaseId, ModelName, NodeName, PathId, PathState, RailName, RequestId, WorkloadName,
};

pub use status::{Doubt, EngineLine, LeaseLine, MemberLine, PathLine, Status, Unready};

/// The body of `POST /v1/route`. This type is also journaled, so it skips unknown fields from later versions. API
/// callers go through [`RouteBody`], which rejects them.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct RouteRequest {
    /// The request's workload class.
    pub workload: WorkloadName,
    /// The number of KV bytes to transfer; at least 1.
    pub kv_bytes: u64,
    /// The caller's request id; generated if absent. Repeating the id returns the same lease, while that lease is held.
    #[serde(default)]
    pub request_id: Option<RequestId>,
    /// Restricts the choice to hosts that serve this model.
    #[serde(default)]
    pub model: Option<ModelName>,
    /// The prefill host that will send the KV cache. A node with the `router` role forwards the request to that host.
    /// Other nodes allow this field only in a dry run.
    #[serde(default)]
    pub source: Option<NodeName>,
    /// Decode hosts to exclude.
    #[serde(default)]
    pub exclude: Vec<NodeName>,
    /// The time budget for the transfer, over all attempts.
    #[serde(default)]
    pub transfer_budget_ms: Option<u64>,
    /// Decide without taking a lease.
    #[serde(default)]
    pub dry_run: bool,
}

/// A [`RouteRequest`] from an API caller: unknown fields are rejected.
#[derive(Deserialize)]
#[serde(transparent)]
pub struct RouteBody(#[serde(with = "Strict")] pub RouteRequest);

/// The fields of a [`RouteRequest`], and no others.
#[derive(Deserialize)]
#[serde(remote = "RouteRequest", deny_unknown_fields)]
struct Strict {
    workload: WorkloadName,
    kv_bytes: u64,
    #[serde(default)]
    request_id: Option<RequestId>,
    #[serde(default)]
    model: Option<ModelName>,
    #[serde(default)]
    source: Option<NodeName>,
    #[serde(default)]
    exclude: Vec<NodeName>,
    #[serde(default)]
    transfer_budget_ms: Option<u64>,
    #[serde(default)]
    dry_run: bool,
}

impl RouteRequest {
    /// A request for a class and a size, with all other fields at their defaults.
    #[must_use]
    pub fn new(workload: WorkloadName, kv_bytes: u64) -> Self {
        Self {
            workload,
            kv_bytes,
            request_id: None,
            model: None,
            source: None,
            exclude: Vec::new(),
            transfer_budget_ms: None,
            dry_run: false,
        }
    }
}

/// The body of `POST /v1/transfers`.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct TransferRequest {
    /// A lease that this node holds and has not used.
    pub lease: LeaseId,
    /// Blocks of this node's arena, in the order in which they are concatenated into the lease's
    /// extents. They must not overlap; their sum must not exceed the lease.
    pub blocks: Vec<Extent>,
    /// Set to send the blocks in chunks while they are still being computed. Absent for a single complete transfer.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub chunk: Option<Chunk>,
    /// The checksum that verifies the bytes. In a transfer with chunks, the first chunk decides.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub checksum: Option<Checksum>,
}

/// One chunk of a transfer. Each chunk is sent immediately. The wait for the next chunk does not count as transfer
/// time, and may last up to `transfer.lease_ttl`. The chunks must add up to exactly the lease's size, except that a
/// chunk that is both first and final is treated as an unchunked transfer and may be smaller.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Chunk {
    /// The chunk's index, consecutive from 0. The latest chunk may be retried unchanged.
    pub index: u32,
    /// Marks the last chunk, which may have no blocks.
    #[serde(rename = "final")]
    pub is_final: bool,
}

/// The response to a chunk that is not the final one.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ChunkTaken {
    /// The lease that the transfer was started with.
    pub lease: LeaseId,
    /// The index of the accepted chunk.
    pub index: u32,
    /// Bytes of all chunks so far.
    pub bytes: u64,
    /// The total that the chunks must reach, in bytes.
    pub kv_bytes: u64,
}

/// The response to `POST /v1/transfers`.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(untagged)]
pub enum TransferAnswer {
    /// The transfer has ended. Also returned for a chunk that arrives after the end.
    Ended(TransferReport),
    /// The chunk is in flight, and the caller may send the next.
    Taken(ChunkTaken),
}

/// The result of a transfer, or of one attempt.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum TransferResult {
    /// Every byte arrived and the hashes match.
    Delivered,
    /// The bytes did not all arrive intact.
    Failed,
    /// The caller cancelled it.
    Cancelled,
}

/// One attempt to move a transfer's bytes.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct TransferAttempt {
    /// The decision that chose the path.
    pub decision: String,
    /// The path.
    pub path: PathId,
    /// The lease that the attempt used.
    pub lease: LeaseId,
    /// The attempt's result.
    pub result: TransferResult,
    /// The error, if the attempt failed.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub error: Option<String>,
    /// The duration, including waits for chunks.
    pub elapsed_ms: f64,
}

/// A finished transfer: the response to `POST /v1/transfers` and `GET /v1/transfers/{id}`.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct TransferReport {
    /// The transfer's id: the lease that it was started with.
    pub id: LeaseId,
    /// The request that the transfer belongs to.
    pub request_id: RequestId,
    /// The overall result.
    pub result: TransferResult,
    /// Every attempt, in order.
    pub attempts: Vec<TransferAttempt>,
    /// The lease into which the bytes were delivered.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub lease: Option<Lease>,
    /// Bytes moved.
    pub bytes: u64,
    /// BLAKE3 of the bytes in request order, hexadecimal, as both ends computed it. Absent with another checksum.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub hash: Option<String>,
    /// The time from the first attempt's start to the last one's end, including waits for chunks.
    pub elapsed_ms: f64,
}

/// One event of `GET /v1/arrivals`: a transfer has completed on this decode host.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Arrival {
    /// The transfer's lease.
    pub lease: LeaseId,
    /// The transfer's request.
    pub request_id: RequestId,
    /// The sending prefill host.
    pub source: NodeName,
    /// The size, in bytes.
    pub bytes: u64,
    /// The ranges of this host's arena that hold the bytes, in order.
    pub extents: Vec<Extent>,
    /// BLAKE3 of the bytes, hexadecimal. Absent with another checksum.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub hash: Option<String>,
}

/// One item of `POST /v1/samples`: an engine's measurement of a transfer that it made itself.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct SampleReport {
    /// The sending host; this node if absent.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub source: Option<NodeName>,
    /// The receiving host.
    pub destination: NodeName,
    /// The rail that carried the transfer. Defaults to the first rail that connects the two hosts.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub rail: Option<RailName>,
    /// The transfer's duration.
    pub duration_ms: f64,
    /// The bytes transferred or, for a failed transfer, attempted.
    pub bytes: u64,
    /// Other bytes from the same source that were in flight on the rail at the time.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub inflight_bytes: Option<u64>,
    /// The transfer's outcome.
    pub outcome: ReportedOutcome,
    /// The time since the transfer ended; 0 if absent.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub age_ms: Option<u64>,
    /// The request that the transfer belongs to.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub request_id: Option<RequestId>,
}

/// The outcome of a reported transfer.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum ReportedOutcome {
    /// The transfer succeeded.
    Ok,
    /// The transfer timed out.
    Timeout,
    /// The transport failed.
    Error,
    /// The request itself was at fault or was cancelled. Never affects a score.
    Cancelled,
}

/// One item of the response to `POST /v1/samples`, in request order.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct SampleVerdict {
    /// Whether the sample was used for path health.
    pub accepted: bool,
    /// The reason it was rejected.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub reason: Option<String>,
}

/// `PUT /v1/capacity`: a decode engine's report of its load.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct CapacityReport {
    /// Sessions that the engine itself counts as running.
    pub active_sessions: u32,
    /// The session capacity; the configured number if absent.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub max_sessions: Option<u32>,
    /// KV bytes free in the engine.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub kv_bytes_free: Option<u64>,
    /// Time per output token.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub token_time_ms: Option<f64>,
    /// Leases that `active_sessions` already counts.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub adopted: Option<Vec<LeaseId>>,
    /// When the engine took this reading, in milliseconds since the Unix epoch. Seam assumes that `active_sessions`
    /// includes every lease delivered before then.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub as_of: Option<u64>,
    /// The engine's start time, in milliseconds since the Unix epoch. A changed value means a restart, and ends the
    /// leases delivered to the previous incarnation.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub started: Option<u64>,
}

/// `PUT /v1/overrides`: an operator's override of the state of a path or host.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct OverrideRequest {
    /// A path, `source>destination/rail/backend`, or a node's name for every path to it.
    pub target: String,
    /// The state to use, regardless of measurements.
    pub state: PathState,
    /// The duration, such as "10m"; at most a week.
    pub ttl: String,
    /// The reason, shown to other operators.
    pub reason: String,
}

/// One line of `GET /v1/overrides`.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct OverrideLine {
    /// A path, or a node's name.
    pub target: String,
    /// The forced state.
    pub state: PathState,
    /// The operator's reason.
    pub reason: String,
    /// The time until the override expires, in milliseconds.
    pub expires_in_ms: u64,
}

/// The response to a release, a renewal, a cancellation or a drain.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Done {
    /// Whether anything changed; the call is idempotent and succeeds either way.
    pub changed: bool,
    /// The resulting state, as text.
    pub detail: String,
}

/// An error as RFC 9457 problem details (`application/problem+json`).
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Problem {
    /// A stable name of the kind of problem, as a relative reference.
    #[serde(rename = "type")]
    pub kind: String,
    /// A short summary of the kind of problem.
    pub title: String,
    /// The HTTP status.
    pub status: u16,
    /// The details of this occurrence: the field, the value found and the values allowed.
    pub detail: String,
    /// The field at fault, if any.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub field: Option<String>,
}
