# Each alert's `runbook` annotation points to its section in docs/alerts.md.
# An alert is about the smallest thing that is broken, whatever its share of the traffic, and only that thing's own
# drain silences it. The alerts about failed requests and lack of capacity always apply.
# One fault raises one alert, so the alerts about engines, models and paths do not name the member that has seen it.
# A gateway's series about engines have the label `engine`. `seam:drained:group` does not, so matching on
# that label keeps the gateway's drain from silencing them.
groups:
  - name: seam-alerts
    rules:
      - alert: SeamAgentDown
        expr: >-
          up{job="seam"} == 0
          unless on (cluster, namespace, node) seam:drained:group
        for: 30s
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.node }}: agent scrape failed"
          runbook: docs/alerts.md#seamagentdown
      # A target that service discovery has removed has no `up` series, so `up == 0` cannot detect it.
      - alert: SeamAgentsGone
        expr: >-
          group by (cluster, namespace, role) (last_over_time(up{job="seam"}[1d]))
          unless group by (cluster, namespace, role) (up{job="seam"})
          or absent(last_over_time(up{job="seam"}[1d]))
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "no {{ with $labels.role }}{{ . }} {{ end }}agent is among the scrape targets"
          runbook: docs/alerts.md#seamagentsgone
      - alert: SeamNoPool
        # Require at least three, so that one refusal at low traffic does not fire the alert. Here and below, `or on`
        # adds the single classes of a node only while the node as a whole raises no alert. A gateway also counts
        # its decisions, but serves a request that has no path, so nodes whose policy has decided nothing are left out.
        expr: >-
          ((seam:no_pool:ratio5m > 0.05
          and sum by (cluster, namespace, node) (seam:decisions:increase5m{outcome="no_admissible_pool"}) >= 3)
          or on (cluster, namespace, node)
          (sum by (cluster, namespace, node, workload) (seam:decisions:increase5m{outcome="no_admissible_pool"}) >= 3)
          / sum by (cluster, namespace, node, workload) (seam:decisions:increase5m) > 0.05)
          unless on (cluster, namespace, node) (seam_decision_seconds_count == 0)
        for: 15s
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.node }}: {{ $value | humanizePercentage }} of routing decisions{{ with $labels.workload }} for the class {{ . }}{{ end }} find no admissible decode pool"
          runbook: docs/alerts.md#seamnopool
      # A faulty NIC explains the gray paths of its host, so SeamNicFault reports them.
      - alert: SeamPathGray
        expr: >-
          max by (cluster, namespace, source, peer, rail) (seam:path_fault:ratio{level="gray"})
          unless on (cluster, namespace, source, peer, rail) seam:path_fault:ratio{level="quarantined"}
          unless on (cluster, namespace, source) label_replace(seam:kv_nic_fault:group, "source", "$1", "node", "(.+)")
          unless on (cluster, namespace, peer) label_replace(seam:kv_nic_fault:group, "peer", "$1", "node", "(.+)")
        for: 30s
        labels: {severity: warning}
        annotations:
          summary: "{{ if and $labels.source $labels.peer }}the path{{ else }}the network{{ end }}{{ with $labels.source }} from {{ . }}{{ end }}{{ with $labels.peer }} to {{ . }}{{ end }}{{ with $labels.rail }} on rail {{ . }}{{ end }} is gray"
          runbook: docs/alerts.md#seampathgray
      - alert: SeamPathQuarantined
        expr: max by (cluster, namespace, source, peer, rail) (seam:path_fault:ratio{level="quarantined"})
        for: 15s
        labels: {severity: critical}
        annotations:
          summary: "{{ if and $labels.source $labels.peer }}the path{{ else }}the network{{ end }}{{ with $labels.source }} from {{ . }}{{ end }}{{ with $labels.peer }} to {{ . }}{{ end }}{{ with $labels.rail }} on rail {{ . }}{{ end }} is quarantined or about to be"
          runbook: docs/alerts.md#seampathquarantined
      - alert: SeamNodeGfsHigh
        # `host` is the engine of a gateway's series, and the node of an agent's.
        expr: >-
          max by (cluster, namespace, host, perspective) (
          label_replace(label_join(
          seam_node_gfs >= 0.4 unless on (cluster, namespace, node, engine) seam:drained:group,
          "host", ";", "engine", "node"), "host", "$1", "host", ";?([^;]+).*"))
          unless on (cluster, namespace, host) seam_drained
          unless on (cluster, namespace, host) label_replace(seam:path_fault:ratio, "host", "$1", "source", "(.+)")
          unless on (cluster, namespace, host) label_replace(seam:path_fault:ratio, "host", "$1", "peer", "(.+)")
          unless on (cluster, namespace, host) label_replace(seam:kv_nic_fault:group, "host", "$1", "node", "(.+)")
          unless on (cluster, namespace) seam:fabric_fault:ratio
        for: 30s
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.host }}: {{ if eq $labels.perspective `source` }}outgoing{{ else }}incoming{{ end }} paths are degraded (gray failure score {{ $value }})"
          runbook: docs/alerts.md#seamnodegfshigh
      # If the NIC has made paths unusable, SeamPathQuarantined reports the fault, because that alert is critical.
      - alert: SeamNicFault
        expr: >-
          max by (cluster, namespace, node, nic) (seam_nic_fault > 0
          unless (seam_nic_fault{kv="true"} and on (cluster, namespace, node) (
          label_replace(seam:path_fault:ratio{level="quarantined"}, "node", "$1", "source", "(.+)")
          or label_replace(seam:path_fault:ratio{level="quarantined"}, "node", "$1", "peer", "(.+)"))))
          unless on (cluster, namespace, node) seam:drained:group
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.nic }} on {{ $labels.node }} is down, slow, flapping or lossy"
          runbook: docs/alerts.md#seamnicfault
      - alert: SeamHeadroomNearlyGone
        # A pool without hosts has no series; count it as 0.
        expr: >-
          (seam:headroom_sessions:max or 0 * seam:headroom_sessions:most1d)
          <= 0.1 * seam:headroom_sessions:most1d
        for: 30s
        labels: {severity: warning}
        annotations:
          summary: "pool {{ $labels.pool }} is nearly out of capacity (free sessions: {{ $value }})"
          runbook: docs/alerts.md#seamheadroomnearlygone
      - alert: SeamLeaseRefusalsRising
        expr: seam:lease_refusals:ratio1m > 0.1
        for: 30s
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.node }}: {{ $value | humanizePercentage }} of lease requests are refused"
          runbook: docs/alerts.md#seamleaserefusalsrising
      - alert: SeamTransferFailures
        expr: seam:transfer_failures:ratio1m > 0.02
        for: 15s
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.node }}: {{ $value | humanizePercentage }} of transfer attempts failed"
          runbook: docs/alerts.md#seamtransferfailures
      # An agent republishes a record after two fifths of its TTL: 24 s for load, 120 s for node. Path records are
      # left out: once the paths are healthy again, their record is left to expire. A load record expires after 60 s,
      # so it is stale for only 15 s and may show in a single scrape: hence `max_over_time` and no `for`.
      - alert: SeamRecordsStale
        expr: >-
          (max by (cluster, namespace, node, kind) (max_over_time(seam_record_age_seconds{kind="load"}[1m])) > 45
          or max by (cluster, namespace, node, kind) (max_over_time(seam_record_age_seconds{kind="node"}[1m])) > 200)
          unless on (cluster, namespace, node) seam:drained:group
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.node }}: oldest {{ $labels.kind }} gossip record is stale ({{ $value }} s old)"
          runbook: docs/alerts.md#seamrecordsstale
      # A suspicion is refuted or confirmed within seconds, so it shows in one scrape at most.
      - alert: SeamMembersSuspected
        expr: >-
          max by (cluster, namespace, node) (max_over_time(seam_members{state="suspect"}[1m])) > 0
          unless on (cluster, namespace, node) seam:drained:group
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.node }}: mesh members failed a membership probe in the last minute (suspected: {{ $value }})"
          runbook: docs/alerts.md#seammemberssuspected
      - alert: SeamMembersLost
        # Drained hosts count on neither side, so they neither raise this alert nor hide the loss of another host.
        expr: >-
          (max by (cluster, namespace, node) (seam_members{state="alive"})
          - count by (cluster, namespace, node) (seam_drained{state="alive"})
          or max by (cluster, namespace, node) (seam_members{state="alive"}))
          < on (cluster, namespace) group_left ()
          sum by (cluster, namespace) (up{job="seam"} unless on (cluster, namespace, node) seam:drained:group)
          unless on (cluster, namespace, node) seam:drained:group
        for: 30s
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.node }} sees fewer live mesh members ({{ $value }}) than Prometheus can scrape"
          runbook: docs/alerts.md#seammemberslost
      - alert: SeamSamplesDiscarded
        expr: >-
          sum by (cluster, namespace, node) (rate(seam_samples_discarded_total[1m]))
          / (sum by (cluster, namespace, node) (rate(seam_probes_total[1m])) > 0) > 0.25
          unless on (cluster, namespace, node) seam:drained:group
        for: 30s
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.node }} discards {{ $value | humanizePercentage }} of its path samples"
          runbook: docs/alerts.md#seamsamplesdiscarded
      - alert: SeamNodeFrozen
        expr: >-
          max by (cluster, namespace, node) (seam_node_frozen) == 1
          unless on (cluster, namespace, node) seam:drained:group
        for: 15s
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.node }}: agent is too short of CPU time to measure paths; path states are frozen"
          runbook: docs/alerts.md#seamnodefrozen
      - alert: SeamJournalGaps
        # A gap is counted only when journal writes resume; until then the lost steps show as queue drops.
        expr: >-
          (sum by (cluster, namespace, node) (increase(seam_journal_gaps_total[5m])) > 0
          or sum by (cluster, namespace, node) (seam:queue_dropped:increase5m{queue="journal"}) > 0)
          unless on (cluster, namespace, node) seam:drained:group
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.node }}: journal entries were dropped"
          runbook: docs/alerts.md#seamjournalgaps
      - alert: SeamQueueDropped
        expr: >-
          seam:queue_dropped:increase5m{queue!="journal"} > 0
          unless on (cluster, namespace, node) seam:drained:group
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.node }}: queue {{ $labels.queue }} dropped or rejected work"
          runbook: docs/alerts.md#seamqueuedropped
      - alert: SeamRecovering
        expr: >-
          max by (cluster, namespace, node) (seam_recovering) == 1
          unless on (cluster, namespace, node) seam:drained:group
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.node }} is recovering from a crash and grants no leases"
          runbook: docs/alerts.md#seamrecovering
      # A gateway itself leaves out the engines on its own drained host.
      - alert: SeamEngineDown
        expr: >-
          max by (cluster, namespace, engine) (seam_engine_fault{fault="down"}
          unless on (cluster, namespace, node)
          (seam:drained:group unless on (cluster, namespace, node) seam_gateway_engines))
          unless on (cluster, namespace, engine) label_replace(seam_drained, "engine", "$1", "host", "(.+)")
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: "engine {{ $labels.engine }} is dead, asleep or stuck"
          runbook: docs/alerts.md#seamenginedown
      # A circuit breaker closes for each trial request, so look back for a minute.
      - alert: SeamEngineFailing
        expr: >-
          max by (cluster, namespace, engine) (max_over_time(seam_engine_fault{fault="failing"}[1m]))
          unless on (cluster, namespace, engine) label_replace(seam_drained, "engine", "$1", "host", "(.+)")
          unless on (cluster, namespace, engine) seam_engine_fault{fault=~"down|drained"}
        for: 3m
        labels: {severity: warning}
        annotations:
          summary: "engine {{ $labels.engine }} is up, but it or one of its ranks fails requests"
          runbook: docs/alerts.md#seamenginefailing
      - alert: SeamEngineSlow
        expr: max by (cluster, namespace, engine) (seam_engine_fault{fault="slow"})
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: "engine {{ $labels.engine }} is far slower than its peers"
          runbook: docs/alerts.md#seamengineslow
      - alert: SeamEngineSilent
        expr: >-
          max by (cluster, namespace, node) (seam_engine_silent_seconds) > 0
          unless on (cluster, namespace, node) seam:drained:group
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.node }}: engine has stopped reporting its load"
          runbook: docs/alerts.md#seamenginesilent
      - alert: SeamGatewayNoEngine
        expr: >-
          max by (cluster, namespace, node) (seam_gateway_engines{state="up"}) == 0
          unless on (cluster, namespace, node) seam:drained:group
        for: 30s
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.node }}: gateway has no available engine"
          runbook: docs/alerts.md#seamgatewaynoengine
      - alert: SeamModelDown
        expr: min by (cluster, namespace, model) (seam_gateway_model_up) == 0
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: "model {{ $labels.model }} has no engine that can serve it"
          runbook: docs/alerts.md#seammodeldown
      - alert: SeamModelFailures
        expr: >-
          seam:model_errors:increase5m / seam:model_requests:increase5m > 0.02
          and seam:model_errors:increase5m >= 3
          unless on (cluster, namespace, node, model) seam_gateway_model_up == 0
        for: 15s
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.node }}: {{ $value | humanizePercentage }} of the requests for {{ $labels.model }} failed or were cut off"
          runbook: docs/alerts.md#seammodelfailures
      - alert: SeamDiscoveryDown
        expr: >-
          min by (cluster, namespace, node) (seam_discovery_up) == 0
          unless on (cluster, namespace, node) seam:drained:group
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.node }}: gateway cannot watch its pods, and serves from the last known ones"
          runbook: docs/alerts.md#seamdiscoverydown
      - alert: SeamWrongOutput
        expr: max by (cluster, namespace, action) (seam_gateway_wrong_output{action!="drained"}) > 0
        labels: {severity: critical}
        annotations:
          summary: "an engine or pair gives wrong output ({{ $labels.action }})"
          runbook: docs/alerts.md#seamwrongoutput
      # A fast burn uses up the allowance of misses at ten times its rate, and a slow one at twice. The shorter window of
      # each ends the alert soon after the misses. A class that allows many misses burns fast if half of it misses.
      - alert: SeamTargetMissed
        expr: >-
          max by (cluster, namespace, workload, target) (
          ((seam:targets_missed:ratio5m > on (cluster, namespace, workload) group_left () clamp_max(10 * seam:targets_allowance:min, 0.5)
          and seam:targets_missed:ratio1m > on (cluster, namespace, workload) group_left () seam:targets_allowance:min)
          or (seam:targets_missed:ratio1h > on (cluster, namespace, workload) group_left () 2 * seam:targets_allowance:min
          and seam:targets_missed:ratio5m > on (cluster, namespace, workload) group_left () 2 * seam:targets_allowance:min))
          and sum by (cluster, namespace, workload, target, streamed) (increase(seam_gateway_targets_total{result="missed"}[5m])) >= 3)
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "{{ $value | humanizePercentage }} of the class {{ $labels.workload }} miss its {{ $labels.target }}_target"
          runbook: docs/alerts.md#seamtargetmissed
      - alert: SeamGatewayFailures
        expr: >-
          (seam:gateway_failures:ratio5m > 0.02
          and sum by (cluster, namespace, node) (seam:gateway_requests:increase5m{code=~"5.."}) >= 3)
          or on (cluster, namespace, node)
          (sum by (cluster, namespace, node, workload) (seam:gateway_requests:increase5m{code=~"5.."}) >= 3)
          / sum by (cluster, namespace, node, workload) (seam:gateway_requests:increase5m) > 0.02
        for: 15s
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.node }}: {{ $value | humanizePercentage }} of gateway requests{{ with $labels.workload }} of the class {{ . }}{{ end }} failed with a 5xx"
          runbook: docs/alerts.md#seamgatewayfailures
      - alert: SeamGatewayBroken
        expr: >-
          sum by (cluster, namespace, node) (seam:gateway_unfinished:increase5m{reason="broken"})
          / sum by (cluster, namespace, node) (seam:gateway_requests:increase5m) > 0.02
          and sum by (cluster, namespace, node) (seam:gateway_unfinished:increase5m{reason="broken"}) >= 3
        for: 15s
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.node }}: {{ $value | humanizePercentage }} of gateway responses were cut off midway"
          runbook: docs/alerts.md#seamgatewaybroken
      - alert: SeamGatewaySilent
        # `unless` instead of `>`: a gateway that has never responded has no series of responses.
        expr: >-
          (sum by (cluster, namespace, node) (seam:gateway_unfinished:increase5m{reason="left"}) >= 3
          unless sum by (cluster, namespace, node) (seam:gateway_unfinished:increase5m{reason="left"})
          <= sum by (cluster, namespace, node) (seam:gateway_requests:increase5m))
          or on (cluster, namespace, node)
          (sum by (cluster, namespace, node, workload) (seam:gateway_unfinished:increase5m{reason="left"}) >= 3
          unless sum by (cluster, namespace, node, workload) (seam:gateway_unfinished:increase5m{reason="left"})
          <= sum by (cluster, namespace, node, workload) (seam:gateway_requests:increase5m))
        for: 15s
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.node }}: more clients{{ with $labels.workload }} of the class {{ . }}{{ end }} disconnect before a response starts than receive one"
          runbook: docs/alerts.md#seamgatewaysilent
