//! The verdicts that gateways of Seam 0.6 send. They have no effect, and are read only for the routing log.

use seam_types::core::Mono;
use seam_types::model::NodeName;
use serde::{Deserialize, Serialize};

use super::observation::{Reference, Symptom};

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SharedPair {
    prefill: (NodeName, u64),
    decode: (NodeName, u64),
    version: u64,
    trouble: Option<Trouble>,
    is_tested: bool,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct Trouble {
    fault: Fault,
    is_gray: bool,
    strikes: u8,
    passes: u8,
    test_tokens: u64,
    is_prefill_cleared: bool,
    is_decode_cleared: bool,
    since: Mono,
    failed_at: Mono,
    strikes_from: Mono,
    judged_at: Mono,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Fault {
    symptom: Symptom,
    ranks: (u16, u16),
    tokens: u64,
    took_ms: u64,
    usual_ms: u64,
    reference: Reference,
}
