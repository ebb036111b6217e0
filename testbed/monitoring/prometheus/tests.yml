# Unit tests for `promtool test rules`: every alert fires on its condition, and none fires on a healthy mesh.
rule_files: [rules.yml, alerts.yml]
evaluation_interval: 5s
group_eval_order: [seam-rules, seam-alerts]

tests:
  - name: no alert fires on a healthy mesh
    interval: 5s
    input_series:
      - {series: 'up{job="seam", node="p0"}', values: "1x60"}
      - {series: 'seam_path_severity{node="p0", peer="d0", pool="a", rail="r0"}', values: "0x60"}
      - {series: 'seam_node_gfs{node="p0", perspective="source"}', values: "0.05x60"}
      - {series: 'seam_headroom_sessions{node="p0", pool="a"}', values: "20x60"}
      - {series: 'seam_lease_requests_total{node="p0", result="granted"}', values: "0+10x60"}
      - {series: 'seam_transfers_total{node="p0", backend="quic", result="delivered"}', values: "0+10x60"}
      - {series: 'seam_transfers_total{node="p0", backend="quic", result="timed_out"}', values: "0x60"}
      - {series: 'seam_transfers_total{node="p0", backend="quic", result="cancelled"}', values: "0+1x60"}
      - {series: 'seam_transfers_total{node="p0", backend="quic", result="local"}', values: "0+1x60"}
      - {series: 'seam_record_age_seconds{node="p0", kind="load"}', values: "24x60"}
      - {series: 'seam_record_age_seconds{node="p0", kind="node"}', values: "120x60"}
      - {series: 'seam_record_age_seconds{node="p0", kind="paths"}', values: "58x60"}
      - {series: 'seam_members{node="p0", state="alive"}', values: "1x60"}
      - {series: 'seam_members{node="p0", state="suspect"}', values: "0x60"}
      - {series: 'seam_probes_total{node="p0", backend="quic", result="ok"}', values: "0+50x60"}
      - {series: 'seam_samples_discarded_total{node="p0", reason="late"}', values: "0+1x60"}
      - {series: 'seam_node_frozen{node="p0"}', values: "0x60"}
      - {series: 'seam_journal_gaps_total{node="p0"}', values: "0x60"}
      - {series: 'seam_queue_dropped_total{node="p0", queue="api_requests"}', values: "0x60"}
      - {series: 'seam_recovering{node="p0"}', values: "0x60"}
      - {series: 'seam_engine_up{node="p0", kind="vllm"}', values: "1x20 0x10 1x30"}
      - {series: 'seam_gateway_requests_total{node="p0", workload="interactive", code="200", way="split", why=""}', values: "0+50x60"}
      - {series: 'seam_gateway_requests_total{node="p0", workload="interactive", code="400", way="local", why="short"}', values: "0+50x60"}
      - {series: 'seam_gateway_unfinished_total{node="p0", workload="interactive", reason="left"}', values: "0+5x60"}
      - {series: 'seam_gateway_unfinished_total{node="p0", workload="interactive", reason="broken"}', values: "0x30 1x30"}
      - {series: 'seam_gateway_engines{node="p0", state="up"}', values: "2x60"}
      - {series: 'seam_gateway_engines{node="p0", state="dead"}', values: "0x60"}
      - {series: 'seam_decisions_total{node="p0", workload="interactive", outcome="admitted"}', values: "0+50x60"}
      - {series: 'seam_decisions_total{node="p0", workload="interactive", outcome="no_admissible_pool"}', values: "0+1x60"}
    promql_expr_test:
      - {expr: ALERTS, eval_time: 5m, exp_samples: []}

  - name: no alert fires when clusters that differ in cluster or namespace share host names
    interval: 15s
    input_series:
      - {series: 'up{job="seam", cluster="east", node="p0", role="prefill"}', values: "1x20"}
      - {series: 'up{job="seam", cluster="east", node="d0", role="decode"}', values: "1x20"}
      - {series: 'up{job="seam", cluster="west", node="p0", role="prefill"}', values: "1x20"}
      - {series: 'up{job="seam", namespace="blue", node="p0", role="prefill"}', values: "1x20"}
      - {series: 'up{job="seam", namespace="green", node="p0", role="prefill"}', values: "1x20"}
      - {series: 'seam_members{cluster="east", node="p0", state="alive"}', values: "2x20"}
      - {series: 'seam_members{cluster="east", node="d0", state="alive"}', values: "2x20"}
      - {series: 'seam_members{cluster="west", node="p0", state="alive"}', values: "1x20"}
      - {series: 'seam_members{namespace="blue", node="p0", state="alive"}', values: "1x20"}
      - {series: 'seam_members{namespace="green", node="p0", state="alive"}', values: "1x20"}
      - {series: 'seam_headroom_sessions{cluster="east", node="p0", pool="a"}', values: "20x20"}
      - {series: 'seam_headroom_sessions{cluster="west", node="p0", pool="a"}', values: "1x20"}
    promql_expr_test:
      - {expr: ALERTS, eval_time: 5m, exp_samples: []}

  - name: alerts name the failing cluster even when another is healthy
    interval: 15s
    input_series:
      - {series: 'up{job="seam", cluster="east", node="p0"}', values: "1x40"}
      - {series: 'up{job="seam", cluster="east", node="d0"}', values: "1x40"}
      - {series: 'up{job="seam", cluster="west", node="p0"}', values: "1x40"}
      - {series: 'up{job="seam", cluster="west", node="d0"}', values: "1x40"}
      - {series: 'seam_members{cluster="east", node="p0", state="alive"}', values: "2x40"}
      - {series: 'seam_members{cluster="west", node="p0", state="alive"}', values: "2x10 1x30"}
      - {series: 'seam_decisions_total{cluster="east", node="p0", workload="batch", outcome="admitted"}', values: "0+1000x40"}
      - {series: 'seam_decisions_total{cluster="west", node="p0", workload="batch", outcome="no_admissible_pool"}', values: "0+1x40"}
    alert_rule_test:
      - eval_time: 5m
        alertname: SeamMembersLost
        exp_alerts:
          - exp_labels: {severity: critical, cluster: west, node: p0}
            exp_annotations:
              summary: "p0 sees fewer live mesh members (1) than Prometheus can scrape"
              runbook: docs/alerts.md#seammemberslost
      - eval_time: 5m
        alertname: SeamNoPool
        exp_alerts:
          - exp_labels: {severity: critical, cluster: west, node: p0}
            exp_annotations: {summary: "p0: 100% of routing decisions find no admissible decode pool", runbook: docs/alerts.md#seamnopool}

  - name: decode hosts are scaled away, and their targets and pool series vanish
    interval: 15s
    input_series:
      - {series: 'up{job="seam", node="p0", role="prefill"}', values: "1x60"}
      - {series: 'up{job="seam", node="d0", role="decode"}', values: "1x39 stale"}
      - {series: 'seam_members{node="p0", state="alive"}', values: "2x39 1x20"}
      - {series: 'seam_headroom_sessions{node="p0", pool="a"}', values: "20x39 stale"}
      - {series: 'seam_decisions_total{node="p0", workload="interactive", outcome="admitted"}', values: "0+100x39 3900x20"}
      - {series: 'seam_decisions_total{node="p0", workload="interactive", outcome="no_admissible_pool"}', values: "_x40 100+100x19"}
    promql_expr_test:
      - {expr: ALERTS, eval_time: 9m45s, exp_samples: []}
    alert_rule_test:
      - eval_time: 10m45s
        alertname: SeamNoPool
        exp_alerts:
          - exp_labels: {severity: critical, node: p0}
            exp_annotations: {summary: "p0: 20% of routing decisions find no admissible decode pool", runbook: docs/alerts.md#seamnopool}
      - eval_time: 12m
        alertname: SeamAgentsGone
        exp_alerts:
          - exp_labels: {severity: critical, role: decode}
            exp_annotations: {summary: "no decode agent is among the scrape targets", runbook: docs/alerts.md#seamagentsgone}
      - eval_time: 12m
        alertname: SeamHeadroomNearlyGone
        exp_alerts:
          - exp_labels: {severity: warning, pool: a}
            exp_annotations: {summary: "pool a is nearly out of capacity (free sessions: 0)", runbook: docs/alerts.md#seamheadroomnearlygone}

  - name: SeamNoPool when every decode host refuses the lease
    interval: 15s
    input_series:
      - {series: 'seam_decisions_total{node="p0", workload="batch", outcome="admitted"}', values: "0+8x40"}
      - {series: 'seam_decisions_total{node="p0", workload="batch", outcome="no_admissible_pool"}', values: "0+1x40"}
      - {series: 'seam_lease_requests_total{node="p0", result="sessions"}', values: "0+8x40"}
    alert_rule_test:
      - {eval_time: 30s, alertname: SeamNoPool, exp_alerts: []}
      - eval_time: 5m
        alertname: SeamNoPool
        exp_alerts:
          - exp_labels: {severity: critical, node: p0}
            exp_annotations: {summary: "p0: 11.11% of routing decisions find no admissible decode pool", runbook: docs/alerts.md#seamnopool}
      - eval_time: 5m
        alertname: SeamLeaseRefusalsRising
        exp_alerts:
          - exp_labels: {severity: warning, node: p0}
            exp_annotations:
              summary: "p0: 100% of lease requests are refused"
              runbook: docs/alerts.md#seamleaserefusalsrising

  - name: no SeamNoPool for the decisions of a gateway
    interval: 15s
    input_series:
      - {series: 'seam_decisions_total{node="g0", workload="batch", outcome="no_admissible_pool"}', values: "0+8x40"}
      - {series: 'seam_decision_seconds_count{node="g0"}', values: "0x40"}
    alert_rule_test:
      - {eval_time: 5m, alertname: SeamNoPool, exp_alerts: []}

  - name: SeamAgentsGone when a whole cluster is gone
    interval: 15s
    input_series:
      - {series: 'up{job="seam", cluster="east", node="p0"}', values: "1x8 stale"}
      - {series: 'up{job="seam", cluster="west", node="p0"}', values: "1x40"}
    alert_rule_test:
      - {eval_time: 2m, alertname: SeamAgentsGone, exp_alerts: []}
      - eval_time: 4m
        alertname: SeamAgentsGone
        exp_alerts:
          - exp_labels: {severity: critical, cluster: east}
            exp_annotations: {summary: "no agent is among the scrape targets", runbook: docs/alerts.md#seamagentsgone}

  - name: SeamAgentsGone when no agent was ever scraped
    interval: 15s
    input_series:
      - {series: 'up{job="other"}', values: "1x8"}
    alert_rule_test:
      - eval_time: 2m
        alertname: SeamAgentsGone
        exp_alerts:
          - exp_labels: {severity: critical}
            exp_annotations: {summary: "no agent is among the scrape targets", runbook: docs/alerts.md#seamagentsgone}

  - name: SeamAgentDown when the agent's other series are gone
    interval: 5s
    input_series:
      - {series: 'up{job="seam", node="d3"}', values: "1x5 0x20"}
      - {series: 'seam_members{node="d3", state="alive"}', values: "1x5 stale"}
      - {series: 'seam_engine_up{node="d3", kind="vllm"}', values: "1x5 stale"}
    alert_rule_test:
      - {eval_time: 50s, alertname: SeamAgentDown, exp_alerts: []}
      - eval_time: 70s
        alertname: SeamAgentDown
        exp_alerts:
          - exp_labels: {severity: critical, job: seam, node: d3}
            exp_annotations: {summary: "d3: agent scrape failed", runbook: docs/alerts.md#seamagentdown}

  - name: SeamPathGray, then SeamPathQuarantined
    interval: 5s
    input_series:
      - {series: 'seam_path_severity{node="p0", peer="d1", pool="a", rail="r0", backend="quic"}', values: "0x2 0.2x10 1x10"}
    alert_rule_test:
      - {eval_time: 30s, alertname: SeamPathGray, exp_alerts: []}
      - eval_time: 55s
        alertname: SeamPathGray
        exp_alerts:
          - exp_labels: {severity: warning, source: p0, peer: d1, rail: r0}
            exp_annotations:
              summary: "the path from p0 to d1 on rail r0 is gray"
              runbook: docs/alerts.md#seampathgray
      - {eval_time: 100s, alertname: SeamPathGray, exp_alerts: []}
      - eval_time: 100s
        alertname: SeamPathQuarantined
        exp_alerts:
          - exp_labels: {severity: critical, source: p0, peer: d1, rail: r0}
            exp_annotations:
              summary: "the path from p0 to d1 on rail r0 is quarantined or about to be"
              runbook: docs/alerts.md#seampathquarantined

  - name: SeamNodeGfsHigh
    interval: 5s
    input_series:
      - {series: 'seam_node_gfs{node="d1", perspective="destination"}', values: "0.1x2 0.45x10"}
    alert_rule_test:
      - {eval_time: 30s, alertname: SeamNodeGfsHigh, exp_alerts: []}
      - eval_time: 60s
        alertname: SeamNodeGfsHigh
        exp_alerts:
          - exp_labels: {severity: warning, host: d1, perspective: destination}
            exp_annotations: {summary: "d1: incoming paths are degraded (gray failure score 0.45)", runbook: docs/alerts.md#seamnodegfshigh}

  - name: a gateway's series name the engines that have no agents, within a minute
    interval: 5s
    input_series:
      - {series: 'seam_node_gfs{node="g0", engine="p0", perspective="source"}', values: "0x1 0.525x10"}
      - {series: 'seam_path_severity{node="g0", source="p0", peer="d0"}', values: "0x1 0.55x10"}
    alert_rule_test:
      - {eval_time: 60s, alertname: SeamNodeGfsHigh, exp_alerts: []}
      - eval_time: 60s
        alertname: SeamPathGray
        exp_alerts:
          - exp_labels: {severity: warning, source: p0, peer: d0}
            exp_annotations: {summary: "the path from p0 to d0 is gray", runbook: docs/alerts.md#seampathgray}

  - name: a host's fault raises one alert, however many gateways and senders see it
    interval: 15s
    input_series:
      - {series: 'up{job="seam", node="g0"}', values: "1x12"}
      - {series: 'seam_path_severity{node="g0", source="p0", peer="d0"}', values: "0x12"}
      - {series: 'seam_path_severity{node="g0", source="p0", peer="d1"}', values: "0.55x12"}
      - {series: 'seam_path_severity{node="g0", source="p1", peer="d0"}', values: "0x12"}
      - {series: 'seam_path_severity{node="g0", source="p1", peer="d1"}', values: "0.55x12"}
      - {series: 'seam_path_severity{node="g1", source="p0", peer="d0"}', values: "0x12"}
      - {series: 'seam_path_severity{node="g1", source="p0", peer="d1"}', values: "0.55x12"}
      - {series: 'seam_path_severity{node="g1", source="p1", peer="d0"}', values: "0x12"}
      - {series: 'seam_path_severity{node="g1", source="p1", peer="d1"}', values: "0.55x12"}
      - {series: 'seam_node_gfs{node="g0", engine="d1", perspective="destination"}', values: "0.5x12"}
      - {series: 'seam_engine_fault{node="g0", engine="d2", fault="down"}', values: "1x12"}
      - {series: 'seam_node_gfs{node="g1", engine="d1", perspective="destination"}', values: "0.5x12"}
      - {series: 'seam_engine_fault{node="g1", engine="d2", fault="down"}', values: "1x12"}
    promql_expr_test:
      - expr: count by (alertname, source, peer, engine) (ALERTS{alertstate="firing"})
        eval_time: 3m
        exp_samples:
          - {labels: '{alertname="SeamPathGray", peer="d1"}', value: 1}
          - {labels: '{alertname="SeamEngineDown", engine="d2"}', value: 1}

  - name: a gray host hides no quarantined path
    interval: 15s
    input_series:
      - {series: 'up{job="seam", node="p0"}', values: "1x4"}
      - {series: 'seam_path_severity{node="p0", peer="d1"}', values: "1x4"}
      - {series: 'seam_path_severity{node="p1", peer="d1"}', values: "0.2x4"}
    promql_expr_test:
      - expr: count by (alertname, source, peer) (ALERTS{alertstate="firing"})
        eval_time: 1m
        exp_samples:
          - {labels: '{alertname="SeamPathGray", peer="d1"}', value: 1}
          - {labels: '{alertname="SeamPathQuarantined", source="p0", peer="d1"}', value: 1}

  - name: a fault of a whole rail raises one alert, and hides no fault on another rail
    interval: 15s
    input_series:
      - {series: 'seam_path_severity{node="p0", peer="d0", rail="a"}', values: "0.2x4"}
      - {series: 'seam_path_severity{node="p0", peer="d1", rail="a"}', values: "0.2x4"}
      - {series: 'seam_path_severity{node="p1", peer="d0", rail="a"}', values: "0x4"}
      - {series: 'seam_path_severity{node="p1", peer="d1", rail="a"}', values: "0x4"}
      - {series: 'seam_path_severity{node="p0", peer="d0", rail="b"}', values: "1x4"}
      - {series: 'seam_path_severity{node="p0", peer="d1", rail="b"}', values: "1x4"}
      - {series: 'seam_path_severity{node="p1", peer="d0", rail="b"}', values: "1x4"}
      - {series: 'seam_path_severity{node="p1", peer="d1", rail="b"}', values: "1x4"}
    alert_rule_test:
      - eval_time: 1m
        alertname: SeamPathQuarantined
        exp_alerts:
          - exp_labels: {severity: critical, rail: b}
            exp_annotations: {summary: "the network on rail b is quarantined or about to be", runbook: docs/alerts.md#seampathquarantined}
      - eval_time: 1m
        alertname: SeamPathGray
        exp_alerts:
          - exp_labels: {severity: warning, source: p0, rail: a}
            exp_annotations: {summary: "the network from p0 on rail a is gray", runbook: docs/alerts.md#seampathgray}

  - name: SeamHeadroomNearlyGone uses the highest headroom that any agent reports
    interval: 5s
    input_series:
      - {series: 'seam_headroom_sessions{node="p0", pool="a"}', values: "30x2 3x10"}
      - {series: 'seam_headroom_sessions{node="d0", pool="a"}', values: "15x2 1x10"}
    alert_rule_test:
      - {eval_time: 30s, alertname: SeamHeadroomNearlyGone, exp_alerts: []}
      - eval_time: 60s
        alertname: SeamHeadroomNearlyGone
        exp_alerts:
          - exp_labels: {severity: warning, pool: a}
            exp_annotations: {summary: "pool a is nearly out of capacity (free sessions: 3)", runbook: docs/alerts.md#seamheadroomnearlygone}

  - name: SeamLeaseRefusalsRising
    interval: 5s
    input_series:
      - {series: 'seam_lease_requests_total{node="p0", result="granted"}', values: "0+4x30"}
      - {series: 'seam_lease_requests_total{node="p0", result="sessions"}', values: "0+1x30"}
    alert_rule_test:
      - {eval_time: 30s, alertname: SeamLeaseRefusalsRising, exp_alerts: []}
      - eval_time: 2m
        alertname: SeamLeaseRefusalsRising
        exp_alerts:
          - exp_labels: {severity: warning, node: p0}
            exp_annotations:
              summary: "p0: 20% of lease requests are refused"
              runbook: docs/alerts.md#seamleaserefusalsrising

  - name: SeamTransferFailures
    interval: 5s
    input_series:
      - {series: 'seam_transfers_total{node="p0", backend="quic", result="delivered"}', values: "0+9x30"}
      - {series: 'seam_transfers_total{node="p0", backend="quic", result="timed_out"}', values: "0+1x30"}
    alert_rule_test:
      - {eval_time: 15s, alertname: SeamTransferFailures, exp_alerts: []}
      - eval_time: 2m
        alertname: SeamTransferFailures
        exp_alerts:
          - exp_labels: {severity: critical, node: p0}
            exp_annotations:
              summary: "p0: 10% of transfer attempts failed"
              runbook: docs/alerts.md#seamtransferfailures

  - name: SeamTransferFailures and SeamLeaseRefusalsRising on the first burst of a new series
    interval: 15s
    input_series:
      - {series: 'seam_transfers_total{node="p0", backend="quic", result="delivered"}', values: "0+96x30"}
      - {series: 'seam_transfers_total{node="p0", backend="quic", result="timed_out"}', values: "_x9 16x30"}
      - {series: 'seam_lease_requests_total{node="p0", result="granted"}', values: "0+15x30"}
      - {series: 'seam_lease_requests_total{node="p0", result="unreachable"}', values: "_x9 20x30"}
    alert_rule_test:
      - {eval_time: 2m, alertname: SeamTransferFailures, exp_alerts: []}
      - {eval_time: 2m, alertname: SeamLeaseRefusalsRising, exp_alerts: []}
      - eval_time: 175s
        alertname: SeamTransferFailures
        exp_alerts:
          - exp_labels: {severity: critical, node: p0}
            exp_annotations:
              summary: "p0: 4% of transfer attempts failed"
              runbook: docs/alerts.md#seamtransferfailures
      - eval_time: 175s
        alertname: SeamLeaseRefusalsRising
        exp_alerts:
          - exp_labels: {severity: warning, node: p0}
            exp_annotations:
              summary: "p0: 25% of lease requests are refused"
              runbook: docs/alerts.md#seamleaserefusalsrising
      - {eval_time: 4m, alertname: SeamTransferFailures, exp_alerts: []}
      - {eval_time: 4m, alertname: SeamLeaseRefusalsRising, exp_alerts: []}

  - name: SeamRecordsStale on one scrape of a load record that expires 5 s later, and on a node record
    interval: 15s
    input_series:
      - {series: 'seam_record_age_seconds{node="p0", kind="load"}', values: "10+15x3 0x20"}
      - {series: 'seam_record_age_seconds{node="p0", kind="node"}', values: "10+15x3 0x20"}
      - {series: 'seam_record_age_seconds{node="p1", kind="load"}', values: "24x20"}
      - {series: 'seam_record_age_seconds{node="p1", kind="node"}', values: "165+15x8 0x20"}
    alert_rule_test:
      - {eval_time: 30s, alertname: SeamRecordsStale, exp_alerts: []}
      - eval_time: 45s
        alertname: SeamRecordsStale
        exp_alerts:
          - exp_labels: {severity: warning, node: p0, kind: load}
            exp_annotations: {summary: "p0: oldest load gossip record is stale (55 s old)", runbook: docs/alerts.md#seamrecordsstale}
          - exp_labels: {severity: warning, node: p1, kind: node}
            exp_annotations: {summary: "p1: oldest node gossip record is stale (210 s old)", runbook: docs/alerts.md#seamrecordsstale}
      - eval_time: 2m
        alertname: SeamRecordsStale
        exp_alerts:
          - exp_labels: {severity: warning, node: p1, kind: node}
            exp_annotations: {summary: "p1: oldest node gossip record is stale (285 s old)", runbook: docs/alerts.md#seamrecordsstale}
      - {eval_time: 4m, alertname: SeamRecordsStale, exp_alerts: []}

  - name: SeamMembersSuspected on a single scrape
    interval: 15s
    input_series:
      - {series: 'seam_members{node="p0", state="suspect"}', values: "0x3 1 0x20"}
    alert_rule_test:
      - {eval_time: 45s, alertname: SeamMembersSuspected, exp_alerts: []}
      - eval_time: 90s
        alertname: SeamMembersSuspected
        exp_alerts:
          - exp_labels: {severity: warning, node: p0}
            exp_annotations: {summary: "p0: mesh members failed a membership probe in the last minute (suspected: 1)", runbook: docs/alerts.md#seammemberssuspected}
      - {eval_time: 150s, alertname: SeamMembersSuspected, exp_alerts: []}

  - name: SeamMembersLost
    interval: 5s
    input_series:
      - {series: 'up{job="seam", node="p0"}', values: "1x20"}
      - {series: 'up{job="seam", node="d0"}', values: "1x20"}
      - {series: 'seam_members{node="p0", state="alive"}', values: "2x3 1x17"}
    alert_rule_test:
      - {eval_time: 30s, alertname: SeamMembersLost, exp_alerts: []}
      - eval_time: 60s
        alertname: SeamMembersLost
        exp_alerts:
          - exp_labels: {severity: critical, node: p0}
            exp_annotations:
              summary: "p0 sees fewer live mesh members (1) than Prometheus can scrape"
              runbook: docs/alerts.md#seammemberslost

  - name: SeamMembersLost does not fire for an agent that is down
    interval: 5s
    input_series:
      - {series: 'up{job="seam", node="p0"}', values: "1x30"}
      - {series: 'up{job="seam", node="d0"}', values: "1x30"}
      - {series: 'up{job="seam", node="d1"}', values: "1x3 0x27"}
      - {series: 'seam_members{node="p0", state="alive"}', values: "3x4 2x26"}
      - {series: 'seam_members{node="d0", state="alive"}', values: "3x4 2x26"}
    alert_rule_test:
      - {eval_time: 60s, alertname: SeamMembersLost, exp_alerts: []}
      - {eval_time: 120s, alertname: SeamMembersLost, exp_alerts: []}

  - name: SeamSamplesDiscarded
    interval: 5s
    input_series:
      - {series: 'seam_probes_total{node="p0", backend="quic", result="ok"}', values: "0+10x30"}
      - {series: 'seam_samples_discarded_total{node="p0", reason="late"}', values: "0+5x30"}
    alert_rule_test:
      - {eval_time: 20s, alertname: SeamSamplesDiscarded, exp_alerts: []}
      - eval_time: 2m
        alertname: SeamSamplesDiscarded
        exp_alerts:
          - exp_labels: {severity: warning, node: p0}
            exp_annotations: {summary: "p0 discards 50% of its path samples", runbook: docs/alerts.md#seamsamplesdiscarded}

  - name: SeamNodeFrozen
    interval: 5s
    input_series:
      - {series: 'seam_node_frozen{node="p0"}', values: "0x1 1x10"}
    alert_rule_test:
      - {eval_time: 20s, alertname: SeamNodeFrozen, exp_alerts: []}
      - eval_time: 30s
        alertname: SeamNodeFrozen
        exp_alerts:
          - exp_labels: {severity: critical, node: p0}
            exp_annotations: {summary: "p0: agent is too short of CPU time to measure paths; path states are frozen", runbook: docs/alerts.md#seamnodefrozen}

  - name: SeamJournalGaps, SeamQueueDropped
    interval: 5s
    input_series:
      - {series: 'seam_journal_gaps_total{node="p1"}', values: "0x3 1x100"}
      - {series: 'seam_queue_dropped_total{node="p1", queue="journal"}', values: "_x4 50x100"}
      - {series: 'seam_queue_dropped_total{node="p1", queue="policy"}', values: "_x4 7x100"}
      - {series: 'seam_queue_dropped_total{node="p0", queue="journal"}', values: "_x4 50x100"}
    alert_rule_test:
      - {eval_time: 10s, alertname: SeamJournalGaps, exp_alerts: []}
      - {eval_time: 10s, alertname: SeamQueueDropped, exp_alerts: []}
      - eval_time: 30s
        alertname: SeamJournalGaps
        exp_alerts:
          - exp_labels: {severity: warning, node: p1}
            exp_annotations: {summary: "p1: journal entries were dropped", runbook: docs/alerts.md#seamjournalgaps}
          - exp_labels: {severity: warning, node: p0}
            exp_annotations: {summary: "p0: journal entries were dropped", runbook: docs/alerts.md#seamjournalgaps}
      - eval_time: 30s
        alertname: SeamQueueDropped
        exp_alerts:
          - exp_labels: {severity: warning, node: p1, queue: policy}
            exp_annotations: {summary: "p1: queue policy dropped or rejected work", runbook: docs/alerts.md#seamqueuedropped}
      - {eval_time: 6m, alertname: SeamJournalGaps, exp_alerts: []}
      - {eval_time: 6m, alertname: SeamQueueDropped, exp_alerts: []}

  - name: a counter that is unchanged after a scrape gap fires no alert
    interval: 5s
    input_series:
      - {series: 'seam_queue_dropped_total{node="p1", queue="policy"}', values: "7x72 stale _x10 7x100"}
    alert_rule_test:
      - {eval_time: 6m, alertname: SeamQueueDropped, exp_alerts: []}
      - {eval_time: 8m, alertname: SeamQueueDropped, exp_alerts: []}
      - {eval_time: 11m30s, alertname: SeamQueueDropped, exp_alerts: []}

  - name: increments after an agent restart count as new, after a short or a long gap
    interval: 5s
    input_series:
      - {series: 'seam_queue_dropped_total{node="p1", queue="policy"}', values: "7x72 stale _x50 3x150"}
      - {series: 'seam_queue_dropped_total{node="p2", queue="policy"}', values: "7x72 stale _x80 3x150"}
    alert_rule_test:
      - {eval_time: 10m, alertname: SeamQueueDropped, exp_alerts: []}
      - eval_time: 10m40s
        alertname: SeamQueueDropped
        exp_alerts:
          - exp_labels: {severity: warning, node: p1, queue: policy}
            exp_annotations: {summary: "p1: queue policy dropped or rejected work", runbook: docs/alerts.md#seamqueuedropped}
      - eval_time: 17m20s
        alertname: SeamQueueDropped
        exp_alerts:
          - exp_labels: {severity: warning, node: p2, queue: policy}
            exp_annotations: {summary: "p2: queue policy dropped or rejected work", runbook: docs/alerts.md#seamqueuedropped}
      - {eval_time: 19m, alertname: SeamQueueDropped, exp_alerts: []}

  - name: SeamRecovering
    interval: 5s
    input_series:
      - {series: 'seam_recovering{node="d1"}', values: "1x30"}
    alert_rule_test:
      - {eval_time: 60s, alertname: SeamRecovering, exp_alerts: []}
      - eval_time: 130s
        alertname: SeamRecovering
        exp_alerts:
          - exp_labels: {severity: warning, node: d1}
            exp_annotations: {summary: "d1 is recovering from a crash and grants no leases", runbook: docs/alerts.md#seamrecovering}

  - name: SeamNicFault
    interval: 15s
    input_series:
      - {series: 'seam_nic_fault{node="d0", nic="mlx5_0"}', values: "0x2 1 0x16"}
      - {series: 'seam_nic_fault{node="d0", nic="mlx5_3"}', values: "0x2 1x17"}
    alert_rule_test:
      - {eval_time: 1m, alertname: SeamNicFault, exp_alerts: []}
      - eval_time: 3m
        alertname: SeamNicFault
        exp_alerts:
          - exp_labels: {severity: warning, node: d0, nic: mlx5_3}
            exp_annotations: {summary: "mlx5_3 on d0 is down, slow, flapping or lossy", runbook: docs/alerts.md#seamnicfault}

  # The paths into d0 are gray from the start, and quarantined from minute 5.
  - name: a faulty NIC and the paths that it explains raise one alert
    interval: 1m
    input_series:
      - {series: 'up{job="seam", node="p0"}', values: "1x10"}
      - {series: 'seam_nic_fault{node="d0", nic="mlx5_0", kv="true"}', values: "1x10"}
      - {series: 'seam_node_gfs{node="d0", perspective="destination"}', values: "0.5x10"}
      - {series: 'seam_path_severity{node="p0", peer="d0", pool="a", rail="r0"}', values: "0.55x4 1x5"}
      - {series: 'seam_path_severity{node="p1", peer="d0", pool="a", rail="r0"}', values: "0.55x4 1x5"}
    promql_expr_test:
      - expr: count by (alertname, cluster) (max_over_time(ALERTS[4m]))
        eval_time: 4m
        exp_samples:
          # The alert was pending, and then firing.
          - {labels: '{alertname="SeamNicFault"}', value: 2}
      - expr: count by (alertname, cluster) (ALERTS)
        eval_time: 8m
        exp_samples:
          - {labels: '{alertname="SeamPathQuarantined"}', value: 1}

  - name: a faulty NIC hides no path that it cannot explain
    interval: 1m
    input_series:
      - {series: 'up{job="seam", node="p0"}', values: "1x10"}
      - {series: 'seam_nic_fault{node="d0", nic="eth0", kv="false"}', values: "1x10"}
      - {series: 'seam_nic_fault{node="d1", nic="mlx5_0", kv="true"}', values: "1x10"}
      - {series: 'seam_path_severity{node="p0", peer="d0", pool="a", rail="r0"}', values: "0.55x10"}
    promql_expr_test:
      - expr: count by (alertname, cluster) (ALERTS{alertstate="firing"})
        eval_time: 4m
        exp_samples:
          - {labels: '{alertname="SeamNicFault"}', value: 2}
          - {labels: '{alertname="SeamPathGray"}', value: 1}

  - name: requests that cannot be judged do not hide the misses of streams
    interval: 1m
    input_series:
      - {series: 'seam_gateway_target_share{node="g0", workload="chat"}', values: "0.99x20"}
      - {series: 'seam_gateway_targets_total{node="g0", workload="chat", target="ttft", result="met"}', values: "0+92x20"}
      - {series: 'seam_gateway_targets_total{node="g0", workload="chat", target="ttft", result="missed"}', values: "0+8x20"}
      - {series: 'seam_gateway_targets_total{node="g0", workload="chat", target="ttft", result="unjudged", streamed="false"}', values: "0+900x20"}
    alert_rule_test:
      - eval_time: 15m
        alertname: SeamTargetMissed
        exp_alerts:
          - exp_labels: {severity: warning, workload: chat, target: ttft}
            exp_annotations: {summary: "8% of the class chat miss its ttft_target", runbook: docs/alerts.md#seamtargetmissed}

  - name: SeamEngineSilent
    interval: 15s
    input_series:
      - {series: 'seam_engine_silent_seconds{node="d0"}', values: "0x20"}
      - {series: 'seam_engine_silent_seconds{node="d1"}', values: "0x2 15+15x17"}
    alert_rule_test:
      - {eval_time: 1m, alertname: SeamEngineSilent, exp_alerts: []}
      - eval_time: 3m
        alertname: SeamEngineSilent
        exp_alerts:
          - exp_labels: {severity: warning, node: d1}
            exp_annotations: {summary: "d1: engine has stopped reporting its load", runbook: docs/alerts.md#seamenginesilent}

  - name: SeamEngineDown
    interval: 15s
    input_series:
      - {series: 'seam_engine_fault{node="d1", engine="d1", fault="down"}', values: "_x3 1x20"}
    alert_rule_test:
      - {eval_time: 2m, alertname: SeamEngineDown, exp_alerts: []}
      - eval_time: 3m
        alertname: SeamEngineDown
        exp_alerts:
          - exp_labels: {severity: warning, engine: d1}
            exp_annotations: {summary: "engine d1 is dead, asleep or stuck", runbook: docs/alerts.md#seamenginedown}

  - name: SeamGatewayFailures
    interval: 15s
    input_series:
      - {series: 'seam_gateway_requests_total{node="p0", workload="interactive", code="200", way="split", why=""}', values: "0+96x40"}
      - {series: 'seam_gateway_requests_total{node="p0", workload="interactive", code="503", way="", why=""}', values: "_x9 44x40"}
    alert_rule_test:
      - {eval_time: 2m, alertname: SeamGatewayFailures, exp_alerts: []}
      - eval_time: 175s
        alertname: SeamGatewayFailures
        exp_alerts:
          - exp_labels: {severity: critical, node: p0}
            exp_annotations:
              summary: "p0: 4% of gateway requests failed with a 5xx"
              runbook: docs/alerts.md#seamgatewayfailures
      - {eval_time: 8m, alertname: SeamGatewayFailures, exp_alerts: []}

  - name: SeamGatewayFailures when a new gateway gets one request a minute and all fail
    interval: 15s
    input_series:
      - {series: 'seam_gateway_requests_total{node="p0", workload="batch", code="502", way="whole", why=""}', values: "_x4 1x3 2x3 3x3 4x3 5x3 6x30"}
    alert_rule_test:
      - {eval_time: 1m, alertname: SeamGatewayFailures, exp_alerts: []}
      - eval_time: 4m
        alertname: SeamGatewayFailures
        exp_alerts:
          - exp_labels: {severity: critical, node: p0}
            exp_annotations:
              summary: "p0: 100% of gateway requests failed with a 5xx"
              runbook: docs/alerts.md#seamgatewayfailures

  - name: SeamGatewayNoEngine when all engines are dead, stuck or gone
    interval: 15s
    input_series:
      - {series: 'seam_gateway_engines{node="g0", state="up"}', values: "3x4 0x20"}
      - {series: 'seam_gateway_engines{node="g0", state="dead"}', values: "0x4 1x20"}
      - {series: 'seam_gateway_engines{node="g0", state="stuck"}', values: "0x4 1x20"}
    alert_rule_test:
      - {eval_time: 1m, alertname: SeamGatewayNoEngine, exp_alerts: []}
      - eval_time: 2m
        alertname: SeamGatewayNoEngine
        exp_alerts:
          - exp_labels: {severity: critical, node: g0}
            exp_annotations:
              summary: "g0: gateway has no available engine"
              runbook: docs/alerts.md#seamgatewaynoengine

  - name: SeamWrongOutput while the output check has a finding
    interval: 15s
    input_series:
      - {series: 'seam_gateway_wrong_output{node="g0", action="excluded"}', values: "0x4 1x4 0x8"}
      - {series: 'seam_gateway_wrong_output{node="g0", action="reported"}', values: "0x20"}
    alert_rule_test:
      - {eval_time: 1m, alertname: SeamWrongOutput, exp_alerts: []}
      - eval_time: 2m
        alertname: SeamWrongOutput
        exp_alerts:
          - exp_labels: {severity: critical, action: excluded}
            exp_annotations:
              summary: "an engine or pair gives wrong output (excluded)"
              runbook: docs/alerts.md#seamwrongoutput
      - {eval_time: 4m, alertname: SeamWrongOutput, exp_alerts: []}

  - name: SeamGatewayBroken when engines die mid-response
    interval: 15s
    input_series:
      - {series: 'seam_gateway_requests_total{node="p0", workload="batch", code="200", way="split", why=""}', values: "0+10x40"}
      - {series: 'seam_gateway_unfinished_total{node="p0", workload="batch", reason="broken"}', values: "_x8 20x40"}
    alert_rule_test:
      - {eval_time: 1m45s, alertname: SeamGatewayBroken, exp_alerts: []}
      - eval_time: 5m
        alertname: SeamGatewayBroken
        exp_alerts:
          - exp_labels: {severity: critical, node: p0}
            exp_annotations:
              summary: "p0: 10% of gateway responses were cut off midway"
              runbook: docs/alerts.md#seamgatewaybroken
      - {eval_time: 9m, alertname: SeamGatewayBroken, exp_alerts: []}

  - name: SeamGatewaySilent when a gateway has never responded, or has stopped responding
    interval: 15s
    input_series:
      - {series: 'seam_gateway_unfinished_total{node="g0", workload="batch", reason="left"}', values: "_x4 1+1x40"}
      - {series: 'seam_gateway_unfinished_total{node="g1", workload="batch", reason="left"}', values: "0+1x60"}
      - {series: 'seam_gateway_requests_total{node="g1", workload="batch", code="200", way="split", why=""}', values: "0+9x20 180x40"}
    alert_rule_test:
      - {eval_time: 1m, alertname: SeamGatewaySilent, exp_alerts: []}
      - eval_time: 5m
        alertname: SeamGatewaySilent
        exp_alerts:
          - exp_labels: {severity: critical, node: g0}
            exp_annotations:
              summary: "g0: more clients disconnect before a response starts than receive one"
              runbook: docs/alerts.md#seamgatewaysilent
      - eval_time: 10m
        alertname: SeamGatewaySilent
        exp_alerts:
          - exp_labels: {severity: critical, node: g0}
            exp_annotations:
              summary: "g0: more clients disconnect before a response starts than receive one"
              runbook: docs/alerts.md#seamgatewaysilent
          - exp_labels: {severity: critical, node: g1}
            exp_annotations:
              summary: "g1: more clients disconnect before a response starts than receive one"
              runbook: docs/alerts.md#seamgatewaysilent

  # The host is drained from minute 3 to 14, and off from 5 to 8. Its partner still exports a severity, as 0.6 does.
  - name: a fault alerts before and after its drain, and never during it
    interval: 1m
    input_series:
      - {series: 'up{job="seam", node="p0"}', values: "1x17"}
      - {series: 'up{job="seam", node="d1"}', values: "1x4 0x2 1x9"}
      - {series: 'seam_drained{node="p0", host="d1", state="alive"}', values: "_x3 1 1 stale _x2 1x5 stale"}
      - {series: 'seam_drained{node="p0", host="d1", state="absent"}', values: "_x5 1x2 stale"}
      - {series: 'seam_members{node="p0", state="alive"}', values: "2x4 1x2 2x9"}
      - {series: 'seam_nic_fault{node="d1", nic="mlx5_0"}', values: "1x4 stale _x2 1x9"}
      - {series: 'seam_path_severity{node="p0", peer="d1", pool="a", rail="r0"}', values: "1x17"}
      - {series: 'seam_engine_fault{node="d1", engine="d1", fault="down"}', values: "_x8 1x4 stale"}
      - {series: 'seam_recovering{node="d1"}', values: "0x4 stale _x2 1x4 0x4"}
    promql_expr_test:
      - expr: count by (alertname, cluster, node) (ALERTS{alertstate="firing"})
        eval_time: 2m
        exp_samples:
          - {labels: '{alertname="SeamNicFault", node="d1"}', value: 1}
          - {labels: '{alertname="SeamPathQuarantined"}', value: 1}
      - {expr: 'max_over_time(ALERTS[10m])', eval_time: 13m30s, exp_samples: []}
      - expr: count by (alertname, cluster, node) (ALERTS{alertstate="firing"})
        eval_time: 17m
        exp_samples:
          - {labels: '{alertname="SeamNicFault", node="d1"}', value: 1}
          - {labels: '{alertname="SeamPathQuarantined"}', value: 1}

  - name: no fault of a drained host alerts, even if it is cut off from its mesh
    interval: 1m
    input_series:
      - {series: 'up{job="seam", node="p0"}', values: "1x5"}
      - {series: 'up{job="seam", node="g0"}', values: "1x5"}
      - {series: 'seam_drained{node="p0", host="p0", state="self"}', values: "1x5"}
      - {series: 'seam_members{node="p0", state="alive"}', values: "1x5"}
      - {series: 'seam_members{node="g0", state="alive"}', values: "1x5"}
      - {series: 'seam_members{node="p0", state="suspect"}', values: "1x5"}
      - {series: 'seam_path_severity{node="p0", peer="d0"}', values: "0.55x5"}
      - {series: 'seam_node_gfs{node="p0", perspective="source"}', values: "1x5"}
      - {series: 'seam_node_frozen{node="p0"}', values: "1x5"}
      - {series: 'seam_engine_silent_seconds{node="p0"}', values: "60x5"}
      - {series: 'seam_record_age_seconds{node="p0", kind="load"}', values: "50x5"}
      - {series: 'seam_probes_total{node="p0"}', values: "0+60x5"}
      - {series: 'seam_samples_discarded_total{node="p0"}', values: "0+60x5"}
      - {series: 'seam_journal_gaps_total{node="p0"}', values: "0+1x5"}
      - {series: 'seam_queue_dropped_total{node="p0", queue="mesh_dial"}', values: "0+1x5"}
      - {series: 'seam_gateway_engines{node="p0", state="up"}', values: "0x5"}
      - {series: 'seam_gateway_wrong_output{node="g0", action="drained"}', values: "1x5"}
    promql_expr_test:
      - {expr: 'ALERTS{alertstate="firing"}', eval_time: 5m, exp_samples: []}

  - name: a drained target is recognized under another name while it is off
    interval: 1m
    input_series:
      - {series: 'up{job="seam", node="10.0.0.1"}', values: "1x10"}
      - {series: 'up{job="seam", node="10.0.0.2"}', values: "1 0x9"}
      - {series: 'seam_drained{node="10.0.0.2", host="d1", state="self"}', values: "1 stale"}
      - {series: 'seam_drained{node="10.0.0.1", host="d1", state="absent"}', values: "1x7 stale"}
    promql_expr_test:
      - {expr: 'ALERTS{alertstate="firing"}', eval_time: 7m, exp_samples: []}
      - expr: count by (alertname, cluster, node) (ALERTS{alertstate="firing"})
        eval_time: 10m
        exp_samples:
          - {labels: '{alertname="SeamAgentDown", node="10.0.0.2"}', value: 1}

  - name: a drain hides nothing about other hosts or clusters
    interval: 1m
    input_series:
      - {series: 'up{job="seam", cluster="east", node="p0"}', values: "1x3"}
      - {series: 'up{job="seam", cluster="east", node="d0"}', values: "1x3"}
      - {series: 'up{job="seam", cluster="east", node="d1"}', values: "1x3"}
      - {series: 'up{job="seam", cluster="west", node="d1"}', values: "0x3"}
      - {series: 'seam_drained{cluster="east", node="p0", host="d1", state="alive"}', values: "1x3"}
      - {series: 'seam_members{cluster="east", node="p0", state="alive"}', values: "2x3"}
      - {series: 'seam_path_severity{cluster="east", node="p0", peer="d0"}', values: "1x3"}
    promql_expr_test:
      - expr: count by (alertname, cluster, node) (ALERTS{alertstate="firing"})
        eval_time: 3m
        exp_samples:
          - {labels: '{alertname="SeamAgentDown", cluster="west", node="d1"}', value: 1}
          - {labels: '{alertname="SeamMembersLost", cluster="east", node="p0"}', value: 1}
          - {labels: '{alertname="SeamPathQuarantined", cluster="east"}', value: 1}

  - name: a drained gateway still alerts about the engines and paths that it watches, unless those are drained
    interval: 1m
    input_series:
      - {series: 'up{job="seam", node="g0"}', values: "1x5"}
      - {series: 'seam_drained{node="g0", host="g0", state="self"}', values: "1x5"}
      - {series: 'seam_drained{node="g1", host="spare", state="absent"}', values: "1x5"}
      - {series: 'seam_gateway_engines{node="g0", state="up"}', values: "3x5"}
      - {series: 'seam_engine_up{node="g0", kind="vllm"}', values: "0x5"}
      - {series: 'seam_engine_fault{node="g0", engine="d1", fault="down"}', values: "1x5"}
      - {series: 'seam_engine_fault{node="g0", engine="d2", fault="down"}', values: "1x5"}
      - {series: 'seam_engine_fault{node="g0", engine="spare", fault="down"}', values: "1x5"}
      - {series: 'seam_path_severity{node="g0", source="p0", peer="d0"}', values: "0.55x5"}
      - {series: 'seam_path_severity{node="g0", source="p1", peer="d3"}', values: "1x5"}
      - {series: 'seam_path_severity{node="g0", source="spare", peer="d0"}', values: "1x5"}
      - {series: 'seam_node_gfs{node="g0", engine="p1", perspective="source"}', values: "1x5"}
      - {series: 'seam_node_gfs{node="g0", engine="spare", perspective="source"}', values: "1x5"}
    promql_expr_test:
      - expr: count by (alertname, engine, source) (ALERTS{alertstate="firing"})
        eval_time: 5m
        exp_samples:
          - {labels: '{alertname="SeamEngineDown", engine="d1"}', value: 1}
          - {labels: '{alertname="SeamEngineDown", engine="d2"}', value: 1}
          - {labels: '{alertname="SeamPathGray", source="p0"}', value: 1}
          - {labels: '{alertname="SeamPathQuarantined", source="p1"}', value: 1}

  - name: the alerts about engines name them, and a brief ejection raises none
    interval: 15s
    input_series:
      - {series: 'seam_engine_fault{node="g0", engine="a", fault="down"}', values: "1x20"}
      - {series: 'seam_engine_fault{node="g0", engine="b", fault="slow"}', values: "1x20"}
      - {series: 'seam_engine_fault{node="g0", engine="c", fault="failing"}', values: "1x5 stale 1x5 stale 1x8"}
      - {series: 'seam_engine_fault{node="g0", engine="d", fault="failing"}', values: "1x3 stale"}
    alert_rule_test:
      - eval_time: 4m
        alertname: SeamEngineDown
        exp_alerts:
          - exp_labels: {severity: warning, engine: a}
            exp_annotations:
              summary: "engine a is dead, asleep or stuck"
              runbook: docs/alerts.md#seamenginedown
      - eval_time: 4m
        alertname: SeamEngineSlow
        exp_alerts:
          - exp_labels: {severity: warning, engine: b}
            exp_annotations:
              summary: "engine b is far slower than its peers"
              runbook: docs/alerts.md#seamengineslow
      - eval_time: 4m
        alertname: SeamEngineFailing
        exp_alerts:
          - exp_labels: {severity: warning, engine: c}
            exp_annotations:
              summary: "engine c is up, but it or one of its ranks fails requests"
              runbook: docs/alerts.md#seamenginefailing

  - name: a model with a hundredth of the traffic raises one alert that names it
    interval: 1m
    input_series:
      - {series: 'seam_gateway_model_up{node="g0", model="large"}', values: "1x10"}
      - {series: 'seam_gateway_model_requests_total{node="g0", model="large", code="200"}', values: "0+1000x10"}
      - {series: 'seam_gateway_model_errors_total{node="g0", model="large"}', values: "0+1x10"}
      - {series: 'seam_gateway_model_up{node="g0", model="small"}', values: "1 0x9"}
      - {series: 'seam_gateway_model_requests_total{node="g0", model="small", code="503"}', values: "0+10x10"}
      - {series: 'seam_gateway_model_errors_total{node="g0", model="small"}', values: "0+10x10"}
      - {series: 'seam_gateway_model_up{node="g0", model="flaky"}', values: "1x10"}
      - {series: 'seam_gateway_model_requests_total{node="g0", model="flaky", code="200"}', values: "0+10x10"}
      - {series: 'seam_gateway_model_errors_total{node="g0", model="flaky"}', values: "0+5x10"}
    alert_rule_test:
      - {eval_time: 2m, alertname: SeamModelDown, exp_alerts: []}
      - eval_time: 8m
        alertname: SeamModelDown
        exp_alerts:
          - exp_labels: {severity: critical, model: small}
            exp_annotations:
              summary: "model small has no engine that can serve it"
              runbook: docs/alerts.md#seammodeldown
      - eval_time: 8m
        alertname: SeamModelFailures
        exp_alerts:
          - exp_labels: {severity: critical, node: g0, model: flaky}
            exp_annotations:
              summary: "g0: 50% of the requests for flaky failed or were cut off"
              runbook: docs/alerts.md#seammodelfailures

  - name: a class with a hundredth of the traffic raises alerts that name it
    interval: 1m
    input_series:
      - {series: 'seam_gateway_requests_total{node="g0", workload="interactive", code="200"}', values: "0+1000x10"}
      - {series: 'seam_gateway_requests_total{node="g0", workload="batch", code="503"}', values: "0+5x10"}
      - {series: 'seam_gateway_unfinished_total{node="g0", workload="batch", reason="left"}', values: "0+10x10"}
      - {series: 'seam_decisions_total{node="p0", workload="interactive", outcome="admitted"}', values: "0+1000x10"}
      - {series: 'seam_decisions_total{node="p0", workload="release", outcome="no_admissible_pool"}', values: "0+10x10"}
    alert_rule_test:
      - eval_time: 8m
        alertname: SeamGatewayFailures
        exp_alerts:
          - exp_labels: {severity: critical, node: g0, workload: batch}
            exp_annotations:
              summary: "g0: 100% of gateway requests of the class batch failed with a 5xx"
              runbook: docs/alerts.md#seamgatewayfailures
      - eval_time: 8m
        alertname: SeamGatewaySilent
        exp_alerts:
          - exp_labels: {severity: critical, node: g0, workload: batch}
            exp_annotations:
              summary: "g0: more clients of the class batch disconnect before a response starts than receive one"
              runbook: docs/alerts.md#seamgatewaysilent
      - eval_time: 8m
        alertname: SeamNoPool
        exp_alerts:
          - exp_labels: {severity: critical, node: p0, workload: release}
            exp_annotations:
              summary: "p0: 100% of routing decisions for the class release find no admissible decode pool"
              runbook: docs/alerts.md#seamnopool

  - name: SeamDiscoveryDown
    interval: 1m
    input_series:
      - {series: 'seam_discovery_up{node="g0"}', values: "1 0x9"}
    alert_rule_test:
      - {eval_time: 4m, alertname: SeamDiscoveryDown, exp_alerts: []}
      - eval_time: 7m
        alertname: SeamDiscoveryDown
        exp_alerts:
          - exp_labels: {severity: warning, node: g0}
            exp_annotations:
              summary: "g0: gateway cannot watch its pods, and serves from the last known ones"
              runbook: docs/alerts.md#seamdiscoverydown

  - name: a burst of misses at two gateways is one alert, which ends with the misses
    interval: 15s
    input_series:
      - {series: 'seam_gateway_target_share{node="g0", workload="chat"}', values: "0.99x240"}
      - {series: 'seam_gateway_targets_total{node="g0", workload="chat", target="ttft", result="met"}', values: "0+100x40 4050+50x23 5300+100x60"}
      - {series: 'seam_gateway_targets_total{node="g0", workload="chat", target="ttft", result="missed"}', values: "0x40 50+50x23 1200x60"}
      - {series: 'seam_gateway_target_share{node="g1", workload="chat"}', values: "0.99x240"}
      - {series: 'seam_gateway_targets_total{node="g1", workload="chat", target="ttft", result="met"}', values: "0+100x40 4050+50x23 5300+100x60"}
      - {series: 'seam_gateway_targets_total{node="g1", workload="chat", target="ttft", result="missed"}', values: "0x40 50+50x23 1200x60"}
    alert_rule_test:
      - {eval_time: 10m, alertname: SeamTargetMissed, exp_alerts: []}
      - eval_time: 16m
        alertname: SeamTargetMissed
        exp_alerts:
          - exp_labels: {severity: warning, workload: chat, target: ttft}
            exp_annotations: {summary: "50% of the class chat miss its ttft_target", runbook: docs/alerts.md#seamtargetmissed}
      - {eval_time: 22m, alertname: SeamTargetMissed, exp_alerts: []}

  - name: a slow burn raises the alert, but misses within the allowance and targets of clients do not
    interval: 15s
    input_series:
      - {series: 'seam_gateway_target_share{node="g0", workload="chat"}', values: "0.99x240"}
      - {series: 'seam_gateway_targets_total{node="g0", workload="chat", target="ttft", result="met"}', values: "0+97x240"}
      - {series: 'seam_gateway_targets_total{node="g0", workload="chat", target="ttft", result="missed"}', values: "0+3x240"}
      - {series: 'seam_gateway_target_share{node="g0", workload="voice"}', values: "0.99x240"}
      - {series: 'seam_gateway_targets_total{node="g0", workload="voice", target="ttft", result="met"}', values: "0+199x240"}
      - {series: 'seam_gateway_targets_total{node="g0", workload="voice", target="ttft", result="missed"}', values: "0+1x240"}
      - {series: 'seam_gateway_targets_total{node="g0", workload="batch", target="ttft", result="met"}', values: "0x240"}
      - {series: 'seam_gateway_targets_total{node="g0", workload="batch", target="ttft", result="missed"}', values: "0+10x240"}
    alert_rule_test:
      - eval_time: 10m
        alertname: SeamTargetMissed
        exp_alerts:
          - exp_labels: {severity: warning, workload: chat, target: ttft}
            exp_annotations: {summary: "3% of the class chat miss its ttft_target", runbook: docs/alerts.md#seamtargetmissed}

  - name: what a gateway has counted before its first scrape is not recent, but what it counts just after is
    interval: 15s
    input_series:
      - {series: 'up{job="seam", node="g0"}', values: "_x40 1x20"}
      - {series: 'seam_queue_dropped_total{node="g0", queue="old"}', values: "_x40 7x20"}
      - {series: 'seam_queue_dropped_total{node="g0", queue="new"}', values: "_x44 2x16"}
    promql_expr_test:
      - expr: seam:queue_dropped:increase5m > 0
        eval_time: 12m
        exp_samples: [{labels: 'seam:queue_dropped:increase5m{node="g0", queue="new"}', value: 2}]
