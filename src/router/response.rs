//! Reads and edits the responses of engines: their usage, signs of garbage, merged parts, and continued streams.

mod cursor;
mod failure;
mod merge;
mod resume;
mod signs;
mod usage;

pub use failure::{Cause, Failure};
pub use merge::{MergeError, ResponseMerger};
pub use resume::{Cut, CutSearch, Interruption, Mismatch, Search, TextSearch, Transcript, glance};
pub(super) use resume::{STRUCTURED, StreamOptions};
pub use signs::Signs;
pub use usage::Usage;
pub use usage::response_key;
