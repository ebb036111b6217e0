//! The record of a decode leg that has outlived its attempt.

use serde::{Deserialize, Serialize};

use crate::base::core::Mono;
use crate::cores::routing::engines::Target;

#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct AbandonedLeg {
    pub(crate) prefill: Target,
    pub(crate) decode: Target,
    pub(crate) sent_at: Mono,
    pub(crate) is_streamed: bool,
    /// The prefill leg runs concurrently, and had not ended when the decode leg was abandoned.
    pub(crate) is_prefilling: bool,
}

/// How an abandoned leg has ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum LegEnd {
    /// The leg's response has begun.
    Arrived,
    /// The leg has failed, or its KV cache is known not to be in flight.
    Over,
    /// The gateway closed the leg because it reached a limit, so its KV cache may still be in flight.
    Cut,
}
