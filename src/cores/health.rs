//! The health core: turns probe and transfer samples into path states. It runs off the request path, and its reports
//! feed the policy core.
//!
//! ```text
//! Sample ──▶ validation ──▶ latency minus wire time ──▶ profile's rules ──▶ state ──▶ PathReport
//! ```
//!
//! [`Track`] has the reference profile's rules and [`MeshTrack`] the mesh profile's; [`ProfileTrack`] dispatches
//! between them.

mod core;
mod handovers;
mod history;
pub mod live;
mod messages;
pub mod pace;
mod profile;
mod sample;
pub mod score;
mod settings;
pub mod stall;
pub mod state;
mod track;
mod validation;
pub mod window;

pub use self::core::{HealthCore, PathSnapshot, Snapshot};
pub use history::{SAMPLES_APART_MS, health_of};
pub use live::MeshTrack;
pub(crate) use live::bandwidth_state;
pub use messages::{Canary, Input, Output, PathReport};
pub use profile::ProfileTrack;
pub use sample::{Discard, Handover, Sample, SampleKind, SampleOutcome};
pub use score::Thresholds;
pub use settings::{InvalidSettings, MAX_PATHS, Settings};
pub use state::gfs_of_state;
pub use track::Track;
pub(crate) use validation::MAX_ELAPSED_MS;
pub use validation::RAIL_QUEUE_BYTES;
