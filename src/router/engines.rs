//! The list of engines, and what each has reported: its ranks, load, pace, models and adapters.
//!
//! [`Engines`] owns the list. `membership.rs` adds and removes engines, `status.rs` applies their reports, and the other
//! components read the result.

mod adapters;
mod address;
mod admission;
mod agent_pause;
mod calibration;
mod capacity;
mod catalog;
mod checkpoint;
mod configured;
mod endpoint;
mod endpoint_name;
mod engine;
mod engine_queue;
mod lockstep;
mod median;
mod membership;
mod model_index;
mod model_list;
mod models;
mod note_exchange;
mod notes;
mod orders;
mod orphans;
mod outside_traffic;
mod pace;
mod pairs;
mod pods;
mod preemption;
mod prompts;
mod registry;
mod restrictions;
mod siblings;
mod status;
mod target;
mod turns;

pub use address::Address;
pub(super) use admission::Admission;
pub(super) use checkpoint::Checkpoint;
pub(super) use endpoint::{Endpoint, Work};
pub use endpoint_name::EndpointName;
pub use engine::EngineRole;
pub(super) use engine::{AgentWatch, Engine};
pub(super) use median::lower_median;
pub use membership::StatusUpdate;
pub use model_list::ModelList;
pub use notes::EngineNotes;
pub use orphans::Proof;
pub(super) use preemption::EnginePriority;
pub(super) use prompts::{MAX_QUEUE_US, Prompt};
pub(super) use registry::Engines;
pub use restrictions::Restrictions;
pub(super) use target::Purpose;
pub use target::{Contact, EndpointId, EngineId, Target};
pub(super) use turns::{ByStrictness, StreamPace, Turns, Unfinished};
