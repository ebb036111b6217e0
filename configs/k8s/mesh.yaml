# What all pods of Seam share. For Kubernetes 1.29 or later, with NVIDIA's device plugin.
#
# An agent has its pod's name, and needs a certificate of that name. Pods wait until these are there:
#
#   seamctl init --hosts prefill-0,decode-0,decode-1,gateway-0,gateway-1 --out .
#   kubectl -n seam create secret generic seam-certificates --from-file=certs
#
# Before you add a replica, issue its certificate in the same folder, and replace the secret:
#
#   seamctl init --hosts decode-2 --out .
#   kubectl -n seam create secret generic seam-certificates --from-file=certs \
#     --dry-run=client -o yaml | kubectl replace -f -
#
# A pod reads its certificate and the settings below when it starts. After a change of either:
#
#   kubectl -n seam rollout restart statefulset
apiVersion: v1
kind: Namespace
metadata:
  name: seam
  labels:
    # All pods pass this level. It is not enforced, since engines that use RDMA need the capability IPC_LOCK.
    pod-security.kubernetes.io/warn: restricted
---
apiVersion: v1
kind: ConfigMap
metadata:
  name: seam-settings
  namespace: seam
data:
  # For a gated one: kubectl -n seam create secret generic huggingface --from-literal=token=…
  MODEL: Qwen/Qwen3-0.6B
  # Requests that a decode engine runs at once. Its agent gets the same number, so that no queue forms in the engine.
  # That holds for one rank: --max-num-seqs is per rank, and decode.max_sessions is the total of all ranks.
  MAX_SESSIONS: "256"
  # Where a pod's first address is of IPv6: "::" and "[::]:7986".
  ENGINE_HOST: 0.0.0.0
  METRICS_BIND: 0.0.0.0:7986
---
# Nothing here asks Kubernetes for anything. A private registry's imagePullSecrets go here.
apiVersion: v1
kind: ServiceAccount
metadata:
  name: seam
  namespace: seam
automountServiceAccountToken: false
---
# How agents find each other. Their seeds are gateway-0, so that pods that start together form one mesh at
# once, and any pod at all, for when that one is away.
apiVersion: v1
kind: Service
metadata:
  name: seam-mesh
  namespace: seam
spec:
  clusterIP: None
  # A gateway is ready only once it has found an engine.
  publishNotReadyAddresses: true
  selector: {app: seam}
  ports:
    - {name: mesh, port: 7981, protocol: UDP}
---
# What every agent needs. The policy below and that of gateway.yaml add to it; all else is shut, in and out.
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: seam-agents
  namespace: seam
spec:
  podSelector:
    matchLabels: {app: seam}
  policyTypes: [Ingress, Egress]
  ingress:
    - from:
        - podSelector:
            matchLabels: {app: seam}
      ports:
        - {port: 7981, protocol: UDP}
        - {port: 8981, protocol: UDP}
        - {port: 10981, protocol: UDP}
    # Prometheus.
    - from:
        - namespaceSelector:
            matchLabels: {kubernetes.io/metadata.name: monitoring}
      ports:
        - {port: 7986, protocol: TCP}
  egress:
    # Among these pods, the rules of the one that is called decide.
    - to:
        - podSelector:
            matchLabels: {app: seam}
    # A name server may be a cache on the node, which no selector finds. OpenShift's listen on 5353.
    - ports:
        - {port: 53, protocol: UDP}
        - {port: 53, protocol: TCP}
        - {port: 5353, protocol: UDP}
        - {port: 5353, protocol: TCP}
---
# No client reaches an engine but through a gateway: a request with a wrong kv_transfer_params can end it.
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: seam-engines
  namespace: seam
spec:
  podSelector:
    matchLabels: {app: seam}
    matchExpressions:
      - {key: seam.role, operator: In, values: [prefill, decode]}
  policyTypes: [Ingress, Egress]
  ingress:
    # The KV. Beside its side channel, NIXL listens on whichever ports the system gives it.
    - from:
        - podSelector:
            matchLabels: {app: seam}
            matchExpressions:
              - {key: seam.role, operator: In, values: [prefill, decode]}
    - from:
        - podSelector:
            matchLabels: {app: seam, seam.role: gateway}
        # vLLM has its metrics on the port of its API. Leave this out unless you scrape them.
        - namespaceSelector:
            matchLabels: {kubernetes.io/metadata.name: monitoring}
      ports:
        - {port: 8000, protocol: TCP}
  egress:
    # The model's download.
    - ports:
        - {port: 443, protocol: TCP}
# With the Prometheus operator, add what follows. It gives the labels that Seam's alerts and dashboard expect.
# ---
# apiVersion: monitoring.coreos.com/v1
# kind: PodMonitor
# metadata:
#   name: seam-agents
#   namespace: seam
# spec:
#   jobLabel: app
#   selector:
#     matchLabels: {app: seam}
#   podMetricsEndpoints:
#     - port: metrics
#       interval: 15s
#       honorLabels: true
#       relabelings:
#         - {sourceLabels: [__meta_kubernetes_pod_name], targetLabel: node}
#         - {sourceLabels: [__meta_kubernetes_pod_label_seam_role], targetLabel: role}
