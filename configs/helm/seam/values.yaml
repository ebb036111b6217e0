# Set a selector under `discovery` for engines that you already run, or `engines.kind` for engines from this chart.

image:
  repository: seam
  # Default: the chart's appVersion.
  tag: ""
  pullPolicy: IfNotPresent
imagePullSecrets: []

# The prefix of every object's name. Default: the release's name, with "-seam" unless it contains that.
fullnameOverride: ""
# Listen on :: and not on 0.0.0.0, for clusters whose pods have IPv6 addresses first.
ipv6: false

# Which pods are engines. Selectors have the syntax of kubectl, such as "app=vllm,tier in (a,b),!canary".
discovery:
  # With false, gateways get no access to the API server, and know only the engines that agents report.
  enabled: true
  # Engines that serve whole requests.
  selector: ""
  prefillSelector: ""
  decodeSelector: ""
  # Default: the release's namespace.
  namespace: ""
  # The engines' HTTP port. For pods with an engine on each of several ports: 8000-8007, or "8000,8100".
  port: 8000
  # Other ports for the pods of one role.
  prefillPort: ""
  decodePort: ""
  # A prefill and a decode pod that have different values for one of these labels are never paired.
  pairLabels: [disaggregatedset.x-k8s.io/revision]

gateway:
  # null leaves the number to an autoscaler of yours.
  replicas: 2
  # At SIGTERM a gateway accepts requests for noticeSeconds more, then gives them drainSeconds to finish. The pod's
  # grace period is 30 s longer than both together.
  noticeSeconds: 10
  drainSeconds: 260
  # Any configuration key, by section, such as {gateway: {wait: 30s}, decode: {max_sessions: 256}}.
  config: {}
  tls:
    # A Secret of type kubernetes.io/tls. With it, the gateway serves HTTPS.
    secretName: ""
  clientKeys:
    # A Secret with one "NAME KEY" per line. Without it, anyone who reaches the Service may use it.
    secretName: ""
    key: keys
  engineKey:
    # A Secret with the engines' --api-key.
    secretName: ""
    key: key
  service:
    type: ClusterIP
    port: 7985
    annotations: {}
  # Otherwise a gateway starts one thread for each CPU of the node.
  threads: 4
  # A gateway rejects requests at 4 GiB of buffered bodies; the memory limit is above that.
  resources:
    requests: {cpu: 500m, memory: 256Mi}
    limits: {memory: 6Gi}
  extraEnv: []
  extraVolumes: []
  extraVolumeMounts: []
  podAnnotations: {}
  podLabels: {}
  nodeSelector: {}
  tolerations: []
  affinity: {}
  priorityClassName: ""

# Gateways and agents authenticate each other with one shared secret.
mesh:
  # A Secret whose key "secret" holds the output of `seamctl secret`. Without it the chart generates one and keeps it
  # across upgrades. Argo CD and `helm template` cannot read the old one, so they need existingSecret.
  existingSecret: ""
  # Rotates the generated secret in three upgrades, two minutes apart: accept, then issue, then drop.
  rotation: ""

# Example engines. The chart creates none by default.
engines:
  # none, mock (needs no GPU), vllm or sglang.
  kind: none
  # false: one Deployment, `both`. true: two, `prefill` and `decode`.
  disaggregated: false
  # Default: "tiny" for mocks, else Qwen/Qwen3-0.6B.
  model: ""
  # Default: Seam's image for mocks, else the vLLM or SGLang release that Seam was tested with.
  image: ""
  # For each role: `replicas` (null leaves it to an autoscaler of yours), `extraArgs`, and `resources`, which default
  # to one NVIDIA GPU for real engines.
  both: {replicas: 2, extraArgs: [], resources: {}}
  prefill: {replicas: 1, extraArgs: [], resources: {}}
  decode: {replicas: 2, extraArgs: [], resources: {}}
  # A terminating engine serves until it has been idle for idleSeconds, and for terminationGracePeriodSeconds at most.
  idleSeconds: 5
  terminationGracePeriodSeconds: 300
  # A Deployment's strategy. The default needs a spare GPU for a rollout; {rollingUpdate: {maxSurge: 0,
  # maxUnavailable: 1}} does not.
  strategy: {}
  # For example HF_TOKEN, from a Secret.
  extraEnv: []
  podAnnotations: {}
  nodeSelector: {}
  tolerations:
    - {key: nvidia.com/gpu, operator: Exists, effect: NoSchedule}
  affinity: {}

# An agent as a sidecar of each example engine: network probes, and leases that hold across gateways.
agents:
  enabled: false
  # As gateway.config.
  config: {}
  # No CPU limit: a throttled agent cannot measure latency.
  resources:
    requests: {cpu: 200m, memory: 128Mi}
    limits: {memory: 512Mi}

# Scales engines by seam_gateway_demand. Prometheus must scrape the gateways (podMonitor).
autoscaling:
  # keda, or hpa, which needs prometheus-adapter with the rule in docs/kubernetes.md.
  kind: keda
  # For keda.
  prometheusUrl: http://prometheus-operated.monitoring.svc:9090
  # The share of each engine's capacity to aim for.
  utilization: 0.7
  # Engines take minutes to start, so scale down slowly.
  scaleDownDelaySeconds: 600
  # One entry for each workload:
  #   - role: decode            # prefill, decode or both
  #     minReplicas: 1
  #     maxReplicas: 8
  #     # For a workload of yours; without these, the example engines of that role.
  #     model: Qwen/Qwen3-32B
  #     scaleTargetRef: {apiVersion: apps/v1, kind: Deployment, name: vllm-decode}
  targets: []

# A route of the Gateway API.
httpRoute:
  enabled: false
  parentRefs: []
  hostnames: []
  # For a whole response. Many proxies default to 15 s, which cuts streams.
  timeout: 1h

# For the Prometheus operator. `labels` are those by which your Prometheus selects such objects.
podMonitor:
  enabled: false
  interval: 15s
  labels: {}
alerts:
  enabled: false
  labels: {}

# A ConfigMap for Grafana's dashboard sidecar.
dashboard:
  enabled: false
  labels: {grafana_dashboard: "1"}

# Restricts ingress to this chart's pods. The metrics name each client and count its tokens, so they are not for
# every pod to read.
networkPolicy:
  # Policies add up. If a policy of yours restricts the gateways' clients, repeat those under `clients`.
  enabled: true
  # Who may send requests, as NetworkPolicy peers. Empty means anyone.
  clients: []
  # Who may read metrics.
  monitoring:
    - namespaceSelector:
        matchLabels: {kubernetes.io/metadata.name: monitoring}

# One for each Deployment.
podDisruptionBudget:
  enabled: false
  maxUnavailable: 1

# OpenShift assigns the ids itself: set runAsUser, runAsGroup and fsGroup to null there.
podSecurityContext:
  runAsNonRoot: true
  runAsUser: 10001
  runAsGroup: 10001
  fsGroup: 10001
  seccompProfile: {type: RuntimeDefault}
