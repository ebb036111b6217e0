# Decode engines, which fetch a prompt's KV and write the answer, each with its agent.
#
# When a pod is deleted, both of its preStop hooks begin at once: the agent's sends new requests elsewhere, and the
# engine's holds SIGTERM back until nobody needs the engine. The agent, a sidecar, is stopped last.
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: decode
  namespace: seam
spec:
  # Each needs a certificate: see mesh.yaml.
  replicas: 2
  serviceName: seam-mesh
  podManagementPolicy: Parallel
  # An update goes on once the others have taken the new pod in.
  minReadySeconds: 10
  selector:
    matchLabels: {app: seam, seam.role: decode}
  template:
    metadata:
      labels: {app: seam, seam.role: decode}
    spec:
      serviceAccountName: seam
      enableServiceLinks: false
      # As long as the longest answer may take. An idle pod ends within seconds.
      terminationGracePeriodSeconds: 300
      securityContext:
        runAsNonRoot: true
        runAsUser: 10001
        runAsGroup: 10001
        fsGroup: 10001
        seccompProfile: {type: RuntimeDefault}
      tolerations:
        - {key: nvidia.com/gpu, operator: Exists, effect: NoSchedule}
      initContainers:
        # Writes the agent's configuration. Of all keys in the secret, it hands on this pod's alone.
        - name: configure
          image: seam:latest
          imagePullPolicy: IfNotPresent
          command: [seamctl, init]
          args:
            - --role=decode
            - --name=$(POD)
            - --address=$(IP)
            - --seed=gateway-0.seam-mesh.$(NAMESPACE).svc
            - --seed=seam-mesh.$(NAMESPACE).svc
            - --certs=/certificates
            - --engine=http://127.0.0.1:8000
            - --set=decode.max_sessions=$(MAX_SESSIONS)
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
        - name: agent
          restartPolicy: Always
          image: seam:latest
          imagePullPolicy: IfNotPresent
          command: [seam-agent, --config=/etc/seam/agent.toml, --log-format=json]
          env:
            # Otherwise one for each processor of the node.
            - {name: TOKIO_WORKER_THREADS, value: "2"}
          ports:
            - {name: mesh, containerPort: 7981, protocol: UDP}
            - {name: probes, containerPort: 8981, protocol: UDP}
            - {name: kv-probes, containerPort: 10981, protocol: UDP}
            - {name: metrics, containerPort: 7986}
          # The API is on loopback, out of the kubelet's reach. This fails only where the agent does not answer.
          livenessProbe:
            exec: {command: [seamctl, status]}
            initialDelaySeconds: 10
            timeoutSeconds: 5
            terminationGracePeriodSeconds: 10
          lifecycle:
            preStop:
              exec: {command: [seamctl, drain]}
          terminationMessagePolicy: FallbackToLogsOnError
          # No limit of processor time: an agent that is kept waiting measures no latency.
          resources:
            requests: {cpu: 500m, memory: 128Mi}
            limits: {memory: 512Mi}
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
          volumeMounts:
            - {name: config, mountPath: /etc/seam, readOnly: true}
            - {name: data, mountPath: /var/lib/seam}
      containers:
        - name: vllm
          image: vllm/vllm-openai:v0.32.0
          command: [vllm, serve, $(MODEL)]
          args:
            - --host=$(ENGINE_HOST)
            - --port=8000
            - --max-num-seqs=$(MAX_SESSIONS)
            - --kv-transfer-config
            - '{"kv_connector": "NixlConnector", "kv_role": "kv_consumer", "kv_load_failure_policy": "recompute"}'
          envFrom:
            - configMapRef: {name: seam-settings}
          env:
            # Where other engines reach this one for the KV.
            - name: VLLM_NIXL_SIDE_CHANNEL_HOST
              valueFrom: {fieldRef: {fieldPath: status.podIP}}
            - name: HF_TOKEN
              valueFrom: {secretKeyRef: {name: huggingface, key: token, optional: true}}
          ports:
            - {name: engine, containerPort: 8000}
          # Half an hour to fetch and load the model.
          startupProbe:
            httpGet: {path: /health, port: engine}
            failureThreshold: 180
          readinessProbe:
            httpGet: {path: /health, port: engine}
            timeoutSeconds: 5
          livenessProbe:
            httpGet: {path: /health, port: engine}
            timeoutSeconds: 5
            failureThreshold: 6
            terminationGracePeriodSeconds: 30
          lifecycle:
            # It only waits. It also runs when this container alone is restarted, and a drain would outlast that.
            preStop:
              exec:
                command:
                  - python3
                  - -c
                  - |
                    import http.client, json, time
                    busy = True
                    while busy:
                        time.sleep(2)
                        agent = http.client.HTTPConnection("127.0.0.1", 7980, timeout=10)
                        agent.request("GET", "/v1/status")
                        busy = json.load(agent.getresponse()).get("busy")
          # For a small model. Without an RDMA device among these, the KV goes over TCP.
          resources:
            requests: {cpu: "4", memory: 16Gi}
            limits: {nvidia.com/gpu: 1}
          securityContext:
            # The image's user vllm.
            runAsUser: 2000
            runAsGroup: 0
            allowPrivilegeEscalation: false
            capabilities: {drop: [ALL]}
          volumeMounts:
            - {name: cache, mountPath: /home/vllm/.cache}
            - {name: shm, mountPath: /dev/shm}
      volumes:
        - name: certificates
          secret: {secretName: seam-certificates, defaultMode: 0440}
        - name: config
          emptyDir: {medium: Memory, sizeLimit: 1Mi}
        - name: data
          emptyDir: {}
        # The model, which each new pod fetches. A volumeClaimTemplate of this name in its place keeps it.
        - name: cache
          emptyDir: {}
        # vLLM's processes talk through it, and a container's own has 64 MiB.
        - name: shm
          emptyDir: {medium: Memory, sizeLimit: 8Gi}
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: decode
  namespace: seam
spec:
  maxUnavailable: 1
  unhealthyPodEvictionPolicy: AlwaysAllow
  selector:
    matchLabels: {app: seam, seam.role: decode}
