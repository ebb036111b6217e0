//! A KV cache that vLLM engines share, such as LMCache: both legs are plain requests, and the second hits the cache.

use super::{Calls, Protocol};

pub(super) const PROTOCOL: Protocol = Protocol {
    calls: Calls::SequentialThroughCache,
    reserved_fields: &[],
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
