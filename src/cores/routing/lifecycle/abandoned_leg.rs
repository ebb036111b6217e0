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
    /// Its prefill leg runs beside it, and had not ended when it was abandoned.
    pub(crate) is_prefilling: bool,
}

/// How an abandoned leg has ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum LegEnd {
    /// Its response has begun.
    Arrived,
    /// It has failed, or its KV cache is known not to be in flight.
    Over,
    /// The gateway has closed it at a limit, so its KV cache may still be in flight.
    Cut,
}
