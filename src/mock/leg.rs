//! Determines which leg a request is, from the request's body and the engine's role.

use serde_json::Value;

use super::{Kind, Options, Role, field};

/// A request's part in prefill/decode disaggregation.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Leg {
    /// The request computes KV for another engine.
    Prefill,
    /// The request starts from another engine's KV.
    Decode,
    /// The request needs no other engine.
    Aggregated,
}

impl Leg {
    pub(super) fn from_body(body: &Value, options: &Options) -> Self {
        let is_set = |name| field(field(body, "kv_transfer_params"), name) == true;
        match (options.kind, options.role) {
            (Kind::Vllm, _) if is_set("do_remote_decode") => Self::Prefill,
            (Kind::Vllm, _) if is_set("do_remote_prefill") => Self::Decode,
            (Kind::Vllm, _) | (Kind::Sglang, Role::Both) => Self::Aggregated,
            (Kind::Sglang, Role::Prefill) => Self::Prefill,
            (Kind::Sglang, Role::Decode) => Self::Decode,
        }
    }
}
