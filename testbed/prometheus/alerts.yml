# Each alert has its line in docs/operations.md, where the annotation `runbook` points.
groups:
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
