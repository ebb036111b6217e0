//! Reads the journals of one or more agent incarnations (`Life`) in order, and verifies them by replaying each core's
//! recorded inputs.
//!
//! ```text
//! files, directories ─▶ History ─▶ Life, by node and generation ─▶ Items: entries, and what is missing
//!                                                                     │
//!                        Overview: counts and notes            ◀──────┤
//!                        Verifier: every step replayed         ◀──────┘
//! ```
//!
//! Memory use is bounded by one entry, plus the state of the cores, for each incarnation being read.

mod axis;
mod cores;
mod departure;
mod difference;
mod history;
mod json;
mod note;
mod outputs;
mod reader;
mod report;
mod tally;
mod verify;

pub use axis::{Axis, utc};
pub use cores::in_step;
pub use difference::{Difference, FieldDifference, MAX_FIELDS, Wrong};
pub use history::{History, HistoryError, Life, Stray};
pub use json::to_json;
pub use note::{Note, Noted, Overview, missing, not_understood};
pub use reader::{Broken, Fault, Item, Place, SegmentFile, What, segment_items};
pub use report::{CoreReport, LifeReport, Lost, Report, StrayReport};
pub use tally::Tally;
pub use verify::Verifier;
