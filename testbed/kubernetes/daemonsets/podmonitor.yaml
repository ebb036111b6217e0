# For clusters with the Prometheus operator. The labels are those that the alerts expect.
apiVersion: monitoring.coreos.com/v1
kind: PodMonitor
metadata:
  name: seam
  namespace: seam
spec:
  jobLabel: app
  selector:
    matchLabels: {app: seam}
  podMetricsEndpoints:
    - port: api
      path: /metrics
      interval: 15s
      authorization:
        credentials: {name: seam-token, key: token}
      relabelings:
        - sourceLabels: [__meta_kubernetes_pod_node_name]
          targetLabel: node
        - sourceLabels: [__meta_kubernetes_pod_label_seam_role]
          targetLabel: role
