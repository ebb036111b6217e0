//! The types and traits that all other crates share.

pub mod api;
pub mod causes;
pub mod codec;
pub mod core;
pub mod diagnosis;
pub mod fault;
pub mod lru;
pub mod model;
pub mod page;
pub mod sse;
pub mod stats;
pub mod suggest;
pub mod sweep;
