//! The flags of vllm-router and sglang-router that set no configuration key, and what Seam does with each.

use Arity::{List, One, Switch};

/// Flags that share one message.
pub(super) struct Topic {
    /// Names without the leading dashes.
    pub(super) flags: &'static [(&'static str, Arity)],
    pub(super) action: Action,
}

/// How many values follow a flag.
#[derive(Clone, Copy)]
pub(super) enum Arity {
    Switch,
    One,
    List,
}

#[derive(Clone, Copy)]
pub(super) enum Action {
    /// The flags ask for what Seam does anyway.
    Accept,
    /// The flags only tune the other router. One log line says what Seam does instead.
    Ignore { instead: &'static str },
    /// Ignoring the flags would affect safety or results, so they are errors unless their value is one of `unless`.
    Reject { advice: &'static str, unless: &'static [&'static str] },
}

impl Topic {
    /// Lists the topic's flags for which `is_given` is true, as `--a, --b`; `None` if there are none.
    pub(super) fn names_where(&self, is_given: impl Fn(&str) -> bool) -> Option<String> {
        let given = self.flags.iter().filter(|(name, _)| is_given(name));
        let names: Vec<_> = given.map(|(name, _)| format!("--{name}")).collect();
        (!names.is_empty()).then(|| names.join(", "))
    }
}

const fn ignore(instead: &'static str) -> Action {
    Action::Ignore { instead }
}

const fn reject(advice: &'static str) -> Action {
    Action::Reject { advice, unless: &[] }
}

pub(super) const TOPICS: &[Topic] = &[
    // Roles follow from --prefill and --decode. Ranks and models are detected.
    Topic {
        flags: &[
            ("mini-lb", Switch),
            ("dp-aware", Switch),
            ("intra-node-data-parallel-size", One),
            ("enable-igw", Switch),
        ],
        action: Action::Accept,
    },
    Topic {
        flags: &[
            ("cache-threshold", One),
            ("balance-abs-threshold", One),
            ("balance-rel-threshold", One),
            ("bucket-adjust-interval-secs", One),
            ("eviction-interval", One),
            ("eviction-interval-secs", One),
            ("max-tree-size", One),
            ("max-idle-secs", One),
            ("assignment-mode", One),
            ("router-temperature", One),
            ("kv-penalty-host", One),
            ("kv-penalty-external", One),
            ("kv-penalty-disk", One),
            ("kv-aware-session-affinity-ttl-secs", One),
        ],
        action: ignore(
            "Seam weighs cached prefixes against load without thresholds, and sizes its prefix index itself",
        ),
    },
    Topic {
        flags: &[
            ("kv-event-source", One),
            ("kv-event-replay-source", One),
            ("kv-event-block-size", One),
            ("kv-event-model", One),
            ("pd-kv-events", One),
        ],
        action: ignore("Seam reads no KV events; it remembers which prefixes it sent to each rank"),
    },
    Topic {
        flags: &[("enable-program-scheduling", Switch), ("program-scheduling-config-json", One)],
        action: ignore("Seam schedules each request by its class (gateway.classes, or the header x-seam-workload)"),
    },
    Topic {
        flags: &[("worker-startup-timeout-secs", One), ("worker-startup-check-interval", One)],
        action: ignore("Seam serves as soon as one engine is up, and keeps polling the others without a time limit"),
    },
    Topic {
        flags: &[
            ("health-failure-threshold", One),
            ("health-success-threshold", One),
            ("health-check-timeout-secs", One),
            ("health-check-interval-secs", One),
            ("health-check-endpoint", One),
            ("disable-health-check", Switch),
        ],
        action: ignore(
            "Seam always polls each engine's health and load, and avoids one that is down or makes no \
             progress (engine.stuck_after)",
        ),
    },
    Topic {
        flags: &[
            ("cb-failure-threshold", One),
            ("cb-success-threshold", One),
            ("cb-timeout-duration-secs", One),
            ("cb-window-duration-secs", One),
            ("disable-circuit-breaker", Switch),
        ],
        action: ignore("Seam's circuit breakers, one for each engine and rank, are always on and have no settings"),
    },
    Topic {
        flags: &[
            ("retry-max-retries", One),
            ("retry-initial-backoff-ms", One),
            ("retry-max-backoff-ms", One),
            ("retry-backoff-multiplier", One),
            ("retry-jitter-factor", One),
        ],
        action: ignore(
            "Seam retries on another engine until the first token, within a retry budget (gateway.retries, default 2)",
        ),
    },
    Topic {
        flags: &[("request-timeout-secs", One)],
        action: ignore(
            "Seam limits the wait for an engine (gateway.wait) and detects stuck engines \
             (engine.stuck_after), but does not cut off a response that makes progress",
        ),
    },
    Topic {
        flags: &[
            ("max-concurrent-requests", One),
            ("queue-size", One),
            ("queue-timeout-secs", One),
            ("rate-limit-tokens-per-second", One),
        ],
        action: ignore(
            "Seam has no rate limit; it admits what the engines have capacity for \
             (decode.max_sessions), and queues the rest for up to gateway.wait",
        ),
    },
    Topic {
        flags: &[("max-payload-size", One)],
        action: ignore("the limit on request bodies is gateway.max_body (default 32MiB)"),
    },
    Topic {
        flags: &[("shutdown-grace-period-secs", One)],
        action: ignore("at shutdown, Seam gives requests in flight the time in gateway.drain (default 20s)"),
    },
    Topic { flags: &[("request-id-headers", List)], action: ignore("Seam reads and returns the header x-request-id") },
    Topic { flags: &[("log-dir", One)], action: ignore("Seam logs only to standard error") },
    Topic { flags: &[("prometheus-duration-buckets", List)], action: ignore("Seam's histograms have fixed buckets") },
    Topic {
        flags: &[("enable-trace", Switch), ("otlp-traces-endpoint", One)],
        action: ignore("Seam exports traces by OTLP over HTTP, not gRPC; use --set gateway.otlp=http://HOST:4318"),
    },
    Topic {
        flags: &[
            ("model-path", One),
            ("tokenizer-path", One),
            ("tokenizer-cache-enable-l0", Switch),
            ("tokenizer-cache-l0-max-entries", One),
            ("tokenizer-cache-enable-l1", Switch),
            ("tokenizer-cache-l1-max-memory", One),
        ],
        action: ignore("Seam needs no tokenizer; the engines tokenize"),
    },
    Topic {
        flags: &[("api-key", One)],
        action: reject(
            "Seam reads keys from files; use --set engine.token_file=FILE for the engines' key, and \
             --set gateway.token_file=FILE for clients' keys",
        ),
    },
    Topic {
        flags: &[
            ("control-plane-api-keys", List),
            ("control-plane-audit-enabled", Switch),
            ("jwt-issuer", One),
            ("jwt-audience", One),
            ("jwt-jwks-uri", One),
            ("jwt-role-mapping", List),
        ],
        action: reject(
            "Seam's control API takes one bearer token, without JWT, roles or an audit log; use --set \
             api.token_file=FILE",
        ),
    },
    Topic {
        flags: &[("client-cert-path", One), ("client-key-path", One)],
        action: reject(
            "Seam presents no client certificate to engines; it can send a key (--set engine.token_file=FILE)",
        ),
    },
    Topic {
        flags: &[("ca-cert-paths", List)],
        action: reject("put the CAs of https:// engines in one PEM file, and use --set engine.ca=FILE"),
    },
    Topic {
        flags: &[("cors-allowed-origins", List)],
        action: reject("Seam has no CORS settings; handle CORS in a proxy in front of it"),
    },
    Topic {
        flags: &[("wasm-middleware", One), ("wasm-middleware-sha256", One), ("wasm-middleware-route", One)],
        action: reject("Seam runs no middleware; run it in a proxy in front of the gateway"),
    },
    Topic {
        flags: &[("vllm-discovery-address", One)],
        action: reject(
            "engines cannot register over ZeroMQ; use --service-discovery on Kubernetes, list them with \
             --worker-urls, --prefill and --decode, or add them at run time with `seamctl engines add`",
        ),
    },
    Topic {
        flags: &[("backend", One)],
        action: Action::Reject {
            advice: "Seam routes only to vLLM and SGLang engines, and detects which they are",
            unless: &["sglang", "vllm"],
        },
    },
    Topic {
        flags: &[
            ("history-backend", One),
            ("oracle-wallet-path", One),
            ("oracle-tns-alias", One),
            ("oracle-connect-descriptor", One),
            ("oracle-username", One),
            ("oracle-password", One),
            ("oracle-pool-min", One),
            ("oracle-pool-max", One),
            ("oracle-pool-timeout-secs", One),
            ("postgres-db-url", One),
            ("postgres-pool-max", One),
            ("redis-url", One),
            ("redis-pool-max", One),
            ("redis-retention-days", One),
        ],
        action: Action::Reject { advice: "Seam stores no conversations or responses", unless: &["none"] },
    },
    Topic { flags: &[("mcp-config-path", One)], action: reject("Seam does not call MCP servers") },
    Topic {
        flags: &[("chat-template", One), ("reasoning-parser", One), ("tool-call-parser", One)],
        action: reject("Seam neither renders prompts nor parses output; pass this to the engines instead"),
    },
];
