# Agents on a Kubernetes cluster: one on every node labelled seam.role=prefill or seam.role=decode.
#
#   seamctl certs init ca --cluster prod                     (once; ca-key.pem stays with you)
#   for node in …; do seamctl certs issue ca "$node" --out certs; done
#   kubectl apply -f seam.yaml                               (after a look at the two configurations;
#                                                             pods wait for the two secrets)
#   kubectl -n seam create secret generic seam-certificates --from-file=certs
#   kubectl -n seam create secret generic seam-token --from-literal=token="$(openssl rand -hex 24)"
#
# The image seam:latest stands for yours: one with both programs, a shell and busybox, as testbed/packages/image
# makes it, from a registry that the nodes can pull from.
#
# A certificate that is renewed: issue it into the folder certs, make the secret anew
# (kubectl -n seam create secret generic seam-certificates --from-file=certs --dry-run=client -o yaml |
# kubectl apply -f -), and delete the node's pod. A pod copies its own certificate once, when it starts, so
# that SIGHUP alone finds the old one. Drain a decode host before, as for an update.
#
# The pods pass the Pod Security level restricted. An engine is a container of the agent's pod, or see the volume shm.
#
# Rails here are the pods' own addresses. Where a rail is a network card of the node, set hostNetwork
# and dnsPolicy: ClusterFirstWithHostNet (the seeds are a service's name), and bind the rail to the card's address;
# network policies then no longer reach the agent. Rails over NIXL, UCX or verbs need an image with a build that
# has them and their libraries, their devices, and the right to lock memory; policies must let in what their
# transports use.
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
    # [::] is every address of both families, but not to be had where there is no IPv6.
    case "$IPS" in *:*) any='[::]' ;; *) any=0.0.0.0 ;; esac
    cat "/config/$ROLE.toml" /config/common.toml |
      sed -e "s/@NODE@/$NODE/g" -e "s/@IP@/$IP/g" -e "s/@ANY@/$any/g" >/etc/seam/agent.toml
    # Of all certificates, which lie in one secret, the agent sees its own. It has the node's name, or what becomes of
    # one with more than 64 characters.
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
# Where a gateway asks a prefill host of its own node.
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
      # It drains, gives transfers 5 s, hands back leases and leaves.
      terminationGracePeriodSeconds: 30
      securityContext:
        runAsNonRoot: true
        runAsUser: 10001
        runAsGroup: 10001
        fsGroup: 10001
        seccompProfile: {type: RuntimeDefault}
      # Nodes with accelerators are often tainted: add the tolerations that yours need here. Without them no pod
      # appears there, and nothing says why.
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
          # An agent that gets no processor in time measures no latency. The arena counts as its memory.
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
        # The journal, of journal.retain at most. It goes with the pod: a claim for a volume keeps it.
        - name: journal
          emptyDir: {sizeLimit: 1Gi}
        # The arena, and beside it what must live as long: a decode host that was killed reads there for how long its
        # earlier life's leases may last. The engine's container mounts it too, and runs as user 10001, for the
        # arena's file is its owner's alone. An engine in a pod of its own shares the node's memory instead: write
        # hostPath: {path: /dev/shm, type: Directory} in both pods. No Pod Security level but privileged allows that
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
  # A decode host's sessions last longer than its pod would be given to end: whoever updates it has it drained
  # (seamctl drain), waits until it has no lease any more (seamctl lease list), and then deletes its pod.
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
      # It drains, gives transfers 5 s, hands back leases and leaves.
      terminationGracePeriodSeconds: 30
      securityContext:
        runAsNonRoot: true
        runAsUser: 10001
        runAsGroup: 10001
        fsGroup: 10001
        seccompProfile: {type: RuntimeDefault}
      # Nodes with accelerators are often tainted: add the tolerations that yours need here. Without them no pod
      # appears there, and nothing says why.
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
          # An agent that gets no processor in time measures no latency. The arena counts as its memory.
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
        # The journal, of journal.retain at most. It goes with the pod: a claim for a volume keeps it.
        - name: journal
          emptyDir: {sizeLimit: 1Gi}
        # The arena, and beside it what must live as long: a decode host that was killed reads there for how long its
        # earlier life's leases may last. The engine's container mounts it too, and runs as user 10001, for the
        # arena's file is its owner's alone. An engine in a pod of its own shares the node's memory instead: write
        # hostPath: {path: /dev/shm, type: Directory} in both pods. No Pod Security level but privileged allows that
        # (kubectl label namespace seam pod-security.kubernetes.io/enforce=privileged).
        - name: shm
          emptyDir: {medium: Memory, sizeLimit: 4608Mi}
---
# Agents talk to agents, over UDP; whoever asks the API says so with a label. Nothing else comes in.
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
    # Names, from whatever server the pods are given: it may be a cache on the node (NodeLocal DNSCache), which is no
    # pod that a selector finds. OpenShift's servers listen on 5353.
    - ports:
        - {port: 53, protocol: UDP}
        - {port: 53, protocol: TCP}
        - {port: 5353, protocol: UDP}
        - {port: 5353, protocol: TCP}
