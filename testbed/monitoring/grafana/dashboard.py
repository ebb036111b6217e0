#!/usr/bin/env python3
"""Writes seam.json, the dashboard: in this directory, `./dashboard.py > seam.json`.

The rows follow the questions that an on-call engineer asks, in order. A panel for rare events sets the text that
Grafana shows when it has no data. Uses only the standard library.
"""

import json


def met(window: str) -> str:
    """The share of requests that are known to have met a target. One that could not be judged does not count as met."""
    known = f'sum by (workload, target) (rate(seam_gateway_targets_total{{result="met"}}[{window}]))'
    return f"{known} / (sum by (workload, target) (rate(seam_gateway_targets_total[{window}])) > 0)"


def news(by, counter):
    """Returns a query for a counter's increase over one minute. A series appears at its first increment, and
    `increase` ignores that first value, so a series that was absent in the previous minute counts in full."""
    return (f"sum by ({by}) (({counter} unless last_over_time({counter}[1m] offset 1m)) "
            f"or increase({counter}[1m]))")


def percentiles(histogram):
    """Returns the queries for each model's p50 and p99."""
    return [(f"histogram_quantile(0.{share}, sum by (model, le) (rate({histogram}_bucket[1m])))", f"{{{{model}}}} p{share}")
            for share in (50, 99)]


NO_GATEWAY = "no gateway"

ROWS = [
    ("Is the mesh healthy?", [
        ("stat", "Agents up", [('sum(up{job="seam"})', "")], {}),
        ("stat", "Live members (lowest count of any agent)", [('min(seam_members{state="alive"})', "")], {}),
        ("stat", "Healthy paths", [('sum(seam_paths{state="healthy"}) / sum(seam_paths)', "")], {"unit": "percentunit"}),
        ("stat", "Firing alerts", [('count(ALERTS{alertstate="firing"}) or vector(0)', "")], {"red": 1}),
        ("timeseries", "Gray failure score (GFS) by host",
         [("max by (node, engine, perspective) (seam_node_gfs)", "{{node}} {{engine}} as {{perspective}}")], {"max": 1}),
        ("timeseries", "GFS of each host's own KV transfers", [("max by (host) (seam_gateway_engine_gfs)", "{{host}}")],
         {"max": 1, "none": "not measured by a gateway"}),
        ("timeseries", "Members by state", [("sum by (state) (seam_members)", "{{state}}")], {}),
        ("table", "Alerts", [('ALERTS{alertstate="firing"}', "")], {"none": "no firing alerts"}),
        ("table", "Version and profile by host", [("sum by (node, version, profile) (seam_build_info)", "")], {}),
    ]),
    ("Do the classes meet their targets?", [
        ("timeseries", "Share that met each target, in five minutes",
         [(met("5m"), "{{workload}} {{target}}"),
          ("max by (workload) (seam_gateway_target_share)", "{{workload}} should")],
         {"unit": "percentunit", "max": 1, "none": "no class has a target"}),
        ("timeseries", "Share that met each target, in an hour",
         [(met("1h"), "{{workload}} {{target}}"),
          ("max by (workload) (seam_gateway_target_share)", "{{workload}} should")],
         {"unit": "percentunit", "max": 1, "none": "no class has a target"}),
        ("timeseries", "Misses by cause, per minute",
         [(news("workload, cause", "seam_gateway_misses_total"), "{{workload}}: {{cause}}")], {"none": "0"}),
        ("timeseries", "Slices of long prompts, per minute",
         [(news("result", "seam_gateway_slices_total"), "{{result}}")], {"none": "0"}),
    ]),
    ("Do clients of the gateway get responses?", [
        # These six are the console's charts, under the same names.
        ("timeseries", "Requests per second",
         [("sum by (model, code) (rate(seam_gateway_model_requests_total[1m]))", "{{model}} {{code}}")],
         {"unit": "reqps", "none": NO_GATEWAY}),
        ("timeseries", "Errors per second", [("sum by (model) (rate(seam_gateway_model_errors_total[1m]))", "{{model}}")],
         {"unit": "reqps", "none": NO_GATEWAY}),
        ("timeseries", "Time to first token", percentiles("seam_gateway_model_first_token_seconds"),
         {"unit": "s", "none": NO_GATEWAY}),
        ("timeseries", "Time per token", percentiles("seam_gateway_model_per_token_seconds"),
         {"unit": "s", "none": NO_GATEWAY}),
        ("timeseries", "Cache hits",
         [(("sum by (model) (rate(seam_gateway_model_cached_tokens_total[1m])) "
            "/ sum by (model) (rate(seam_gateway_model_prompt_tokens_total[1m]))"), "{{model}}"),
          (("(sum by (model) (rate(seam_gateway_model_estimated_cached_tokens_total[1m])) > 0) "
            "/ sum by (model) (rate(seam_gateway_model_prompt_tokens_total[1m]) "
            "+ rate(seam_gateway_model_estimated_prompt_tokens_total[1m]))"), "{{model}}, estimated")],
         {"unit": "percentunit", "max": 1, "none": NO_GATEWAY}),
        ("timeseries", "Tokens per second by client",
         [("topk(20, sum by (client, kind) (rate(seam_gateway_client_tokens_total[1m])))", "{{client}} {{kind}}")],
         {"none": "0"}),
        ("timeseries", "Share of time that the router is locked",
         [("max by (node) (rate(seam_router_lock_held_seconds_total[1m]))", "{{node}}")], {"unit": "percentunit"}),
        ("timeseries", "Waits for the router",
         [(("sum by (node) (rate(seam_router_lock_wait_seconds_total[1m])) "
            "/ sum by (node) (rate(seam_router_lock_acquisitions_total[1m]))"), "{{node}} mean wait"),
          ("max by (node) (seam_router_longest_pause_seconds)", "{{node}} longest pause")], {"unit": "s"}),
        ("timeseries", "Queued requests", [("sum by (model) (seam_gateway_model_waiting)", "{{model}}")],
         {"none": NO_GATEWAY}),
        ("timeseries", "Requests that wait for KV memory", [("sum by (model) (seam_gateway_cache_waiting)", "{{model}}")],
         {"none": NO_GATEWAY}),
        ("timeseries", "Lifetime of cached prompts", [("min by (model) (seam_gateway_cache_lifetime_seconds)", "{{model}}")],
         {"unit": "s", "none": "no cache is full"}),
        ("timeseries", "Prefill of evicted tokens", [("max by (model) (seam_gateway_cache_recomputed_ratio)", "{{model}}")],
         {"unit": "percentunit", "none": NO_GATEWAY}),
        ("timeseries", "Requests by status", [("seam:gateway_requests:rate1m", "{{workload}} {{code}}")],
         {"unit": "reqps", "none": NO_GATEWAY}),
        ("timeseries", "Requests by serving mode and reason for not splitting",
         [("sum by (way, why) (rate(seam_gateway_requests_total[1m]))", "{{way}} {{why}}")],
         {"unit": "reqps", "none": NO_GATEWAY}),
        ("timeseries", "Time to first token by class, p99",
         [("histogram_quantile(0.99, sum by (workload, le) (rate(seam_gateway_first_token_seconds_bucket[1m])))", "{{workload}}")],
         {"unit": "s", "none": NO_GATEWAY}),
        ("timeseries", "Stages of the first token by class, mean",
         [(("sum by (workload, stage) (rate(seam_gateway_stage_seconds_sum[1m])) / on (workload) group_left "
           "max by (workload) (sum by (workload, stage) (rate(seam_gateway_stage_seconds_count[1m])))"),
           "{{workload}}: {{stage}}")],
         {"unit": "s", "none": NO_GATEWAY}),
        ("timeseries", "Stages of the first token by class, p99",
         [("histogram_quantile(0.99, sum by (workload, stage, le) (rate(seam_gateway_stage_seconds_bucket[1m])))",
           "{{workload}}: {{stage}}")],
         {"unit": "s", "none": NO_GATEWAY}),
        ("timeseries", "Request duration by class, p99",
         [("histogram_quantile(0.99, sum by (workload, le) (rate(seam_gateway_seconds_bucket[1m])))", "{{workload}}")],
         {"unit": "s", "none": NO_GATEWAY}),
        ("timeseries", "Demand, in engines", [("max by (model, role) (seam_gateway_demand)", "{{model}} {{role}}")],
         {"none": NO_GATEWAY}),
        ("timeseries", "Requests in flight", [("sum by (state) (seam_gateway_requests)", "{{state}}")], {"none": NO_GATEWAY}),
        ("timeseries", "Attempts that failed before a response began, per minute",
         [(news("reason", "seam_gateway_retries_total"), "{{reason}}")], {"none": "0"}),
        ("timeseries", "Moves of streams to other engines, per minute",
         [(news("cause, result", "seam_gateway_moves_total"), "{{cause}}: {{result}}")], {"none": "0"}),
        ("timeseries", "Broken responses and early client disconnects, per minute",
         [(news("reason", "seam_gateway_unfinished_total"), "{{reason}}")], {"none": "0"}),
        ("timeseries", "Requests that waited in the gateway, per minute",
         [(news("reason", "seam_gateway_waits_total"), "{{reason}}"),
          (news("node", "seam_gateway_deferred_total"), "cache, at {{node}}")], {"none": "0"}),
        ("timeseries", "Engines and pairs with wrong output", [("max by (action) (seam_gateway_wrong_output)", "{{action}}")],
         {"none": NO_GATEWAY}),
        ("timeseries", "Prompts of the output check, per minute",
         [(news("result", "seam_gateway_checks_total"), "{{result}}")], {"none": "0"}),
        ("timeseries", "Engines by state", [("max by (state) (seam_gateway_engines)", "{{state}}")],
         {"none": NO_GATEWAY}),
        ("timeseries", "Data-parallel ranks by routing state", [("max by (state) (seam_gateway_endpoints)", "{{state}}")],
         {"none": NO_GATEWAY}),
        ("timeseries", "Engines up by host (0 = one is dead, asleep or stuck)", [("max by (node, kind) (seam_engine_up)", "{{node}} {{kind}}")],
         {"max": 1, "none": "no agent polls an engine"}),
        ("timeseries", "Engines with a fault", [("max by (engine, fault) (seam_engine_fault)", "{{engine}}: {{fault}}")],
         {"max": 1, "none": "none"}),
        ("timeseries", "Models (1 = can be served)", [("min by (model) (seam_gateway_model_up)", "{{model}}")],
         {"max": 1, "none": NO_GATEWAY}),
        ("timeseries", "Discovered pods", [("max by (role, state) (seam_discovery_pods)", "{{role}} {{state}}")],
         {"none": "no discovery"}),
        ("timeseries", "Pod watch by gateway (1 = working)", [("min by (node) (seam_discovery_up)", "{{node}}")],
         {"max": 1, "none": "no discovery"}),
        ("timeseries", "Failed requests to the Kubernetes API server, per minute",
         [(news("reason", "seam_discovery_errors_total"), "{{reason}}")], {"none": "0"}),
    ]),
    ("Which path is bad, and whose fault is it?", [
        ("heatline", "Path severity", [("seam:path_severity:max", "{{node}} to {{peer}} {{rail}}")], {}),
        ("table", "Seconds since a path became gray or quarantined",
         [('time() - ALERTS_FOR_STATE{alertname=~"SeamPathGray|SeamPathQuarantined"}', "")], {"none": "no gray paths"}),
        ("timeseries", "Share of gray paths by source (100% points to that host)",
         [("seam:source_gray:ratio", "{{node}}")], {"unit": "percentunit", "max": 1}),
        ("timeseries", "Share of gray paths by destination (100% points to that host, less to the network)",
         [("seam:destination_gray:ratio", "{{peer}}")], {"unit": "percentunit", "max": 1}),
        ("timeseries", "Test transfers, copies and abandoned legs",
         [(news("result", "seam_gateway_transfer_tests_total"), "tests: {{result}}"),
          (news("result", "seam_gateway_abandoned_legs_total"), "abandoned legs: {{result}}"),
          (news("node", "seam_gateway_hedges_total"), "copies by {{node}}")], {"none": "0"}),
        ("timeseries", "Usual handover, and the smallest stall that a gateway would notice",
         [("max by (model) (seam_gateway_usual_handover_seconds)", "{{model}}: usual handover"),
          ("max by (model) (seam_gateway_least_visible_stall_seconds)", "{{model}}: smallest visible stall")],
         {"unit": "s", "none": "too few streamed handovers"}),
        ("timeseries", "Faulty NICs", [("max by (node, nic) (seam_nic_fault) > 0", "{{nic}} on {{node}}")],
         {"max": 1, "none": "no faulty NIC"}),
        ("timeseries", "Path gray failure score (GFS)", [("seam_path_gfs", "{{node}} {{source}} to {{peer}} {{rail}}")], {"max": 1}),
        ("timeseries", "Path latency, p99", [("seam_path_latency_p99_seconds", "{{node}} {{source}} to {{peer}} {{rail}}")],
         {"unit": "s"}),
        ("timeseries", "Path jitter", [("seam_path_jitter_seconds", "{{node}} {{source}} to {{peer}} {{rail}}")], {"unit": "s"}),
        ("timeseries", "Path drop ratio", [("seam_path_drop_ratio", "{{node}} {{source}} to {{peer}} {{rail}}")],
         {"unit": "percentunit"}),
        ("timeseries", "Path bandwidth, achieved / expected",
         [("seam_path_bandwidth_ratio", "{{node}} to {{peer}} {{rail}}")], {"unit": "percentunit", "none": "not measured"}),
        ("timeseries", "Path state transitions, per minute",
         [(news("from, to", "seam_state_transitions_total"), "{{from}} to {{to}}")], {"none": "0"}),
    ]),
    ("How did routing react?", [
        ("timeseries", "Decisions by class and outcome", [("seam:decisions:rate1m", "{{workload}} {{outcome}}")],
         {"unit": "reqps"}),
        ("timeseries", "Rejected candidates by class and reason",
         [("seam:rejections:rate1m", "{{workload}} {{code}}")], {"unit": "reqps", "none": "0"}),
        ("timeseries", "Share of a pool's paths that are excluded",
         [("max by (node, pool) (seam_excluded_fraction)", "{{pool}} for {{node}}")], {"unit": "percentunit", "max": 1}),
        ("timeseries", "Paths by state", [("sum by (state) (seam_paths)", "{{state}}")], {}),
        ("timeseries", "Route request duration including the lease, p99", [("seam:route_seconds:p99", "{{node}}")], {"unit": "s"}),
        ("timeseries", "Policy decision time, p99",
         [("histogram_quantile(0.99, sum by (node, le) (rate(seam_decision_seconds_bucket[1m])))", "{{node}}")], {"unit": "s"}),
    ]),
    ("How much capacity is left?", [
        ("timeseries", "Free sessions by pool", [("seam:headroom_sessions:max", "{{pool}}")], {}),
        ("timeseries", "Free KV bytes by pool", [("max by (pool) (seam_headroom_kv_bytes)", "{{pool}}")],
         {"unit": "bytes"}),
        ("timeseries", "Leased sessions by decode host", [("seam:sessions_used:sum", "{{node}}")], {}),
        ("timeseries", "Leases by state", [("sum by (state) (seam_leases)", "{{state}}")], {}),
        ("timeseries", "Lease requests by result",
         [("sum by (result) (rate(seam_lease_requests_total[1m]))", "{{result}}")], {"unit": "reqps"}),
        ("timeseries", "Time since a silent engine last reported",
         [("max by (node) (seam_engine_silent_seconds)", "{{node}}")], {"unit": "s", "none": "0"}),
        ("timeseries", "Drained hosts and engines", [("max by (host) (seam_drained)", "{{host}}")], {"max": 1, "none": "0"}),
        ("timeseries", "Crash recovery (1 = granting no leases)", [("max by (node) (seam_recovering)", "{{node}}")], {"max": 1}),
    ]),
    ("How are transfers and probes doing?", [
        ("timeseries", "Transfer attempt duration, p99", [("seam:transfer_seconds:p99", "{{node}}")], {"unit": "s"}),
        ("timeseries", "Transfer attempt duration, p50",
         [("histogram_quantile(0.5, sum by (node, le) (rate(seam_transfer_seconds_bucket[1m])))", "{{node}}")], {"unit": "s"}),
        ("timeseries", "Transfer attempts by result", [("sum by (result) (rate(seam_transfers_total[1m]))", "{{result}}")],
         {"unit": "reqps"}),
        ("timeseries", "Transfer throughput", [("sum by (direction) (rate(seam_transfer_bytes_total[1m]))", "{{direction}}")],
         {"unit": "Bps"}),
        ("timeseries", "Probe duration, p99",
         [("histogram_quantile(0.99, sum by (node, le) (rate(seam_probe_seconds_bucket[1m])))", "{{node}}")], {"unit": "s"}),
        ("timeseries", "Probes by result", [("sum by (result) (rate(seam_probes_total[1m]))", "{{result}}")], {"unit": "reqps"}),
        ("timeseries", "Bulk probe traffic",
         [("sum by (node) (rate(seam_bulk_probe_bytes_total[1m]))", "{{node}}")], {"unit": "Bps", "none": "0"}),
    ]),
    ("Can these numbers be trusted?", [
        ("timeseries", "Share of samples taken while the agent was scheduled late", [("max by (node) (seam_node_late_ratio)", "{{node}}")],
         {"unit": "percentunit", "max": 1}),
        ("timeseries", "Path states frozen (1 = agent is short of CPU time)", [("max by (node) (seam_node_frozen)", "{{node}}")], {"max": 1, "none": "0"}),
        ("timeseries", "Discarded samples by reason",
         [("sum by (node, reason) (rate(seam_samples_discarded_total[1m]))", "{{node}} {{reason}}")], {"none": "0"}),
        ("timeseries", "Age of the oldest gossip record", [("max by (node, kind) (seam_record_age_seconds)", "{{node}} {{kind}}")],
         {"unit": "s"}),
        ("timeseries", "Gossip records by kind", [("max by (kind) (seam_records)", "{{kind}}")], {}),
        ("timeseries", "Gossip traffic",
         [("sum by (direction, kind) (rate(seam_gossip_bytes_total[1m]))", "{{direction}} {{kind}}")], {"unit": "Bps"}),
        ("timeseries", "Messages and connections refused by the mesh and rails, per minute",
         [(news("node, reason", "seam_mesh_refused_total"), "mesh {{node}} {{reason}}"),
          (news("node, reason", "seam_rail_refused_total"), "rail {{node}} {{reason}}")], {"none": "0"}),
        ("timeseries", "RDMA device and port errors, per minute",
         [(news("node, rail, counter", "seam_rail_device_errors_total"), "{{node}} {{rail}} {{counter}}")],
         {"none": "0"}),
        ("timeseries", "Queue drops, per minute",
         [(news("node, queue", "seam_queue_dropped_total"), "{{node}} {{queue}}")], {"none": "0"}),
        ("timeseries", "Journal write rate", [("sum by (node) (rate(seam_journal_bytes_total[1m]))", "{{node}}")], {"unit": "Bps"}),
        ("timeseries", "Journal gaps", [("sum by (node) (seam_journal_gaps_total)", "{{node}}")], {}),
        ("timeseries", "Config reloads by result",
         [("sum by (node, result) (seam_config_reloads_total)", "{{node}} {{result}}")], {"none": "0"}),
        ("timeseries", "Agents by config hash", [("count by (config_hash) (seam_config_info)", "{{config_hash}}")], {}),
        ("timeseries", "Updates of paths beyond metrics.max_paths",
         [("sum by (node) (rate(seam_path_series_omitted_total[1m]))", "{{node}}")], {"none": "0"}),
    ]),
]

WIDTH = {"stat": 6, "timeseries": 12, "heatline": 12, "table": 12}
HEIGHT = {"stat": 4, "timeseries": 8, "heatline": 8, "table": 8}
SOURCE = {"type": "prometheus", "uid": "seam-prometheus"}
SEVERITY = [(None, "green"), (0.1, "blue"), (0.2, "yellow"), (0.55, "orange"), (0.8, "red")]


def panel(kind, title, queries, look):
    defaults = {"unit": look.get("unit", "short"), "min": 0}
    if "max" in look:
        defaults["max"] = look["max"]
    if "none" in look:
        defaults["noValue"] = look["none"]
    steps = SEVERITY if kind == "heatline" else [(None, "green"), (look["red"], "red")] if "red" in look else []
    if steps:
        defaults["thresholds"] = {"mode": "absolute", "steps": [{"value": at, "color": colour} for at, colour in steps]}
        defaults["color"] = {"mode": "thresholds"}
    at_once = kind in ("table", "stat")
    targets = [{"refId": "ABC"[number], "expr": text, "legendFormat": legend or "__auto", "instant": at_once,
                "range": not at_once, "format": "table" if kind == "table" else "time_series"}
               for number, (text, legend) in enumerate(queries)]
    return {"type": "state-timeline" if kind == "heatline" else kind, "title": title, "datasource": SOURCE,
            "fieldConfig": {"defaults": defaults, "overrides": []}, "targets": targets}


def dashboard():
    panels, y = [], 0
    for title, row in ROWS:
        panels.append({"type": "row", "title": title, "collapsed": False, "gridPos": {"x": 0, "y": y, "w": 24, "h": 1}})
        y, x, tallest = y + 1, 0, 0
        for kind, *rest in row:
            if x + WIDTH[kind] > 24:
                x, y, tallest = 0, y + tallest, 0
            panels.append({**panel(kind, *rest), "gridPos": {"x": x, "y": y, "w": WIDTH[kind], "h": HEIGHT[kind]}})
            x, tallest = x + WIDTH[kind], max(tallest, HEIGHT[kind])
        y += tallest
    for number, one in enumerate(panels, 1):
        one["id"] = number
    return {"uid": "seam", "title": "Seam", "tags": ["seam"], "schemaVersion": 39, "refresh": "5s",
            "time": {"from": "now-15m", "to": "now"}, "panels": panels}


if __name__ == "__main__":
    print(json.dumps(dashboard(), indent=1))
