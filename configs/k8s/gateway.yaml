# Gateways: OpenAI's API for all engines, at http://seam-gateway.seam.svc:7985/v1.
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: gateway
  namespace: seam
spec:
  # Each needs a certificate: see mesh.yaml.
  replicas: 2
  serviceName: seam-mesh
  podManagementPolicy: Parallel
  # An update goes on once the others have taken the new pod in.
  minReadySeconds: 10
  selector:
    matchLabels: {app: seam, seam.role: gateway}
  template:
    metadata:
      labels: {app: seam, seam.role: gateway}
    spec:
      serviceAccountName: seam
      enableServiceLinks: false
      # At SIGTERM it takes requests for gateway.notice, until the service sends none, and gives answers gateway.drain.
      # Keep their sum below this period, so that the gateway still leaves its mesh before it is killed.
      terminationGracePeriodSeconds: 300
      securityContext:
        runAsNonRoot: true
        runAsUser: 10001
        runAsGroup: 10001
        fsGroup: 10001
        seccompProfile: {type: RuntimeDefault}
      topologySpreadConstraints:
        - topologyKey: kubernetes.io/hostname
          maxSkew: 1
          whenUnsatisfiable: ScheduleAnyway
          labelSelector:
            matchLabels: {app: seam, seam.role: gateway}
      initContainers:
        # Writes the agent's configuration. Of all keys in the secret, it hands on this pod's alone.
        - name: configure
          image: seam:latest
          imagePullPolicy: IfNotPresent
          command: [seamctl, init]
          args:
            - --role=gateway
            - --name=$(POD)
            - --address=$(IP)
            - --seed=gateway-0.seam-mesh.$(NAMESPACE).svc
            - --seed=seam-mesh.$(NAMESPACE).svc
            - --certs=/certificates
            - --set=gateway.notice=10s
            - --set=gateway.drain=280s
            - --set=metrics.bind=$(METRICS_BIND)
            - --set=node.data_dir=/var/lib/seam
            - --out=/etc/seam
            - --force
          envFrom:
            - configMapRef: {name: seam-settings}
          env:
            - name: POD
              valueFrom: {fieldRef: {fieldPath: metadata.name}}
            - name: NAMESPACE
              valueFrom: {fieldRef: {fieldPath: metadata.namespace}}
            - name: IP
              valueFrom: {fieldRef: {fieldPath: status.podIP}}
          terminationMessagePolicy: FallbackToLogsOnError
          resources:
            requests: {cpu: 10m, memory: 32Mi}
            limits: {memory: 128Mi}
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
          volumeMounts:
            - {name: certificates, mountPath: /certificates, readOnly: true}
            - {name: config, mountPath: /etc/seam}
      containers:
        - name: agent
          image: seam:latest
          imagePullPolicy: IfNotPresent
          command: [seam-agent, --config=/etc/seam/agent.toml, --log-format=json]
          env:
            # Otherwise one for each processor of the node.
            - {name: TOKIO_WORKER_THREADS, value: "4"}
          ports:
            - {name: http, containerPort: 7985}
            - {name: mesh, containerPort: 7981, protocol: UDP}
            - {name: metrics, containerPort: 7986}
          # The API is on loopback, out of the kubelet's reach. This fails only where the agent does not answer.
          livenessProbe:
            exec: {command: [seamctl, status]}
            initialDelaySeconds: 10
            timeoutSeconds: 5
            terminationGracePeriodSeconds: 10
          # Ready while it knows an engine that is up.
          readinessProbe:
            httpGet: {path: /health, port: http}
            periodSeconds: 2
          terminationMessagePolicy: FallbackToLogsOnError
          # It turns requests away by itself at 4 GiB of bodies and 16,384 connections: the limit lies above both.
          resources:
            requests: {cpu: "1", memory: 512Mi}
            limits: {memory: 6Gi}
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
          volumeMounts:
            - {name: config, mountPath: /etc/seam, readOnly: true}
            - {name: data, mountPath: /var/lib/seam}
      volumes:
        - name: certificates
          secret: {secretName: seam-certificates, defaultMode: 0440}
        - name: config
          emptyDir: {medium: Memory, sizeLimit: 1Mi}
        - name: data
          emptyDir: {}
---
apiVersion: v1
kind: Service
metadata:
  name: seam-gateway
  namespace: seam
spec:
  selector: {app: seam, seam.role: gateway}
  ports:
    - {name: http, port: 7985, targetPort: http, appProtocol: http}
---
# Whoever reaches the service may use it. Name your clients under `from`, or give them keys (gateway.token_file).
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: seam-gateway
  namespace: seam
spec:
  podSelector:
    matchLabels: {app: seam, seam.role: gateway}
  policyTypes: [Ingress]
  ingress:
    - ports:
        - {port: 7985, protocol: TCP}
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: gateway
  namespace: seam
spec:
  maxUnavailable: 1
  unhealthyPodEvictionPolicy: AlwaysAllow
  selector:
    matchLabels: {app: seam, seam.role: gateway}
