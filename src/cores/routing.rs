//! The gateway's decisions: which endpoints serve a request, when it waits, and when it is retried.
//!
//! ```text
//! body ──▶ Request ──▶ Demand ──▶ Router ─┬─ RequestState: the next Step of each request (state.rs)
//!                                         └─ Fleet: engines, their ranks, load and cached prefixes (fleet.rs)
//! ```
//!
//! The unit of routing is the endpoint: one data-parallel rank of one engine. Every choice among endpoints uses one
//! cost function (cost.rs). There is no I/O here: `agent/gateway` performs each step and reports its result. If a
//! prefill engine has an agent, that agent chooses the decode host, because only the agent knows its network paths; the
//! router sends it each host's cost, and then chooses among the chosen host's endpoints. Retries are decided in
//! state/retry.rs, and moves of running streams in state/moves.rs.
#![cfg_attr(not(feature = "agent"), allow(dead_code, unused_imports, reason = "only the agent runs a gateway"))]

mod address;
mod check;
mod check_report;
mod class;
mod copy_on_write;
mod cost;
mod decision;
mod demand;
mod diagnosis;
mod endpoint_name;
mod explain;
mod fleet;
mod input_fields;
mod merge;
mod outline;
mod path_choice;
mod pieces;
mod prefix;
mod recent;
mod record;
mod request;
mod resume;
mod route;
mod router;
mod rules;
mod signs;
mod span;
mod state;
mod step;
mod timing;
mod usage;
mod weights;

pub use address::Address;
pub use check::{Check, CheckMode, CheckResult, Grade, NamedSubject, Sample, SharedCheck, Subject};
pub use check_report::{CheckReport, Finding, LastResult, ModelResults, NotExcluded, Part};
pub use class::Class;
pub use decision::Decision;
pub use demand::{Demand, Lookup, Unsplittable};
pub use diagnosis::Diagnosis;
pub(crate) use diagnosis::{Coverage, Topic};
pub use endpoint_name::EndpointName;
pub use explain::explain;
pub(crate) use explain::summarize;
pub(crate) use fleet::{Avoidance, CacheView, Exclusions, MatrixCell, OfferedEndpoint};
pub use fleet::{
    Contact, DownReason, EndpointId, EngineId, EngineRole, EngineView, Fleet, LeaseTerms, LegEnd, PairView,
    PathFinding, PeerUpdate, Proof, RankView, Restrictions, StatusUpdate, Target, TestEvent, TestReason, TransferTest,
    WaitReason,
};
pub use merge::{MergeError, ResponseMerger};
pub(crate) use outline::Outline;
pub use path_choice::{PathChoice, engine_path};
pub use pieces::Pieces;
pub use prefix::Blocks;
pub(crate) use prefix::PREFIX_HASH_VERSION;
pub use record::{Attempt, NotSplit, Phase, RequestRecord, ServingMode};
pub(crate) use request::Parts;
pub use request::{Additions, BadBody, Extras, Leg, Request, ResumePlan};
pub use resume::{Cut, CutSearch, Interruption, Mismatch, Search, TextSearch, Transcript, glance};
pub use route::Route;
pub use router::{Input, Output, Router};
pub use rules::{HedgeMode, Policy, QueueMode, ResumeMode, Rules, TestMode};
pub(crate) use signs::Signs;
pub use span::Span;
pub use state::{Move, MoveCause, Progress, Remedy, Verdict};
pub(crate) use state::{QUEUE_FULL, RequestState};
pub use step::{
    Cause, Failure, NoPlacement, Placement, PlacementQuery, RejectReason, Rejection, Step, StepResult, Trace,
};
pub use timing::{Stage, StageKind, TimedRequest};
pub use usage::Usage;
pub(crate) use usage::response_key;
pub use weights::Weights;

/// Bytes of text that count as one token, until engines have reported their own counts.
pub const BYTES_PER_TOKEN: u64 = 4;

#[cfg(test)]
mod tests;
