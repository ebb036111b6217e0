//! One request from its arrival to its end: its legs, retries, copies and moves.
//!
//! [`RequestState`] returns the request's next [`Step`]. It changes the fleet only through a [`Dispatcher`].

mod abandoned;
mod abandoned_leg;
mod dispatcher;
mod move_budget;
mod outcomes;
mod reservations;
mod state;
mod step;
mod streams;
mod transfers;

pub(super) use abandoned_leg::AbandonedLeg;
pub use abandoned_leg::LegEnd;
pub(super) use move_budget::MoveBudget;
#[cfg(test)]
pub(crate) use state::QUEUE_FULL;
pub(crate) use state::RequestState;
pub use state::{Move, MoveCause, Progress, Remedy, Verdict};
pub use step::{NoPlacement, Placement, Slice, SliceReport, Step, StepResult, Trace};
#[cfg(test)]
pub(crate) use streams::Trouble;
