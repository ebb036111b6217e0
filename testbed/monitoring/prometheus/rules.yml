# Recording rules for the dashboard, the alerts and the chaos scripts. Every rule groups by `cluster` and
# `namespace` to keep clusters apart; the targets of a single cluster need neither label.
groups:
  - name: seam-rules
    rules:
      # The scrape targets that are drained. Every member reports a drain, so this holds while its host is off. If a
      # target's `node` is not its name in Seam, its own earlier series links the two. A drain lasts at most 7 days.
      - record: seam:drained:group
        expr: >-
          group by (cluster, namespace, node) (
          label_replace(group by (cluster, namespace, host) (seam_drained), "node", "$1", "host", "(.+)")
          or last_over_time(seam_drained{state="self"}[7d]) and on (cluster, namespace, host) seam_drained)
      # Each target's successful scrapes. A counter that was in all of them is not new: Prometheus has only just begun to
      # scrape its target.
      - record: seam:scrapes:sum2m
        expr: max by (cluster, namespace, node) (sum_over_time(up{job="seam"}[2m]))
      - record: seam:scrapes:sum10m
        expr: max by (cluster, namespace, node) (sum_over_time(up{job="seam"}[10m]))
      # Path severity: 0 healthy, 0.2 usable, 0.55 restricted, 0.8 about to be quarantined, 1 quarantined.
      # Only the series of engines without agents have a source. Their node is the gateway.
      - record: seam:path_severity:max
        expr: max by (cluster, namespace, node, source, peer, pool, rail) (seam_path_severity)
      # Share of a host's outgoing and incoming paths that are gray, to locate a fault.
      - record: seam:source_gray:ratio
        expr: avg by (cluster, namespace, node, source) (seam:path_severity:max >= bool 0.2)
      - record: seam:destination_gray:ratio
        expr: avg by (cluster, namespace, peer) (seam:path_severity:max >= bool 0.2)
      # The paths between hosts that are in service, each once however many gateways report it. The `source` of an
      # agent's own path is its `node`. A gateway's series have a `source`, and `seam:drained:group` has none, so the
      # gateway's own drain does not remove them.
      - record: seam:path_in_service:max
        expr: >-
          max by (cluster, namespace, source, peer, rail) (
          label_replace(label_join(
          seam:path_severity:max unless on (cluster, namespace, node, source) seam:drained:group,
          "source", ";", "source", "node"), "source", "$1", "source", ";?([^;]+).*")
          unless on (cluster, namespace, source) label_replace(seam_drained, "source", "$1", "host", "(.+)")
          unless on (cluster, namespace, peer) label_replace(seam_drained, "peer", "$1", "host", "(.+)"))
      # 1 if a path is at least at this `level`, and otherwise 0. Each level is located by itself, so that a gray host
      # hides no quarantined path.
      - record: seam:path_bad:max
        expr: >-
          max by (cluster, namespace, source, peer, rail, level) (
          label_replace(seam:path_in_service:max >= bool 0.2, "level", "gray", "", "")
          or label_replace(seam:path_in_service:max >= bool 0.8, "level", "quarantined", "", ""))
      # A host is at fault if most of its paths are bad, and at least two are.
      - record: seam:receiver_fault:ratio
        expr: >-
          avg by (cluster, namespace, peer, rail, level) (seam:path_bad:max) > 0.5
          and sum by (cluster, namespace, peer, rail, level) (seam:path_bad:max) >= 2
      - record: seam:sender_fault:ratio
        expr: >-
          avg by (cluster, namespace, source, rail, level) (seam:path_bad:max) > 0.5
          and sum by (cluster, namespace, source, rail, level) (seam:path_bad:max) >= 2
      - record: seam:fabric_fault:ratio
        expr: >-
          avg by (cluster, namespace, rail, level) (seam:path_bad:max) > 0.5
          and count by (cluster, namespace, rail, level) (seam:receiver_fault:ratio) >= 2
          and count by (cluster, namespace, rail, level) (seam:sender_fault:ratio) >= 2
      # One series for each fault: of the fabric, or else of a host, or else of a single path.
      - record: seam:path_fault:ratio
        expr: >-
          seam:fabric_fault:ratio
          or ((seam:receiver_fault:ratio or seam:sender_fault:ratio
          or (seam:path_bad:max == 1
          unless on (cluster, namespace, peer, rail, level) seam:receiver_fault:ratio
          unless on (cluster, namespace, source, rail, level) seam:sender_fault:ratio))
          unless on (cluster, namespace, rail, level) seam:fabric_fault:ratio)
      # The hosts whose faulty NIC may carry KV caches.
      - record: seam:kv_nic_fault:group
        expr: group by (cluster, namespace, node) (seam_nic_fault{kv="true"} > 0)
      - record: seam:decisions:rate1m
        expr: sum by (cluster, namespace, workload, outcome) (rate(seam_decisions_total[1m]))
      # A request whose leases are all refused counts one `admitted` decision per attempt, then one
      # `no_admissible_pool`.
      - record: seam:decisions:increase5m
        expr: >-
          sum by (cluster, namespace, node, workload, outcome) (
          (seam_decisions_total unless last_over_time(seam_decisions_total[5m] offset 5m)
          unless count_over_time(seam_decisions_total[10m]) >= on (cluster, namespace, node) group_left () seam:scrapes:sum10m)
          or increase(seam_decisions_total[5m]))
      - record: seam:no_pool:ratio5m
        expr: >-
          sum by (cluster, namespace, node) (seam:decisions:increase5m{outcome="no_admissible_pool"})
          / (sum by (cluster, namespace, node) (seam:decisions:increase5m) > 0)
      - record: seam:rejections:rate1m
        expr: sum by (cluster, namespace, workload, code) (rate(seam_candidate_rejections_total[1m]))
      # A counter's series appears at its first increment, and `increase` ignores that first value. So a series
      # that was absent from the previous window counts in full. Both windows have the same length: a shorter one
      # would treat a series as new after a failed scrape, and a longer one would hide the first increments of a
      # restarted agent.
      - record: seam:lease_requests:increase1m
        expr: >-
          sum by (cluster, namespace, node, result) (
          (seam_lease_requests_total unless last_over_time(seam_lease_requests_total[1m] offset 1m)
          unless count_over_time(seam_lease_requests_total[2m]) >= on (cluster, namespace, node) group_left () seam:scrapes:sum2m)
          or increase(seam_lease_requests_total[1m]))
      - record: seam:transfers:increase1m
        expr: >-
          sum by (cluster, namespace, node, result) (
          (seam_transfers_total unless last_over_time(seam_transfers_total[1m] offset 1m)
          unless count_over_time(seam_transfers_total[2m]) >= on (cluster, namespace, node) group_left () seam:scrapes:sum2m)
          or increase(seam_transfers_total[1m]))
      - record: seam:queue_dropped:increase5m
        expr: >-
          sum by (cluster, namespace, node, queue) (
          (seam_queue_dropped_total unless last_over_time(seam_queue_dropped_total[5m] offset 5m)
          unless count_over_time(seam_queue_dropped_total[10m]) >= on (cluster, namespace, node) group_left () seam:scrapes:sum10m)
          or increase(seam_queue_dropped_total[5m]))
      - record: seam:lease_refusals:ratio1m
        expr: >-
          sum by (cluster, namespace, node) (seam:lease_requests:increase1m{result!="granted"})
          / (sum by (cluster, namespace, node) (seam:lease_requests:increase1m) > 0)
      # Transfers that the caller cancelled or that failed on the sending host are not path or peer failures.
      - record: seam:transfer_failures:ratio1m
        expr: >-
          sum by (cluster, namespace, node) (seam:transfers:increase1m{result!~"delivered|cancelled|local"})
          / (sum by (cluster, namespace, node) (seam:transfers:increase1m{result!~"cancelled|local"}) > 0)
      - record: seam:gateway_requests:rate1m
        expr: sum by (cluster, namespace, workload, code) (rate(seam_gateway_requests_total[1m]))
      - record: seam:gateway_requests:increase1m
        expr: >-
          sum by (cluster, namespace, node, code) (
          (seam_gateway_requests_total unless last_over_time(seam_gateway_requests_total[1m] offset 1m)
          unless count_over_time(seam_gateway_requests_total[2m]) >= on (cluster, namespace, node) group_left () seam:scrapes:sum2m)
          or increase(seam_gateway_requests_total[1m]))
      - record: seam:gateway_failures:ratio1m
        expr: >-
          sum by (cluster, namespace, node) (seam:gateway_requests:increase1m{code=~"5.."})
          / (sum by (cluster, namespace, node) (seam:gateway_requests:increase1m) > 0)
      - record: seam:gateway_requests:increase5m
        expr: >-
          sum by (cluster, namespace, node, workload, code) (
          (seam_gateway_requests_total unless last_over_time(seam_gateway_requests_total[5m] offset 5m)
          unless count_over_time(seam_gateway_requests_total[10m]) >= on (cluster, namespace, node) group_left () seam:scrapes:sum10m)
          or increase(seam_gateway_requests_total[5m]))
      - record: seam:gateway_unfinished:increase5m
        expr: >-
          sum by (cluster, namespace, node, workload, reason) (
          (seam_gateway_unfinished_total unless last_over_time(seam_gateway_unfinished_total[5m] offset 5m)
          unless count_over_time(seam_gateway_unfinished_total[10m]) >= on (cluster, namespace, node) group_left () seam:scrapes:sum10m)
          or increase(seam_gateway_unfinished_total[5m]))
      - record: seam:gateway_failures:ratio5m
        expr: >-
          sum by (cluster, namespace, node) (seam:gateway_requests:increase5m{code=~"5.."})
          / (sum by (cluster, namespace, node) (seam:gateway_requests:increase5m) > 0)
      - record: seam:model_requests:increase5m
        expr: >-
          sum by (cluster, namespace, node, model) (
          (seam_gateway_model_requests_total unless last_over_time(seam_gateway_model_requests_total[5m] offset 5m)
          unless count_over_time(seam_gateway_model_requests_total[10m]) >= on (cluster, namespace, node) group_left () seam:scrapes:sum10m)
          or increase(seam_gateway_model_requests_total[5m]))
      - record: seam:model_errors:increase5m
        expr: >-
          sum by (cluster, namespace, node, model) (
          (seam_gateway_model_errors_total unless last_over_time(seam_gateway_model_errors_total[5m] offset 5m)
          unless count_over_time(seam_gateway_model_errors_total[10m]) >= on (cluster, namespace, node) group_left () seam:scrapes:sum10m)
          or increase(seam_gateway_model_errors_total[5m]))
      # The share of a class's requests that have missed a target, at all gateways together. Streams count apart,
      # because the many requests that cannot be judged without streaming would hide their misses.
      - record: seam:targets_missed:ratio1m
        expr: >-
          sum by (cluster, namespace, workload, target, streamed) (rate(seam_gateway_targets_total{result="missed"}[1m]))
          / (sum by (cluster, namespace, workload, target, streamed) (rate(seam_gateway_targets_total[1m])) > 0)
      - record: seam:targets_missed:ratio5m
        expr: >-
          sum by (cluster, namespace, workload, target, streamed) (rate(seam_gateway_targets_total{result="missed"}[5m]))
          / (sum by (cluster, namespace, workload, target, streamed) (rate(seam_gateway_targets_total[5m])) > 0)
      - record: seam:targets_missed:ratio1h
        expr: >-
          sum by (cluster, namespace, workload, target, streamed) (rate(seam_gateway_targets_total{result="missed"}[1h]))
          / (sum by (cluster, namespace, workload, target, streamed) (rate(seam_gateway_targets_total[1h])) > 0)
      - record: seam:targets_allowance:min
        expr: 1 - max by (cluster, namespace, workload) (seam_gateway_target_share)
      - record: seam:transfer_seconds:p99
        expr: histogram_quantile(0.99, sum by (cluster, namespace, node, le) (rate(seam_transfer_seconds_bucket[1m])))
      - record: seam:route_seconds:p99
        expr: histogram_quantile(0.99, sum by (cluster, namespace, node, le) (rate(seam_route_seconds_bucket[1m])))
      # Sessions leased out by each decode host; never more than its capacity.
      - record: seam:sessions_used:sum
        expr: sum by (cluster, namespace, node) (seam_leases{state=~"granted|delivered|fenced"})
      # Each agent counts only the hosts that it knows, and a decode host leaves itself out, so take the maximum
      # over agents. `most1d` is the peak over the last day.
      - record: seam:headroom_sessions:max
        expr: max by (cluster, namespace, pool) (seam_headroom_sessions)
      - record: seam:headroom_sessions:most1d
        expr: max by (cluster, namespace, pool) (max_over_time(seam_headroom_sessions[1d]))
