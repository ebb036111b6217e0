# Every option at once, with text that would break an unquoted template.
image: {repository: "registry.example:5000/seam", tag: 20260101}
imagePullSecrets: [{name: registry}]
discovery:
  selector: "!canary,tier in (a, b) zone notin (c),role != prefill,gpu,index<2"
  port: "8000-8007, 9000"
  prefillPort: 8100
  decodePort: "8200"
  pairLabels: [example.com/revision, "7"]
gateway:
  config:
    decode: {max_sessions: 2000000}
    gateway:
      reserve: {interactive: 0.3}
      classes: [{model: "a: \"b\" #$(HOME) {{ c }}", workload: batch}]
  tls: {secretName: "123"}
  clientKeys: {secretName: clients}
  engineKey: {secretName: engines, key: "true"}
  service: {type: LoadBalancer, port: 443, annotations: {example.com/internal: "true"}}
  extraEnv: [{name: RUST_LOG, value: debug}]
  extraVolumes: [{name: ca, configMap: {name: ca}}]
  extraVolumeMounts: [{name: ca, mountPath: /ca}]
  podAnnotations: {note: "a: b"}
  podLabels: {team: "7"}
  nodeSelector: {pool: cpu}
  tolerations: [{operator: Exists}]
  affinity: {podAntiAffinity: {}}
  priorityClassName: system-cluster-critical
engines:
  kind: vllm
  disaggregated: true
  model: "a: \"b\" #$(HOME) {{ c }}"
  decode: {extraArgs: [--max-model-len, 1000000]}
  extraEnv: [{name: HF_TOKEN, valueFrom: {secretKeyRef: {name: huggingface, key: token}}}]
  podAnnotations: {note: "a: b"}
  nodeSelector: {pool: gpu}
  strategy: {rollingUpdate: {maxSurge: 0, maxUnavailable: 1}}
agents:
  enabled: true
  config: {decode: {max_sessions: 256}}
autoscaling:
  targets:
    - {role: decode, maxReplicas: 8}
    - role: both
      model: other/model
      minReplicas: 2
      maxReplicas: 4
      scaleTargetRef: {apiVersion: leaderworkerset.x-k8s.io/v1, kind: LeaderWorkerSet, name: other}
httpRoute: {enabled: true, parentRefs: [{name: public}], hostnames: ["*.example.com"]}
podMonitor: {enabled: true, labels: {release: prometheus}}
alerts: {enabled: true, labels: {release: prometheus}}
dashboard: {enabled: true}
networkPolicy: {enabled: true, clients: [{namespaceSelector: {matchLabels: {team: chat}}}]}
podDisruptionBudget: {enabled: true, maxUnavailable: 25%}
