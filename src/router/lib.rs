//! The gateway's decisions: which endpoints serve a request, when it waits, and when it is retried.
//!
//! ```text
//! body ─▶ request/ ─▶ router.rs ─▶ lifecycle/ ─▶ placement/, queue/ ─▶ a Step ─▶ response/
//!                         │                          ▲ reads
//!                         └─▶ fleet/ ─▶ engines/, health/, paths/, cache/ ─▶ report/
//! ```
//!
//! Each folder has one subject, and owns the state of that subject. [`Fleet`] only wires them together.
//!
//! The unit of routing is the endpoint: one data-parallel rank of one engine. Every choice among endpoints uses one
//! cost function (placement/cost.rs). There is no I/O here: `daemon/gateway` performs each step and reports its result. If
//! a prefill engine has an agent, that agent chooses the decode host, because only the agent knows its network paths; the
//! router sends it each host's cost, and then chooses among the chosen host's endpoints.

mod cache;
mod copy_on_write;
mod engines;
mod fleet;
mod health;
mod lifecycle;
mod paths;
mod placement;
mod queue;
mod recent;
pub mod recorded;
mod report;
mod request;
mod response;
mod router;
mod rules;
mod sharded_map;

pub use cache::Blocks;
pub use cache::PREFIX_HASH_VERSION;
pub use engines::{
    Address, Contact, EndpointId, EndpointName, EngineId, EngineNotes, EngineRole, ModelList, Proof, Restrictions,
    StatusUpdate, Target,
};
pub use fleet::{Fleet, PeerUpdate};
pub use health::{
    Check, CheckMode, CheckReport, CheckResult, CheckTarget, Finding, Grade, LastResult, ModelResults,
    NamedCheckTarget, NotExcluded, Part, Sample, SharedCheck,
};
pub use lifecycle::{
    LegEnd, Move, MoveCause, NoPlacement, Placement, Progress, Remedy, Slice, SliceReport, Step, StepResult, Trace,
    Verdict,
};

pub use paths::{Resolution, TestEvent, TestReason, TransferTest};
pub use placement::OfferedEndpoint;
pub use placement::{LeaseTerms, PlacementQuery, Weights};
pub use queue::{ModelUse, RoleUse, WaitReason};
pub use report::{
    Attempt, AttemptEnd, Decision, DownReason, EndpointFault, EngineView, Estimated, KnownFaults, NotSplit, PairView,
    PathChoice, PathFinding, Phase, RankView, RequestRecord, ServingMode, Span, Stage, StageKind, StageTimes,
    engine_path, explain,
};
pub use report::{CacheView, Congestion, Coverage, Judgement, MatrixCell, MissCause, is_id_of, loggable_id};
pub use request::{
    Additions, BadBody, Class, Extras, Leg, Lookup, Pieces, RejectReason, Rejection, Request, RequestProfile,
    ResumePlan, Route, SlicedPrompt, Unsplittable,
};
pub use request::{CACHE_SALT, ClientSalt, Outline, Parts, Targets};
pub use response::{
    Cause, Cut, CutSearch, Failure, Interruption, MergeError, Mismatch, ResponseMerger, Search, TextSearch, Transcript,
    Usage, glance,
};
pub use response::{Signs, response_key};
pub use router::{Input, Output, Router};
pub use rules::{HedgeMode, MIN_SLICE_TOKENS, Policy, QueueMode, ResumeMode, Rules, TestMode};

/// Bytes of text that count as one token, until engines have reported their own counts.
pub const BYTES_PER_TOKEN: u64 = 4;

#[cfg(test)]
mod tests;
