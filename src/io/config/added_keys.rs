//! The list of keys that were added after `Config` was released. They are parsed separately, into `AgentConfig`.

/// The keys that [`Config`](super::Config) does not have.
pub(super) const ADDED_KEYS: [&str; 24] = [
    "engines",
    "gateway.policy",
    "gateway.prefill_policy",
    "gateway.decode_policy",
    "gateway.retries",
    "gateway.resume",
    "gateway.output_check",
    "gateway.allow_worker_changes",
    "gateway.models",
    "gateway.tenant_header",
    "gateway.list_ranks",
    "gateway.max_body",
    "gateway.keep_alive",
    "gateway.poison_ttl",
    "gateway.connect_timeout",
    "gateway.read_timeout",
    "gateway.idle_timeout",
    "gateway.new_conversation_wait",
    "gateway.cost",
    "gateway.tls",
    "gateway.discovery",
    "nics",
    "tls.secret_file",
    "tls.renew_every",
];
