//! The data types that all layers share: names, classes, path health, capacity, reason codes, leases and mesh records.
//! The rules that use them are in the cores.

mod capacity;
mod checksum;
mod ids;
mod lease;
mod order;
mod path;
mod profile;
mod reason;
mod records;
mod workload;

pub use capacity::Capacity;
pub use checksum::Checksum;
pub use ids::{
    BackendKind, DecisionId, Generation, InvalidName, LeaseId, ModelName, NodeName, PathId, PoolName, RailName,
    RequestId, RiskGroup, WorkloadName,
};
pub use ids::{ENGINE_RAIL, shorten_with_hash};
pub use lease::{
    Extent, Lease, LeaseAsk, LeaseCall, LeaseCallReply, LeaseRefusal, LeaseReply, Mover, PAGE_BYTES, Quote,
};
pub use order::{Action, Order};
pub use path::{Blame, Evidence, PathHealth, PathSpec, PathState, paths_between};
pub use profile::{InvalidProfile, Profile};
pub use reason::coded;
pub use reason::{Outcome, Reason};
pub use records::{
    HostEngine, HostRecord, LoadRecord, MAX_RECORD, NodeRecord, ObservedPath, PathsRecord, RailRecord, Role,
};
pub use workload::{Mode, OnNoAdmissible, STRICT_FROM, Workload, builtin_workloads};

/// The name of the rail that an agent has if none is configured. It runs over the management network.
pub const DEFAULT_RAIL: &str = "mesh";
