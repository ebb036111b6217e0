# Agents on a Kubernetes cluster: one on every node labelled seam.role=prefill or seam.role=decode.
#
#   seamctl certs init ca --cluster prod                     (once; ca-key.pem stays with you)
#   for node in …; do seamctl certs issue ca "$node" --out certs; done
#   kubectl apply -f seam.yaml                               (after reviewing the two configurations;
#                                                             pods wait for the two secrets)
#   kubectl -n seam create secret generic seam-certificates --from-file=certs
#   kubectl -n seam create secret generic seam-token --from-literal=token="$(openssl rand -hex 24)"
#
# Replace the image seam:latest with your own, in a registry that the nodes can pull from. It needs both programs, a
# shell and busybox, as built by testbed/packages/image.
#
# To renew a certificate: issue it into the directory certs, recreate the secret
# (kubectl -n seam create secret generic seam-certificates --from-file=certs --dry-run=client -o yaml |
# kubectl apply -f -), and delete the node's pod. A pod copies its certificate only at startup, so SIGHUP alone reloads
# the old one. Drain a decode host first, as for an update.
#
# The pods meet the restricted Pod Security level. Run an engine in the agent's pod, or see the volume shm.
#
# Rails here use the pods' own addresses. To use a NIC of the node as a rail, set hostNetwork and dnsPolicy:
# ClusterFirstWithHostNet (the seeds are a Service name), and bind the rail to the NIC's address. Network policies then
# do not apply to the agent. Rails over NIXL, UCX or verbs need an image built with that backend and its libraries,
# access to the devices, and permission to lock memory. Policies must allow their traffic.
apiVersion: v1
kind: Namespace
metadata:
  name: seam
---
apiVersion: v1
kind: ServiceAccount
metadata:
  name: seam
  namespace: seam
automountServiceAccountToken: false
---
apiVersion: v1
kind: ConfigMap
metadata:
  name: seam
  namespace: seam
data:
  # @NODE@, @IP@ and @ANY@ are replaced when a pod starts.
  common.toml: |
    [mesh]
    bind = "@ANY@:7981"
    advertise = "@IP@"
    seeds = ["seam-mesh.seam.svc:7981"]
    size = "lan"

    [tls]
    ca = "/etc/seam/ca.pem"
    cert = "/etc/seam/node.pem"
    key = "/etc/seam/node-key.pem"

    [api]
    bind = "@ANY@:7980"
    token_file = "/etc/seam-token/token"

    [[rails]]
    name = "rail0"
    bind = "@ANY@:7982"
    bandwidth_gbps = 25.0

    [journal]
    dir = "/var/lib/seam/journal"
    retain = "512MiB"
  prefill.toml: |
    [node]
    name = "@NODE@"
    cluster = "prod"
    roles = ["prefill"]
    data_dir = "/dev/shm/seam-prefill.state"

    [arena]
    path = "/dev/shm/seam-prefill"
    size = "4GiB"
  decode.toml: |
    [node]
    name = "@NODE@"
    cluster = "prod"
    roles = ["decode"]
    data_dir = "/dev/shm/seam-decode.state"

    [decode]
    pool = "pool-a"
    max_sessions = 64
    kv_bytes = "4GiB"

    [arena]
    path = "/dev/shm/seam-decode"
    size = "4GiB"
  render: |
    set -eu
    # [::] covers all addresses of both families, but is unavailable without IPv6.
    case "$IPS" in *:*) any='[::]' ;; *) any=0.0.0.0 ;; esac
    cat "/config/$ROLE.toml" /config/common.toml |
      sed -e "s/@NODE@/$NODE/g" -e "s/@IP@/$IP/g" -e "s/@ANY@/$any/g" >/etc/seam/agent.toml
    # One secret holds all certificates; the agent gets only its own. It is named after the node, in shortened form if
    # the node's name exceeds 64 characters.
    name=$(seam-agent --config /etc/seam/agent.toml --check | sed -n '/^\[node\]/,/^name/s/^name = "\(.*\)"/\1/p')
    cp /certificates/ca.pem /etc/seam/ca.pem
    cp "/certificates/$name.pem" /etc/seam/node.pem
    (umask 077 && cat "/certificates/$name-key.pem" >/etc/seam/node-key.pem)
---
# Every agent is a seed.
apiVersion: v1
kind: Service
metadata:
  name: seam-mesh
  namespace: seam
spec:
  clusterIP: None
  ipFamilyPolicy: PreferDualStack
  publishNotReadyAddresses: true
  selector:
    app: seam
  ports:
    - {name: mesh, port: 7981, protocol: UDP}
---
# The Service through which a gateway reaches the prefill agent on its own node.
apiVersion: v1
kind: Service
metadata:
  name: seam-prefill
  namespace: seam
spec:
  internalTrafficPolicy: Local
  selector:
    app: seam
    seam.role: prefill
  ports:
    - {name: api, port: 7980}
---
apiVersion: apps/v1
kind: DaemonSet
metadata:
  name: seam-prefill
  namespace: seam
spec:
  selector:
    matchLabels: {app: seam, seam.role: prefill}
  updateStrategy:
    type: RollingUpdate
    rollingUpdate: {maxUnavailable: 1}
  template:
    metadata:
      labels: {app: seam, seam.role: prefill}
    spec:
      serviceAccountName: seam
      automountServiceAccountToken: false
      nodeSelector:
        seam.role: prefill
      # On shutdown the agent drains, gives transfers 5 s, releases leases and leaves the mesh.
      terminationGracePeriodSeconds: 30
      securityContext:
        runAsNonRoot: true
        runAsUser: 10001
        runAsGroup: 10001
        fsGroup: 10001
        seccompProfile: {type: RuntimeDefault}
      # Accelerator nodes are often tainted: add the tolerations that yours need here. Without them, pods are silently
      # not scheduled there.
      initContainers:
        - name: render
          image: seam:latest
          command: ["/bin/sh", "/config/render"]
          env: &env
            - {name: ROLE, value: prefill}
            - name: NODE
              valueFrom: {fieldRef: {fieldPath: spec.nodeName}}
            - name: IP
              valueFrom: {fieldRef: {fieldPath: status.podIP}}
            - name: IPS
              valueFrom: {fieldRef: {fieldPath: status.podIPs}}
          securityContext: &confined
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
          resources:
            requests: {cpu: 10m, memory: 32Mi}
            limits: {memory: 64Mi}
          volumeMounts:
            - {name: config, mountPath: /config, readOnly: true}
            - {name: certificates, mountPath: /certificates, readOnly: true}
            - {name: etc, mountPath: /etc/seam}
      containers:
        - name: agent
          image: seam:latest
          command: ["seam-agent", "--config", "/etc/seam/agent.toml", "--log-format", "json"]
          ports:
            - {name: api, containerPort: 7980}
            - {name: mesh, containerPort: 7981, protocol: UDP}
            - {name: rail, containerPort: 7982, protocol: UDP}
          # The arena is mapped and touched before the API listens, about a second for 4 GiB: the liveness probe
          # begins after that.
          startupProbe:
            httpGet: {path: /healthz, port: api}
            periodSeconds: 2
            failureThreshold: 300
          readinessProbe:
            httpGet: {path: /readyz, port: api}
            periodSeconds: 2
          livenessProbe:
            httpGet: {path: /healthz, port: api}
            periodSeconds: 10
            failureThreshold: 3
          securityContext: *confined
          # An agent that is starved of CPU cannot measure latency. The arena counts towards its memory.
          resources:
            requests: {cpu: 500m, memory: 4608Mi}
            limits: {memory: 5Gi}
          volumeMounts:
            - {name: etc, mountPath: /etc/seam, readOnly: true}
            - {name: token, mountPath: /etc/seam-token, readOnly: true}
            - {name: journal, mountPath: /var/lib/seam}
            - {name: shm, mountPath: /dev/shm}
      volumes:
        - name: config
          configMap: {name: seam}
        - name: certificates
          secret: {secretName: seam-certificates}
        - name: token
          secret: {secretName: seam-token, defaultMode: 0440}
        - name: etc
          emptyDir: {medium: Memory, sizeLimit: 1Mi}
        # The journal, limited by journal.retain. It is deleted with the pod; use a PersistentVolumeClaim to keep it.
        - name: journal
          emptyDir: {sizeLimit: 1Gi}
        # The arena, and the state that must live as long: after a kill, a decode host reads there how long its previous
        # incarnation's leases may last. The engine's container mounts it too, and must run as user 10001, because only
        # the owner can access the arena file. For an engine in a separate pod, share the node's memory with hostPath:
        # {path: /dev/shm, type: Directory} in both pods. That needs the privileged Pod Security level
        # (kubectl label namespace seam pod-security.kubernetes.io/enforce=privileged).
        - name: shm
          emptyDir: {medium: Memory, sizeLimit: 4608Mi}
---
apiVersion: apps/v1
kind: DaemonSet
metadata:
  name: seam-decode
  namespace: seam
spec:
  selector:
    matchLabels: {app: seam, seam.role: decode}
  # A decode host's sessions outlast its pod's grace period. To update it, drain it (seamctl drain), wait until it has
  # no leases (seamctl lease list), then delete its pod.
  updateStrategy:
    type: OnDelete
  template:
    metadata:
      labels: {app: seam, seam.role: decode}
    spec:
      serviceAccountName: seam
      automountServiceAccountToken: false
      nodeSelector:
        seam.role: decode
      # On shutdown the agent drains, gives transfers 5 s, releases leases and leaves the mesh.
      terminationGracePeriodSeconds: 30
      securityContext:
        runAsNonRoot: true
        runAsUser: 10001
        runAsGroup: 10001
        fsGroup: 10001
        seccompProfile: {type: RuntimeDefault}
      # Accelerator nodes are often tainted: add the tolerations that yours need here. Without them, pods are silently
      # not scheduled there.
      initContainers:
        - name: render
          image: seam:latest
          command: ["/bin/sh", "/config/render"]
          env: &env
            - {name: ROLE, value: decode}
            - name: NODE
              valueFrom: {fieldRef: {fieldPath: spec.nodeName}}
            - name: IP
              valueFrom: {fieldRef: {fieldPath: status.podIP}}
            - name: IPS
              valueFrom: {fieldRef: {fieldPath: status.podIPs}}
          securityContext: &confined
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
          resources:
            requests: {cpu: 10m, memory: 32Mi}
            limits: {memory: 64Mi}
          volumeMounts:
            - {name: config, mountPath: /config, readOnly: true}
            - {name: certificates, mountPath: /certificates, readOnly: true}
            - {name: etc, mountPath: /etc/seam}
      containers:
        - name: agent
          image: seam:latest
          command: ["seam-agent", "--config", "/etc/seam/agent.toml", "--log-format", "json"]
          ports:
            - {name: api, containerPort: 7980}
            - {name: mesh, containerPort: 7981, protocol: UDP}
            - {name: rail, containerPort: 7982, protocol: UDP}
          # The arena is mapped and touched before the API listens, about a second for 4 GiB: the liveness probe
          # begins after that.
          startupProbe:
            httpGet: {path: /healthz, port: api}
            periodSeconds: 2
            failureThreshold: 300
          readinessProbe:
            httpGet: {path: /readyz, port: api}
            periodSeconds: 2
          livenessProbe:
            httpGet: {path: /healthz, port: api}
            periodSeconds: 10
            failureThreshold: 3
          securityContext: *confined
          # An agent that is starved of CPU cannot measure latency. The arena counts towards its memory.
          resources:
            requests: {cpu: 500m, memory: 4608Mi}
            limits: {memory: 5Gi}
          volumeMounts:
            - {name: etc, mountPath: /etc/seam, readOnly: true}
            - {name: token, mountPath: /etc/seam-token, readOnly: true}
            - {name: journal, mountPath: /var/lib/seam}
            - {name: shm, mountPath: /dev/shm}
      volumes:
        - name: config
          configMap: {name: seam}
        - name: certificates
          secret: {secretName: seam-certificates}
        - name: token
          secret: {secretName: seam-token, defaultMode: 0440}
        - name: etc
          emptyDir: {medium: Memory, sizeLimit: 1Mi}
        # The journal, limited by journal.retain. It is deleted with the pod; use a PersistentVolumeClaim to keep it.
        - name: journal
          emptyDir: {sizeLimit: 1Gi}
        # The arena, and the state that must live as long: after a kill, a decode host reads there how long its previous
        # incarnation's leases may last. The engine's container mounts it too, and must run as user 10001, because only
        # the owner can access the arena file. For an engine in a separate pod, share the node's memory with hostPath:
        # {path: /dev/shm, type: Directory} in both pods. That needs the privileged Pod Security level
        # (kubectl label namespace seam pod-security.kubernetes.io/enforce=privileged).
        - name: shm
          emptyDir: {medium: Memory, sizeLimit: 4608Mi}
---
# Allows UDP between agents, and API access from labelled pods. All other ingress is denied.
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: seam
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
        - {port: 7982, protocol: UDP}
    - from:
        - namespaceSelector: {}
          podSelector:
            matchLabels: {seam.client: "true"}
      ports:
        - {port: 7980, protocol: TCP}
    - from:
        - namespaceSelector:
            matchLabels: {kubernetes.io/metadata.name: monitoring}
      ports:
        - {port: 7980, protocol: TCP}
  egress:
    - to:
        - podSelector:
            matchLabels: {app: seam}
      ports:
        - {port: 7981, protocol: UDP}
        - {port: 7982, protocol: UDP}
    # DNS to any address: the server may be a cache on the node (NodeLocal DNSCache), which no pod selector matches.
    # OpenShift's servers listen on 5353.
    - ports:
        - {port: 53, protocol: UDP}
        - {port: 53, protocol: TCP}
        - {port: 5353, protocol: UDP}
        - {port: 5353, protocol: TCP}
