# For clusters with the Prometheus operator; made by prometheusrule.py of ../prometheus/rules.yml and alerts.yml.
# A Prometheus that selects rules by labels needs those labels here.
apiVersion: monitoring.coreos.com/v1
kind: PrometheusRule
metadata:
  name: seam
  namespace: seam
spec:
  groups:
    - name: seam-rules
      rules:
        # How bad each path is: 0 healthy, 0.2 usable, 0.55 restricted, 0.8 about to be quarantined, 1 quarantined.
        - record: seam:path_severity:max
          expr: max by (cluster, namespace, node, peer, pool, rail) (seam_path_severity)
        # Where trouble lies: the share of a host's paths that are gray, as their source and as their destination.
        - record: seam:source_gray:ratio
          expr: avg by (cluster, namespace, node) (seam:path_severity:max >= bool 0.2)
        - record: seam:destination_gray:ratio
          expr: avg by (cluster, namespace, peer) (seam:path_severity:max >= bool 0.2)
        - record: seam:decisions:rate1m
          expr: sum by (cluster, namespace, workload, outcome) (rate(seam_decisions_total[1m]))
        # A decision that finds no pool is the last of a request whose leases were all refused: each try before it counts
        # as admitted.
        - record: seam:decisions:increase5m
          expr: >-
            sum by (cluster, namespace, node, outcome) (
            (seam_decisions_total unless last_over_time(seam_decisions_total[5m] offset 5m))
            or increase(seam_decisions_total[5m]))
        - record: seam:no_pool:ratio5m
          expr: >-
            sum by (cluster, namespace, node) (seam:decisions:increase5m{outcome="no_admissible_pool"})
            / (sum by (cluster, namespace, node) (seam:decisions:increase5m) > 0)
        - record: seam:rejections:rate1m
          expr: sum by (cluster, namespace, workload, code) (rate(seam_candidate_rejections_total[1m]))
        # A counter's series is born when it first counts, and `increase` takes what it is born with for old:
        # of a series that was nowhere in the window before, all that it has counted is new. That window is as
        # long as the other: a shorter one would take a series for new after a scrape that failed, a longer one
        # would hide the first count of an agent that was restarted.
        - record: seam:lease_requests:increase1m
          expr: >-
            sum by (cluster, namespace, node, result) (
            (seam_lease_requests_total unless last_over_time(seam_lease_requests_total[1m] offset 1m))
            or increase(seam_lease_requests_total[1m]))
        - record: seam:transfers:increase1m
          expr: >-
            sum by (cluster, namespace, node, result) (
            (seam_transfers_total unless last_over_time(seam_transfers_total[1m] offset 1m))
            or increase(seam_transfers_total[1m]))
        - record: seam:queue_dropped:increase5m
          expr: >-
            sum by (cluster, namespace, node, queue) (
            (seam_queue_dropped_total unless last_over_time(seam_queue_dropped_total[5m] offset 5m))
            or increase(seam_queue_dropped_total[5m]))
        - record: seam:lease_refusals:ratio1m
          expr: >-
            sum by (cluster, namespace, node) (seam:lease_requests:increase1m{result!="granted"})
            / (sum by (cluster, namespace, node) (seam:lease_requests:increase1m) > 0)
        # What a caller cancelled, and what this host itself could not do, is no failure of a path or a peer.
        - record: seam:transfer_failures:ratio1m
          expr: >-
            sum by (cluster, namespace, node) (seam:transfers:increase1m{result!~"delivered|cancelled|local"})
            / (sum by (cluster, namespace, node) (seam:transfers:increase1m{result!~"cancelled|local"}) > 0)
        - record: seam:gateway_requests:rate1m
          expr: sum by (cluster, namespace, workload, code) (rate(seam_gateway_requests_total[1m]))
        - record: seam:gateway_requests:increase1m
          expr: >-
            sum by (cluster, namespace, node, code) (
            (seam_gateway_requests_total unless last_over_time(seam_gateway_requests_total[1m] offset 1m))
            or increase(seam_gateway_requests_total[1m]))
        - record: seam:gateway_failures:ratio1m
          expr: >-
            sum by (cluster, namespace, node) (seam:gateway_requests:increase1m{code=~"5.."})
            / (sum by (cluster, namespace, node) (seam:gateway_requests:increase1m) > 0)
        - record: seam:gateway_requests:increase5m
          expr: >-
            sum by (cluster, namespace, node, code) (
            (seam_gateway_requests_total unless last_over_time(seam_gateway_requests_total[5m] offset 5m))
            or increase(seam_gateway_requests_total[5m]))
        - record: seam:gateway_unfinished:increase5m
          expr: >-
            sum by (cluster, namespace, node, reason) (
            (seam_gateway_unfinished_total unless last_over_time(seam_gateway_unfinished_total[5m] offset 5m))
            or increase(seam_gateway_unfinished_total[5m]))
        - record: seam:gateway_failures:ratio5m
          expr: >-
            sum by (cluster, namespace, node) (seam:gateway_requests:increase5m{code=~"5.."})
            / (sum by (cluster, namespace, node) (seam:gateway_requests:increase5m) > 0)
        - record: seam:transfer_seconds:p99
          expr: histogram_quantile(0.99, sum by (cluster, namespace, node, le) (rate(seam_transfer_seconds_bucket[1m])))
        - record: seam:route_seconds:p99
          expr: histogram_quantile(0.99, sum by (cluster, namespace, node, le) (rate(seam_route_seconds_bucket[1m])))
        # Sessions that a decode host has given away; never more than it has.
        - record: seam:sessions_used:sum
          expr: sum by (cluster, namespace, node) (seam_leases{state=~"granted|delivered|fenced"})
        # Each agent counts the hosts that it has heard of, a decode host not itself: the best informed
        # one is right. And the most that has been free in a day.
        - record: seam:headroom_sessions:max
          expr: max by (cluster, namespace, pool) (seam_headroom_sessions)
        - record: seam:headroom_sessions:most1d
          expr: max by (cluster, namespace, pool) (max_over_time(seam_headroom_sessions[1d]))
    - name: seam-alerts
      rules:
        - alert: SeamAgentDown
          expr: up{job="seam"} == 0
          for: 30s
          labels: {severity: critical}
          annotations:
            summary: "{{ $labels.node }} answers no scrape"
            runbook: docs/operations.md#seamagentdown
        # A target that is gone leaves no series, not even one that is down.
        - alert: SeamAgentsGone
          expr: >-
            group by (cluster, namespace, role) (last_over_time(up{job="seam"}[1d]))
            unless group by (cluster, namespace, role) (up{job="seam"})
            or absent(last_over_time(up{job="seam"}[1d]))
          for: 1m
          labels: {severity: critical}
          annotations:
            summary: "no {{ with $labels.role }}{{ . }} {{ end }}agent is scraped any more"
            runbook: docs/operations.md#seamagentsgone
        - alert: SeamNoPool
          # One of few requests is no trend.
          expr: >-
            seam:no_pool:ratio5m > 0.05
            and sum by (cluster, namespace, node) (seam:decisions:increase5m{outcome="no_admissible_pool"}) >= 3
          for: 15s
          labels: {severity: critical}
          annotations:
            summary: "{{ $labels.node }}: {{ $value | humanizePercentage }} of its decisions find no pool"
            runbook: docs/operations.md#seamnopool
        - alert: SeamPathGray
          expr: seam:path_severity:max >= 0.2 < 0.8
          for: 30s
          labels: {severity: warning}
          annotations:
            summary: "{{ $labels.node }} to {{ $labels.peer }} over {{ $labels.rail }} is gray (severity {{ $value }})"
            runbook: docs/operations.md#seampathgray
        - alert: SeamPathQuarantined
          expr: seam:path_severity:max >= 0.8
          for: 15s
          labels: {severity: critical}
          annotations:
            summary: "{{ $labels.node }} to {{ $labels.peer }} over {{ $labels.rail }} carries nothing"
            runbook: docs/operations.md#seampathquarantined
        - alert: SeamNodeGfsHigh
          expr: max by (cluster, namespace, node, perspective) (seam_node_gfs) >= 0.4
          for: 30s
          labels: {severity: warning}
          annotations:
            summary: "{{ $labels.node }} is slow {{ if eq $labels.perspective `source` }}to{{ else }}for{{ end }} everybody (GFS {{ $value }})"
            runbook: docs/operations.md#seamnodegfshigh
        - alert: SeamHeadroomNearlyGone
          # A pool without hosts has no series.
          expr: >-
            (seam:headroom_sessions:max or 0 * seam:headroom_sessions:most1d)
            <= 0.1 * seam:headroom_sessions:most1d
          for: 30s
          labels: {severity: warning}
          annotations:
            summary: "{{ $labels.pool }} has {{ $value }} sessions left"
            runbook: docs/operations.md#seamheadroomnearlygone
        - alert: SeamLeaseRefusalsRising
          expr: seam:lease_refusals:ratio1m > 0.1
          for: 30s
          labels: {severity: warning}
          annotations:
            summary: "{{ $labels.node }}: {{ $value | humanizePercentage }} of the leases that it asks for are refused"
            runbook: docs/operations.md#seamleaserefusalsrising
        - alert: SeamTransferFailures
          expr: seam:transfer_failures:ratio1m > 0.02
          for: 15s
          labels: {severity: critical}
          annotations:
            summary: "{{ $labels.node }}: {{ $value | humanizePercentage }} of its attempts to move bytes fail"
            runbook: docs/operations.md#seamtransferfailures
        # An origin says its records again after two fifths of their life: its load after 24 s, itself after
        # 120 s. Paths that are healthy again are not said again, and their record expires. A load record is
        # gone after 60 s: of the 15 s in which it can be too old a scrape may see but one moment.
        - alert: SeamRecordsStale
          expr: >-
            max by (cluster, namespace, node, kind) (max_over_time(seam_record_age_seconds{kind="load"}[1m])) > 45
            or max by (cluster, namespace, node, kind) (max_over_time(seam_record_age_seconds{kind="node"}[1m])) > 200
          labels: {severity: warning}
          annotations:
            summary: "{{ $labels.node }}: its oldest {{ $labels.kind }} record is {{ $value }} s old"
            runbook: docs/operations.md#seamrecordsstale
        # A suspicion is over within seconds, refuted or confirmed: a scrape sees one moment of it, if any.
        - alert: SeamMembersSuspected
          expr: max by (cluster, namespace, node) (max_over_time(seam_members{state="suspect"}[1m])) > 0
          labels: {severity: warning}
          annotations:
            summary: "{{ $labels.node }} suspected {{ $value }} members within a minute"
            runbook: docs/operations.md#seammemberssuspected
        - alert: SeamMembersLost
          expr: >-
            max by (cluster, namespace, node) (seam_members{state="alive"})
            < on (cluster, namespace) group_left () sum by (cluster, namespace) (up{job="seam"})
          for: 30s
          labels: {severity: critical}
          annotations:
            summary: "{{ $labels.node }} sees {{ $value }} members alive, fewer than answer scrapes"
            runbook: docs/operations.md#seammemberslost
        - alert: SeamSamplesDiscarded
          expr: >-
            sum by (cluster, namespace, node) (rate(seam_samples_discarded_total[1m]))
            / (sum by (cluster, namespace, node) (rate(seam_probes_total[1m])) > 0) > 0.25
          for: 30s
          labels: {severity: warning}
          annotations:
            summary: "{{ $labels.node }} discards {{ $value | humanizePercentage }} of its samples"
            runbook: docs/operations.md#seamsamplesdiscarded
        - alert: SeamNodeFrozen
          expr: max by (cluster, namespace, node) (seam_node_frozen) == 1
          for: 15s
          labels: {severity: critical}
          annotations:
            summary: "{{ $labels.node }} is too late itself to time any path"
            runbook: docs/operations.md#seamnodefrozen
        - alert: SeamJournalGaps
          # A gap is told once the journal is written again; until then its turns are counted as dropped.
          expr: >-
            sum by (cluster, namespace, node) (increase(seam_journal_gaps_total[5m])) > 0
            or sum by (cluster, namespace, node) (seam:queue_dropped:increase5m{queue="journal"}) > 0
          labels: {severity: warning}
          annotations:
            summary: "{{ $labels.node }}: turns are missing from its journal"
            runbook: docs/operations.md#seamjournalgaps
        - alert: SeamQueueDropped
          expr: seam:queue_dropped:increase5m{queue!="journal"} > 0
          labels: {severity: warning}
          annotations:
            summary: "{{ $labels.node }}: its queue {{ $labels.queue }} turned work away"
            runbook: docs/operations.md#seamqueuedropped
        - alert: SeamRecovering
          expr: max by (cluster, namespace, node) (seam_recovering) == 1
          for: 2m
          labels: {severity: warning}
          annotations:
            summary: "{{ $labels.node }} is recovering: it grants nothing until its engine reports"
            runbook: docs/operations.md#seamrecovering
        - alert: SeamEngineDown
          expr: min by (cluster, namespace, node, kind) (seam_engine_up) == 0
          for: 2m
          labels: {severity: warning}
          annotations:
            summary: "{{ $labels.node }}: {{ $labels.kind }} engine dead, asleep or stuck"
            runbook: docs/operations.md#seamenginedown
        - alert: SeamEngineSilent
          expr: max by (cluster, namespace, node) (seam_engine_silent_seconds) > 0
          for: 1m
          labels: {severity: warning}
          annotations:
            summary: "{{ $labels.node }}: engine silent"
            runbook: docs/operations.md#seamenginesilent
        - alert: SeamGatewayNoEngine
          expr: max by (cluster, namespace, node) (seam_gateway_engines{state="up"}) == 0
          for: 30s
          labels: {severity: critical}
          annotations:
            summary: "{{ $labels.node }}: its gateway knows no engine that takes requests"
            runbook: docs/operations.md#seamgatewaynoengine
        - alert: SeamGatewayFailures
          expr: >-
            seam:gateway_failures:ratio5m > 0.02
            and sum by (cluster, namespace, node) (seam:gateway_requests:increase5m{code=~"5.."}) >= 3
          for: 15s
          labels: {severity: critical}
          annotations:
            summary: "{{ $labels.node }}: {{ $value | humanizePercentage }} of its clients' requests get a 5xx"
            runbook: docs/operations.md#seamgatewayfailures
        - alert: SeamGatewayBroken
          expr: >-
            sum by (cluster, namespace, node) (seam:gateway_unfinished:increase5m{reason="broken"})
            / sum by (cluster, namespace, node) (seam:gateway_requests:increase5m) > 0.02
            and sum by (cluster, namespace, node) (seam:gateway_unfinished:increase5m{reason="broken"}) >= 3
          for: 15s
          labels: {severity: critical}
          annotations:
            summary: "{{ $labels.node }}: {{ $value | humanizePercentage }} of its clients' answers break off"
            runbook: docs/operations.md#seamgatewaybroken
        - alert: SeamGatewaySilent
          # Where no answer begins there is no series of answers.
          expr: >-
            sum by (cluster, namespace, node) (seam:gateway_unfinished:increase5m{reason="left"}) >= 3
            unless sum by (cluster, namespace, node) (seam:gateway_unfinished:increase5m{reason="left"})
            <= sum by (cluster, namespace, node) (seam:gateway_requests:increase5m)
          for: 15s
          labels: {severity: critical}
          annotations:
            summary: "{{ $labels.node }}: more of its clients leave without an answer than get one"
            runbook: docs/operations.md#seamgatewaysilent
