# Engines that a user ran before Seam: they know nothing of it.
apiVersion: apps/v1
kind: Deployment
metadata:
  name: vllm
spec:
  replicas: 2
  selector:
    matchLabels: {app: vllm}
  template:
    metadata:
      labels: {app: vllm}
    spec:
      securityContext: {runAsNonRoot: true, fsGroup: 10001, seccompProfile: {type: RuntimeDefault}}
      containers:
        - name: vllm
          image: localhost/vllm:test
          command: [vllm, serve, tiny, --host=0.0.0.0, --port=8000]
          ports: [{containerPort: 8000}]
          readinessProbe:
            httpGet: {path: /health, port: 8000}
            periodSeconds: 2
            timeoutSeconds: 10
          lifecycle:
            preStop: {sleep: {seconds: 10}}
          securityContext: {allowPrivilegeEscalation: false, capabilities: {drop: [ALL]}}
