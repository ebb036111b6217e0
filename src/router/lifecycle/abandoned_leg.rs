//! The record of a decode leg that has outlived its attempt.

use seam_types::core::Mono;
use serde::{Deserialize, Serialize};

use crate::engines::Target;

#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct AbandonedLeg {
    pub prefill: Target,
    pub decode: Target,
    pub sent_at: Mono,
    pub is_streamed: bool,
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
