//! The output check: finds endpoints and pairs that are up and fast, but give wrong answers.
//!
//! ```text
//! schedule ── a Check ──▶ gateway ── a CheckResult ──▶ evidence ── convicted cases ──▶ blame ──▶ Health
//!     ▲                      └──▶ the other gateways       │
//!     └─────────────── open cases ─────────────────────────┘
//! ```
//!
//! A check asks the model to copy random words (`engines/copy_prompt.rs`). Healthy models fail some prompts, so one
//! failure only opens a *case*. A case is *convicted* after many failures in a row, each with new words, and each
//! confirmed by a *control*: a peer that passes the same prompt.

mod blame;
mod check;
mod checkpoints;
mod control;
mod doubts;
mod evidence;
mod inheritance;
mod report;
mod results;
mod schedule;
mod state;
mod subjects;

pub use check::{Check, CheckMode, CheckResult, CheckTarget, Grade, NamedCheckTarget, Sample, SharedCheck};
pub use results::{CheckReport, Finding, LastResult, ModelResults, NotExcluded, Part};
pub(crate) use state::SharedVerdict;
pub(super) use state::Verdicts;
pub(crate) use state::{Checker, Checks, Culprit};
