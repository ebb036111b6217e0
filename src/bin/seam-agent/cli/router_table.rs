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
            ("enable-igw", Switch),
            ("router-disable-arg-fallback", Switch),
            ("routing-key-override", Switch),
            ("sticky-sessions", Switch),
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
            ("cache-match-threshold", One),
            ("cache-boundaries", One),
            ("cache-index", One),
            ("cache-ttl-secs", One),
            ("prefix-token-count", One),
            ("prefix-hash-load-factor", One),
            ("prefix-hash-balance-abs-threshold", One),
            ("least-load-kv-pressure-weight", One),
            ("least-load-default-throughput", One),
            ("least-load-mean-prefill-tokens", One),
            ("least-load-max-waiting-requests", One),
            ("power-of-two-load-metric", One),
            ("spill-abs-threshold", One),
            ("spill-rel-threshold", One),
            ("balance-token-usage-threshold", One),
            ("overload-token-usage-threshold", One),
            ("selection-policy", One),
            ("selection-accounting-ttl-ms", One),
            ("selection-temperature", One),
            ("overlap-decay", One),
            ("sticky-key-idle-secs", One),
            ("dp-minimum-tokens-scheduler", Switch),
            ("worker-warmup-secs", One),
            ("worker-warmup-share", One),
            ("worker-warmup-blocks", One),
            ("worker-warmup-thin-ratio", One),
            ("worker-warmup-divert-every", One),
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
            ("kv-index", One),
            ("block-size", One),
        ],
        action: ignore("Seam reads no KV events; it remembers which prefixes it sent to each rank"),
    },
    Topic {
        flags: &[
            ("enable-program-scheduling", Switch),
            ("program-scheduling-config-json", One),
            ("priority-scheduler-enabled", Switch),
            ("priority-scheduler-default-max-class", One),
            ("priority-scheduler-config", One),
            ("priority-scheduler-tenant-metric-top-n", One),
        ],
        action: ignore("Seam schedules each request by its class (gateway.classes, or the header x-seam-workload)"),
    },
    Topic {
        flags: &[
            ("worker-startup-timeout-secs", One),
            ("worker-startup-check-interval", One),
            ("worker-startup-delay", One),
            ("job-queue-capacity", One),
            ("job-queue-concurrency", One),
        ],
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
            ("load-monitor-interval", One),
            ("disable-load-monitoring", Switch),
            ("worker-stall-secs", One),
            ("worker-wedge-secs", One),
            ("worker-stale-secs", One),
            ("remove-unhealthy-workers", Switch),
            ("no-remove-unhealthy-workers", Switch),
            ("worker-auto-recovery", Switch),
            ("no-worker-auto-recovery", Switch),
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
        action: ignore("Seam retries on another engine until the first token (gateway.retries, default 2)"),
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
            ("rate-limit-tokens-per-second", One),
            ("worker-overload-protection", Switch),
            ("disable-worker-overload-protection", Switch),
            ("worker-overload-waiting-requests", One),
            ("worker-overload-token-usage", One),
            ("worker-overload-shed", Switch),
            ("pd-admission-wait-secs", One),
            ("prefill-max-inflight-requests-per-worker", One),
            ("prefill-queue-size", One),
            ("prefill-queue-timeout-secs", One),
        ],
        action: ignore(
            "Seam has no rate limit; it admits what the engines have capacity for \
             (decode.max_sessions), and queues the rest for up to gateway.wait",
        ),
    },
    Topic {
        flags: &[("max-buffered-request-bytes", One)],
        action: ignore("the limit on request bodies is gateway.max_body (default 32MiB)"),
    },
    Topic { flags: &[("request-id-headers", List)], action: ignore("Seam reads and returns the header x-request-id") },
    Topic {
        flags: &[
            ("header-read-timeout-secs", One),
            ("idle-connection-timeout-secs", One),
            ("stream-body-stall-timeout-secs", One),
            ("sse-keepalive-secs", One),
        ],
        action: ignore("the timeouts of clients' connections are gateway.idle_timeout, read_timeout and keep_alive"),
    },
    Topic {
        flags: &[("upstream-http2", Switch), ("upstream-pool-idle-timeout-secs", One), ("zmq-engine-count", One)],
        action: ignore("Seam calls engines over HTTP/1.1, on connections that it keeps open"),
    },
    Topic {
        flags: &[("routing-key-headers", List)],
        action: ignore("Seam reads a session's key from X-Session-ID, X-SMG-Routing-Key or prompt_cache_key"),
    },
    Topic {
        flags: &[("kv-connector-annotation", One), ("kv-engine-id-annotation", One)],
        action: ignore("Seam takes the connector from --kv-connector"),
    },
    Topic {
        flags: &[
            ("multimodal-tensor-transport", One),
            ("multimodal-shm-min-bytes", One),
            ("multimodal-max-inflight-bytes", One),
            ("mm-processing", One),
            ("mm-pixel-cache-mb", One),
            ("mm-pixel-rdma", Switch),
            ("mm-allow-private-media-hosts", Switch),
            ("rdma-listen-ip", One),
            ("rdma-slot-ttl-s", One),
            ("log-mm-timing", Switch),
        ],
        action: ignore("Seam passes media on unchanged; the engines process them"),
    },
    Topic { flags: &[("profile", Switch), ("jemalloc-prof-dir", One)], action: ignore("Seam starts no profiler") },
    Topic { flags: &[("log-json", Switch)], action: ignore("use --log-format json") },
    Topic { flags: &[("log-dir", One)], action: ignore("Seam logs only to standard error") },
    Topic { flags: &[("prometheus-duration-buckets", List)], action: ignore("Seam's histograms have fixed buckets") },
    Topic {
        flags: &[
            ("enable-trace", Switch),
            ("otlp-traces-endpoint", One),
            ("otel-sampling-ratio", One),
            ("otel-excluded-paths", List),
        ],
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
            ("tokenizer-cache-l0-max-memory", One),
            ("model", One),
            ("disable-tokenizer-autoload", Switch),
        ],
        action: ignore("Seam needs no tokenizer; the engines tokenize"),
    },
    Topic {
        flags: &[
            ("api-key-validation-urls", List),
            ("tenant-api-key", One),
            ("trust-tenant-header", Switch),
            ("tenant-header-name", One),
        ],
        action: reject(
            "Seam checks clients' keys against a file; use --set gateway.token_file=FILE, or gateway.tenant_header=NAME behind a trusted proxy",
        ),
    },
    Topic {
        flags: &[("tenant-rate-limit-enabled", Switch), ("tenant-rate-limit-config", One)],
        action: reject("Seam has no rate limit, but lets clients take turns; limit rates in a proxy in front of it"),
    },
    Topic {
        flags: &[("health-check-port", One)],
        action: reject("Seam serves /liveness and /readiness on the gateway's own port; point the probes there"),
    },
    Topic {
        flags: &[("model-alias", One), ("model-id-from", One)],
        action: reject("Seam does not rename models; give the engines each name (--served-model-name)"),
    },
    Topic {
        flags: &[("epd-disaggregation", Switch), ("encode", List), ("encode-selector", List), ("encode-policy", One)],
        action: reject("Seam does not route to separate encoders"),
    },
    Topic {
        flags: &[("enable-rl", Switch), ("rl-control-timeout-secs", One), ("rl-fanout-concurrency", One)],
        action: reject("Seam does not forward the routes that administer engines; GET /workers lists their URLs"),
    },
    Topic {
        flags: &[("mm-allowed-media-domains", One), ("mm-per-request-image-limit", One)],
        action: reject("the engines fetch and limit media; pass this to them instead (--allowed-media-domains)"),
    },
    Topic {
        flags: &[("discovery-provider", One), ("discovery-file", One), ("discovery-check-interval-secs", One)],
        action: reject("use --service-discovery on Kubernetes, or list the engines in a file that --config names"),
    },
    Topic {
        flags: &[
            ("enable-mesh", Switch),
            ("mesh-server-name", One),
            ("mesh-host", One),
            ("mesh-advertise-host", One),
            ("mesh-port", One),
            ("mesh-peer-urls", List),
            ("router-selector", List),
            ("mesh-tls-ca-cert", One),
            ("mesh-tls-cert", One),
            ("mesh-tls-key", One),
        ],
        action: reject("Seam's gateways join their own mesh; use --seed HOST and --secret-file FILE"),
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
        flags: &[("cors-allowed-origins", List)],
        action: reject("Seam has no CORS settings; handle CORS in a proxy in front of it"),
    },
    Topic {
        flags: &[
            ("wasm-middleware", One),
            ("wasm-middleware-sha256", One),
            ("wasm-middleware-route", One),
            ("enable-wasm", Switch),
            ("storage-hook-wasm-path", One),
        ],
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
        flags: &[("backend", One), ("runtime", One)],
        action: Action::Reject {
            advice: "Seam routes to servers with OpenAI's routes, and detects their kind",
            unless: &["sglang", "vllm", "openai", "trtllm", "tokenspeed"],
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
            ("history-memory-max-responses", One),
            ("history-memory-max-items", One),
            ("history-memory-retention-secs", One),
            ("max-background-responses", One),
            ("oracle-external-auth", Switch),
            ("postgres-op-timeout-secs", One),
            ("redis-op-timeout-secs", One),
            ("schema-config", One),
            ("storage-context-headers", List),
        ],
        action: Action::Reject { advice: "Seam stores no conversations or responses", unless: &["none"] },
    },
    Topic { flags: &[("mcp-config-path", One)], action: reject("Seam does not call MCP servers") },
    Topic {
        flags: &[("chat-template", One), ("reasoning-parser", One), ("tool-call-parser", One), ("parser", One)],
        action: reject("Seam neither renders prompts nor parses output; pass this to the engines instead"),
    },
];
