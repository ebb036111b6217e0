# Values for a gateway that only watches engines, while another router keeps the clients. See docs/examine.md#watch.
# Add your engines' labels: --set discovery.selector=app=vllm
gateway:
  replicas: 1
  config:
    gateway: {output_check: observe}
  resources:
    requests: {cpu: 100m, memory: 128Mi}
    limits: {memory: 1Gi}

# The gateway may hold the engines' key, so no other pod may send it requests. Prometheus is expected in the namespace
# `monitoring`; networkPolicy.monitoring changes that.
networkPolicy:
  clients:
    - podSelector:
        matchLabels: {app.kubernetes.io/name: seam}

# These two need the Prometheus operator.
podMonitor: {enabled: true}
alerts: {enabled: true}
