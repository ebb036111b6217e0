//! What operators and journals get to see: records of requests and decisions, views of the fleet, and findings.
//!
//! Nothing here affects routing.

mod attainment;
mod avoidance;
mod coverage;
mod decision;
mod diagnoses;
mod explain;
mod handicaps;
mod known_faults;
mod model_outages;
mod path_choice;
mod path_findings;
mod path_matrix;
mod path_scores;
mod record;
mod request_ids;
mod resolution;
mod span;
mod split_watch;
mod stage_times;
mod timing;
mod view;

pub use attainment::{Congestion, Judgement, MissCause};
pub use coverage::Coverage;
pub use decision::Decision;
pub use explain::explain;
pub use known_faults::{EndpointFault, KnownFaults};
pub(super) use path_choice::PathOption;
pub use path_choice::{PathChoice, engine_path};
pub use path_findings::PathFinding;
pub(crate) use path_findings::PathNames;
pub use path_matrix::MatrixCell;
pub use path_scores::PairView;
pub use record::{Attempt, AttemptEnd, NotSplit, Phase, RequestRecord, ServingMode};
pub use request_ids::{is_id_of, loggable_id};
pub use span::Span;
pub(super) use split_watch::UnsplitRuns;
pub use stage_times::StageTimes;
pub use timing::{Estimated, Stage, StageKind};
pub use view::{CacheView, DownReason, EngineView, RankView};
