//! Offline analysis: replay, evaluation and timelines. It runs the same cores as an agent does.

pub mod compare;
pub mod eval;
pub mod replay;
pub mod timeline;
