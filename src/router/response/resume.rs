//! Continues a stream on another engine, so that the client sees one response.
//!
//! ```text
//! engine A ──▶ Transcript ──▶ client          records token ids, and hides them from the client
//!                 │ CutSearch                 finds the last token at which another engine can go on
//!                 ▼
//! engine B ──▶ Transcript + Splice ──▶ client checks B's first events, and rewrites ids and usage
//! ```
//!
//! The continuation is the client's request with the prompt and the output so far as token ids, or else as text
//! (`text.rs`); `request/resume_plan.rs` builds it. Whether a stream moves is decided in `state/moves.rs`, and `daemon/gateway/resume.rs` does the I/O.

mod cut;
mod event;
mod shape;
mod splice;
mod text;
mod token_ids;
mod transcript;

pub use cut::{Cut, CutSearch, Search};
pub use event::glance;
pub use splice::Mismatch;
pub use text::TextSearch;
pub(crate) use transcript::STRUCTURED;
pub(crate) use transcript::StreamOptions;
pub use transcript::{Interruption, Transcript};

#[cfg(test)]
mod tests;
