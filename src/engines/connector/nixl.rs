//! vLLM's NixlConnector and NixlPushConnector: the prefill response says where the KV is.

use super::{Calls, Protocol};

pub(super) const PROTOCOL: Protocol = Protocol {
    calls: Calls::SequentialWithParameters,
    reserved_fields: &["kv_transfer_params", "ec_transfer_params", "request_id"],
    serves_aggregated: true,
    holds_cancelled_slots: false,
    prefill_must_finish: false,
    prefill_awaits_transfer: false,
    add_prompt_logprobs: None,
    counts_running_prefills: true,
    rank_directory: None,
};
