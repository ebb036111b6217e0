//! The table of all metrics.

use metrics::Unit;

/// The Prometheus type of a metric.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kind {
    /// A value that only increases.
    Counter,
    /// A current value.
    Gauge,
    /// Observations in buckets.
    Histogram,
}

/// One metric.
#[derive(Clone, Copy, Debug)]
pub struct Definition {
    /// Its name.
    pub name: &'static str,
    /// Its type.
    pub kind: Kind,
    /// Its unit, if any.
    pub unit: Option<Unit>,
    /// The names of its labels.
    pub labels: &'static [&'static str],
    /// Upper bounds of its buckets; none unless it is a histogram.
    pub buckets: &'static [f64],
    /// Its help text, which docs/reference/metrics.md repeats verbatim.
    pub help: &'static str,
}

/// Buckets for CPU work: microseconds to tens of milliseconds.
const CPU_BUCKETS: &[f64] = &[5e-6, 1e-5, 2.5e-5, 5e-5, 1e-4, 2.5e-4, 5e-4, 1e-3, 2.5e-3, 1e-2, 5e-2];

/// Buckets for network round trips: tens of microseconds to seconds.
const ROUND_TRIP_BUCKETS: &[f64] =
    &[5e-5, 1e-4, 2.5e-4, 5e-4, 1e-3, 2.5e-3, 5e-3, 1e-2, 2.5e-2, 5e-2, 0.1, 0.25, 0.5, 1.0, 2.5];

/// Buckets for transfers: a millisecond to a minute.
const TRANSFER_BUCKETS: &[f64] =
    &[1e-3, 2.5e-3, 5e-3, 1e-2, 2.5e-2, 5e-2, 0.1, 0.25, 0.5, 1.0, 2.5, 5.0, 10.0, 30.0, 60.0];

/// Buckets for engine responses: milliseconds to minutes.
pub(super) const RESPONSE_BUCKETS: &[f64] =
    &[0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1.0, 2.5, 5.0, 10.0, 25.0, 60.0, 120.0, 300.0];

/// Buckets for the time between two tokens.
pub(super) const TOKEN_BUCKETS: &[f64] =
    &[0.005, 0.01, 0.015, 0.02, 0.03, 0.04, 0.05, 0.075, 0.1, 0.15, 0.25, 0.5, 1.0];

const PATH: &[&str] = &["peer", "pool", "rail", "backend"];

/// Every metric of an agent.
pub(crate) const DEFINITIONS: &[Definition] = &[
    gauge("seam_build_info", None, &["version", "profile"], "Always 1; the labels give the version and profile."),
    gauge("seam_config_info", None, &["config_hash"], "Always 1; the label is the hash of the configuration."),
    counter(
        "seam_config_reloads_total",
        None,
        &["result"],
        "Config reloads, by result: ok (applied) or refused (the previous config stays in effect).",
    ),
    gauge(
        "seam_node_gfs",
        None,
        &["perspective"],
        "Gray Failure Score of this node, by perspective: source (session-weighted mean over its outgoing paths) or destination (median of the scores that other nodes report for it). For an engine without an agent, a gateway adds the label engine.",
    ),
    gauge(
        "seam_node_late_ratio",
        None,
        &[],
        "Share of recent path samples taken while this agent was delayed by CPU scheduling.",
    ),
    gauge(
        "seam_node_frozen",
        None,
        &[],
        "1 while CPU scheduling delays this agent for most samples, so that it cannot time its paths, else 0.",
    ),
    gauge(
        "seam_path_gfs",
        None,
        PATH,
        "Gray Failure Score of a path, 0 to 1. For two engines without agents, or with a gray rank, a gateway exports the path's gauges with the labels source and peer.",
    ),
    gauge(
        "seam_path_severity",
        None,
        PATH,
        "Severity of a path's state, 0 (healthy) to 1 (quarantined). Absent while either end is drained.",
    ),
    gauge(
        "seam_path_latency_p99_seconds",
        Some(Unit::Seconds),
        PATH,
        "99th percentile of a path's latency, excluding wire time, over its window.",
    ),
    gauge(
        "seam_path_jitter_seconds",
        Some(Unit::Seconds),
        PATH,
        "Standard deviation of a path's latency, excluding wire time, over its window.",
    ),
    gauge("seam_path_drop_ratio", None, PATH, "Mean share of lost or failed attempts over a path's window, 0 to 1."),
    gauge(
        "seam_path_bandwidth_ratio",
        None,
        PATH,
        "Ratio of achieved to expected bandwidth in a path's newest large samples, 0 to 1; absent while there are none.",
    ),
    gauge(
        "seam_paths",
        None,
        &["state"],
        "Paths by state. A gateway counts the measured pairs of engines that have no agents.",
    ),
    counter(
        "seam_path_series_omitted_total",
        None,
        &[],
        "Path updates that were not exported because metrics.max_paths paths already have series.",
    ),
    counter("seam_state_transitions_total", None, &["from", "to"], "Path state transitions."),
    counter(
        "seam_decisions_total",
        None,
        &["workload", "outcome"],
        "Decisions on KV paths, by agents and by gateways.",
    ),
    counter(
        "seam_candidate_rejections_total",
        None,
        &["workload", "code"],
        "Candidates that routing decisions rejected, by class and reason code.",
    ),
    histogram("seam_decision_seconds", &[], CPU_BUCKETS, "Time the policy takes for one decision."),
    histogram("seam_route_seconds", &[], ROUND_TRIP_BUCKETS, "Duration of a route request, including its lease."),
    counter("seam_lease_requests_total", None, &["result"], "Lease requests sent to decode hosts, by result."),
    gauge(
        "seam_leases",
        None,
        &["state"],
        "Leases by state: granted, delivered or fenced on the decode host that granted them; held on the host that requested them.",
    ),
    gauge(
        "seam_drained",
        None,
        &["host", "state"],
        "1 for each host or engine that an operator has drained, by state: self (this node), alive (another member), or absent (down, or no member).",
    ),
    gauge(
        "seam_recovering",
        None,
        &[],
        "1 while a decode host grants no leases because it does not know what its previous incarnation granted, else 0.",
    ),
    gauge(
        "seam_engine_silent_seconds",
        Some(Unit::Seconds),
        &[],
        "Time since a decode host's engine last reported, if its periodic reports have stopped, else 0.",
    ),
    gauge("seam_headroom_sessions", None, &["pool"], "Free decode sessions in a pool, as seen by this node."),
    gauge("seam_headroom_kv_bytes", Some(Unit::Bytes), &["pool"], "Free KV bytes in a pool, as seen by this node."),
    gauge("seam_excluded_fraction", None, &["pool"], "Share of a pool's paths that are excluded, 0 to 1."),
    counter("seam_transfers_total", None, &["backend", "result"], "Transfer attempts, by result."),
    counter("seam_transfer_bytes_total", Some(Unit::Bytes), &["backend", "direction"], "Bytes transferred."),
    histogram("seam_transfer_seconds", &["backend"], TRANSFER_BUCKETS, "Duration of a transfer attempt."),
    counter("seam_probes_total", None, &["backend", "result"], "Probes, by result."),
    histogram("seam_probe_seconds", &["backend"], ROUND_TRIP_BUCKETS, "Duration of a small probe."),
    counter(
        "seam_bulk_probe_bytes_total",
        Some(Unit::Bytes),
        &["backend"],
        "Bytes of bulk probes, screening probes and canaries.",
    ),
    counter(
        "seam_rail_refused_total",
        None,
        &["rail", "reason"],
        "Incoming requests and connections on a rail that were refused, malformed or failed, by reason.",
    ),
    counter(
        "seam_rail_device_errors_total",
        None,
        &["rail", "counter"],
        "Errors of a rail's RDMA device and port since the agent started, by the name of the kernel counter or device event.",
    ),
    gauge(
        "seam_nic_fault",
        None,
        &["nic", "kv"],
        "1 while a NIC of this host is down, slow, flapping or lossy, else 0. The label kv is true if the NIC may carry KV caches.",
    ),
    counter("seam_samples_discarded_total", None, &["reason"], "Samples discarded, by reason."),
    gauge("seam_members", None, &["state"], "Members of the mesh by state."),
    counter("seam_gossip_bytes_total", Some(Unit::Bytes), &["direction", "kind"], "Bytes of mesh traffic."),
    counter(
        "seam_mesh_refused_total",
        None,
        &["reason"],
        "Mesh messages and records that this node rejected, and connections refused or failed, by reason.",
    ),
    gauge("seam_records", None, &["kind"], "Gossiped mesh records that this node stores, by kind."),
    gauge(
        "seam_record_age_seconds",
        Some(Unit::Seconds),
        &["kind"],
        "Age of the oldest gossiped mesh record that this node stores, by kind.",
    ),
    counter("seam_journal_bytes_total", Some(Unit::Bytes), &[], "Bytes written to the journal's segments."),
    counter(
        "seam_journal_gaps_total",
        None,
        &[],
        "Gaps in the journal where steps of a core are missing; seam_queue_dropped_total counts those steps under its queue label journal.",
    ),
    counter("seam_queue_dropped_total", None, &["queue"], "Items dropped by bounded queues and buffers."),
    gauge(
        "seam_engine_up",
        None,
        &["kind"],
        "1 while every engine of this kind that the agent watches accepts requests; 0 while any is dead, asleep or stuck.",
    ),
    gauge(
        "seam_engine_fault",
        None,
        &["engine", "fault"],
        "1 for each engine that has a fault: down (dead, asleep or stuck), failing (a rank is down, ejected or answers no check), slow, or drained (any of these on a drained engine).",
    ),
    gauge(
        "seam_discovery_up",
        None,
        &[],
        "1 while the gateway's watch of Kubernetes pods works; 0 while it serves from the last known pods.",
    ),
    gauge(
        "seam_discovery_pods",
        None,
        &["role", "state"],
        "Pods that the selectors match, by role and state: ready, unready or terminating.",
    ),
    counter(
        "seam_discovery_errors_total",
        None,
        &["reason"],
        "Failed requests to the Kubernetes API server: credentials (unreadable), unreachable, unauthorized, forbidden, expired (resource version), silent, invalid (response), or status (any other error).",
    ),
    gauge(
        "seam_gateway_engines",
        None,
        &["state"],
        "Engines that the gateway knows, by state: up, dead, asleep, stuck, or unknown.",
    ),
    gauge(
        "seam_gateway_endpoints",
        None,
        &["state"],
        "Data-parallel ranks of all engines, by how routing treats them: up, slow, failing (its checks get no output), ejected (after failed requests), wrong (by the output check), down, or drained (any of these faults on a drained engine).",
    ),
    counter(
        "seam_gateway_requests_total",
        None,
        &["workload", "code", "way", "why"],
        "Gateway responses, by class, status, serving mode (way) and the reason for not splitting (why). The modes are split (separate prefill and decode engines), local (one engine did both) and whole (the route or its engines are never split).",
    ),
    gauge(
        "seam_gateway_requests",
        None,
        &["state"],
        "Gateway requests in flight, by state: prefill, answering, or waiting (in the gateway's queue).",
    ),
    histogram(
        "seam_gateway_first_token_seconds",
        &["workload"],
        RESPONSE_BUCKETS,
        "Time from a request's arrival to the first token of a successful stream. Responses that are not streamed do not \
         count.",
    ),
    histogram(
        "seam_gateway_stage_seconds",
        &["workload", "stage"],
        RESPONSE_BUCKETS,
        "Time that a successful stream spent in each stage before its first token, counted when it ends. The \
          stages add up to the time to that token.",
    ),
    histogram(
        "seam_gateway_seconds",
        &["workload"],
        RESPONSE_BUCKETS,
        "Time from a request's first byte to the last byte of its response.",
    ),
    counter(
        "seam_gateway_retries_total",
        None,
        &["reason"],
        "Attempts that failed before a response began, by cause: broken (connection failed), unable (engine error), busy (engine overloaded), absent (no such route), lost (request accepted but never answered), no_kv (prefill returned no KV), hidden (KV offered at an address that other hosts cannot reach), field_rejected (the engine rejected a field that the gateway added), key_rejected (the engine rejected the gateway's API key), wrong_output (the output check excluded its endpoint).",
    ),
    counter(
        "seam_gateway_waits_total",
        None,
        &["reason"],
        "Requests that had to wait in the gateway's queue, by reason: turn (its prompt yielded to requests that are due earlier), capacity (its engines were full), engine (they were paused, asleep or expected back), cache (it would have evicted prompts that are about to return).",
    ),
    counter(
        "seam_gateway_targets_total",
        None,
        &["workload", "target", "result", "streamed"],
        "Requests that have a target (ttft or tpot), by result: met, missed, or unjudged (not streamed, and its times prove neither). A request that the gateway or an engine fails has missed. The label streamed is false, or absent for streams.",
    ),
    counter(
        "seam_gateway_misses_total",
        None,
        &["workload", "cause"],
        "Requests that have missed a target of their class, or that were very late in a strict class without one, by cause: long_prompt, prefill_wait, decode_wait, path, retry, slow_steps, upload or failure.",
    ),
    gauge(
        "seam_gateway_target_share",
        None,
        &["workload"],
        "The share of a class's requests that should meet its targets, 0 to 1. Only classes with a target have it.",
    ),
    counter(
        "seam_gateway_slices_total",
        None,
        &["result"],
        "Slices of long prompts, by result: computed, or failed (the prompt then went whole).",
    ),
    counter(
        "seam_gateway_deferred_total",
        None,
        &[],
        "Requests with a cold prompt that had to wait for room in a KV cache.",
    ),
    counter(
        "seam_gateway_checks_total",
        None,
        &["prompt", "result"],
        "Prompts of the output check that this gateway has sent, by kind (short, cached, long) and result: right, wrong, timeout, failed or rejected. Healthy engines get some wrong.",
    ),
    counter(
        "seam_gateway_abandoned_legs_total",
        None,
        &["result"],
        "Decode legs that were given up before their first token, by result: finished, or closed at a limit (timeout or overflow) while their KV caches may have been in flight.",
    ),
    counter("seam_gateway_hedges_total", None, &[], "Copies of strict requests whose KV transfers were overdue."),
    counter(
        "seam_gateway_transfer_tests_total",
        None,
        &["result"],
        "Test transfers over KV paths that are in doubt or gray, by result: done (however slowly), failed or timeout.",
    ),
    gauge(
        "seam_gateway_engine_gfs",
        None,
        &["engine", "host"],
        "Gray Failure Score of an engine's own end of its KV transfers, 0 to 1: that of its worst rank. The faults of its partners do not raise it. Without an agent, host is the engine's name.",
    ),
    gauge(
        "seam_gateway_usual_handover_seconds",
        Some(Unit::Seconds),
        &["model"],
        "Median time of the model's recent handovers on healthy KV paths. It is absent until there have been 64 of them.",
    ),
    gauge(
        "seam_gateway_least_visible_stall_seconds",
        Some(Unit::Seconds),
        &["model"],
        "The shortest stall that the gateway would notice in a usual handover of the model. Shorter ones are within the fleet's noise.",
    ),
    gauge(
        "seam_gateway_wrong_output",
        None,
        &["action"],
        "Engines, pairs and models with wrong output, by action: excluded (it gets no requests), reported (it still does) or drained.",
    ),
    counter(
        "seam_gateway_moves_total",
        None,
        &["cause", "result"],
        "Moves of running streams to another endpoint, by cause (failure, slow, drain) and result: moved, abandoned (the stream stayed, and went on), refused (a broken stream that may not be resumed), failed (no engine continued a broken stream).",
    ),
    counter(
        "seam_gateway_unfinished_total",
        None,
        &["workload", "reason"],
        "Requests that ended without a complete response or an error status: left (the client disconnected before the response began) or broken (the engine disconnected, stalled or aborted mid-response).",
    ),
    counter("seam_router_lock_acquisitions_total", None, &[], "Times that a gateway has locked its router."),
    counter(
        "seam_router_lock_wait_seconds_total",
        Some(Unit::Seconds),
        &[],
        "Time that threads have waited for the router's lock.",
    ),
    counter(
        "seam_router_lock_held_seconds_total",
        Some(Unit::Seconds),
        &[],
        "Time for which the router's lock was held. As its rate nears 1, more threads no longer help: add a gateway.",
    ),
    gauge(
        "seam_router_longest_pause_seconds",
        Some(Unit::Seconds),
        &[],
        "The most CPU time that one holder of the router's lock has taken since the start.",
    ),
    counter(
        "seam_gateway_model_requests_total",
        None,
        &["model", "code"],
        "Requests for each known model, by status. A model that is neither served nor configured gets no series.",
    ),
    histogram(
        "seam_gateway_model_first_token_seconds",
        &["model"],
        RESPONSE_BUCKETS,
        "Time from the arrival of a request for a known model to the first token of a successful stream.",
    ),
    histogram(
        "seam_gateway_model_per_token_seconds",
        &["model"],
        TOKEN_BUCKETS,
        "Mean time between the output tokens of each stream of a known model.",
    ),
    counter(
        "seam_gateway_model_errors_total",
        None,
        &["model"],
        "Requests for each known model that got a 5xx status or whose stream broke.",
    ),
    counter(
        "seam_gateway_client_tokens_total",
        None,
        &["client", "model", "kind"],
        "Tokens of each client's successful requests as the engines count them, by kind: prompt, the cached part of those, and output. What no engine has counted has a kind that begins with estimated_.",
    ),
    counter(
        "seam_gateway_model_prompt_tokens_total",
        None,
        &["model"],
        "Prompt tokens of the successful requests for each known model, as the engines count them.",
    ),
    counter(
        "seam_gateway_model_cached_tokens_total",
        None,
        &["model"],
        "Prompt tokens that the engines report as cached.",
    ),
    counter(
        "seam_gateway_model_estimated_prompt_tokens_total",
        None,
        &["model"],
        "The gateway's estimate of the prompt tokens that no engine has counted.",
    ),
    counter(
        "seam_gateway_model_estimated_cached_tokens_total",
        None,
        &["model"],
        "The gateway's estimate of the cached tokens, for requests whose engine does not report them.",
    ),
    gauge(
        "seam_gateway_model_up",
        None,
        &["model"],
        "1 while the gateway can serve a base model, else 0. Absent if its engines are drained or removed, and none of its requests was rejected in the last ten minutes.",
    ),
    gauge("seam_gateway_model_waiting", None, &["model"], "Requests for each model that wait in the gateway's queue."),
    gauge(
        "seam_gateway_cache_lifetime_seconds",
        None,
        &["model"],
        "The median time for which an unused prompt survives in the model's full KV caches. Absent while none is full.",
    ),
    gauge(
        "seam_gateway_cache_recomputed_ratio",
        None,
        &["model"],
        "The share of the model's recent prefill that only computed evicted tokens again.",
    ),
    gauge("seam_gateway_cache_waiting", None, &["model"], "Requests for each model that wait for room in a KV cache."),
    gauge(
        "seam_gateway_demand",
        None,
        &["model", "role"],
        "Demand for each model and role (prefill, decode or both), including queued requests, in units of one fully used engine.",
    ),
];

const fn counter(
    name: &'static str,
    unit: Option<Unit>,
    labels: &'static [&'static str],
    help: &'static str,
) -> Definition {
    Definition { name, kind: Kind::Counter, unit, labels, buckets: &[], help }
}

const fn gauge(
    name: &'static str,
    unit: Option<Unit>,
    labels: &'static [&'static str],
    help: &'static str,
) -> Definition {
    Definition { name, kind: Kind::Gauge, unit, labels, buckets: &[], help }
}

const fn histogram(
    name: &'static str,
    labels: &'static [&'static str],
    buckets: &'static [f64],
    help: &'static str,
) -> Definition {
    Definition { name, kind: Kind::Histogram, unit: Some(Unit::Seconds), labels, buckets, help }
}
