//! vLLM's NixlConnector and NixlPushConnector: the prefill response says where the KV is.

use super::{Calls, Protocol};

pub(super) const PROTOCOL: Protocol = Protocol {
    calls: Calls::SequentialWithParameters,
    reserved_fields: &["kv_transfer_params", "ec_transfer_params", "request_id"],
    serves_aggregated: true,
    holds_cancelled_slots: false,
    prefill_must_finish: false,
    prefill_awaits_transfer: false,
    rejects_before_transfer: None,
    pushes_by_id: false,
    counts_fetched_as_cached: true,
    add_prompt_logprobs: None,
    counts_running_prefills: true,
    rank_directory: None,
    backend_with_send_queues: None,
};

/// The protocol of NixlPushConnector. vLLM 0.32 matches the two legs by their request id. vLLM 0.36 matches them by a
/// `transfer_id`, which the prefill response does not echo.
pub(super) const PUSH_PROTOCOL: Protocol = Protocol { pushes_by_id: true, ..PROTOCOL };
