{{- $component := list . "gateway" -}}
{{- $gateway := .Values.gateway -}}
{{- $scheme := ternary "HTTP" "HTTPS" (empty $gateway.tls.secretName) -}}
apiVersion: apps/v1
kind: Deployment
metadata:
  {{- include "seam.metadata" $component | nindent 2 }}
spec:
  {{- include "seam.replicas" (list . "gateway" $gateway.replicas) | nindent 2 }}
  strategy:
    rollingUpdate: {maxSurge: 25%, maxUnavailable: 0}
  selector:
    matchLabels: {{- include "seam.selectorLabels" $component | nindent 6 }}
  template:
    metadata:
      labels:
        {{- include "seam.selectorLabels" $component | nindent 8 }}
        {{- include "seam.meshLabel" . | nindent 8 }}
        seam.role: gateway
        {{- with $gateway.podLabels }}{{ toYaml . | nindent 8 }}{{ end }}
      annotations:
        kubectl.kubernetes.io/default-container: gateway
        {{- with $gateway.podAnnotations }}{{ toYaml . | nindent 8 }}{{ end }}
    spec:
      {{- include "seam.podSpec" (list . $gateway) | nindent 6 }}
      serviceAccountName: {{ include "seam.fullname" . }}-gateway
      automountServiceAccountToken: {{ .Values.discovery.enabled }}
      terminationGracePeriodSeconds: {{ add $gateway.noticeSeconds $gateway.drainSeconds 30 }}
      topologySpreadConstraints:
        - topologyKey: kubernetes.io/hostname
          maxSkew: 1
          whenUnsatisfiable: ScheduleAnyway
          labelSelector:
            matchLabels: {{- include "seam.selectorLabels" $component | nindent 14 }}
      containers:
        - name: gateway
          image: {{ include "seam.image" . | quote }}
          imagePullPolicy: {{ .Values.image.pullPolicy }}
          command: [seam-agent]
          args:
            - "--host={{ include "seam.anyAddress" . }}"
            - --port=7985
            - --set=node.name="$(POD_NAME)"
            {{- if .Values.discovery.enabled }}
            - --service-discovery
            - {{ printf "--service-discovery-namespace=%s" (.Values.discovery.namespace | default .Release.Namespace) | quote }}
            - --service-discovery-port={{ .Values.discovery.port }}
            {{- with .Values.discovery.prefillPort }}
            - --service-discovery-prefill-port={{ . }}
            {{- end }}
            {{- with .Values.discovery.decodePort }}
            - --service-discovery-decode-port={{ . }}
            {{- end }}
            {{- if kindIs "slice" .Values.discovery.pairLabels }}
            - {{ printf "--set=gateway.discovery.pair_labels=%s" (include "seam.toml" .Values.discovery.pairLabels) | quote }}
            {{- end }}
            {{- range $flag, $selector := include "seam.selectors" . | fromJson }}
            - {{ include "seam.literal" (printf "--%s=%s" $flag $selector) }}
            {{- end }}
            {{- end }}
            - --set=gateway.notice={{ int $gateway.noticeSeconds }}s
            - --set=gateway.drain={{ int $gateway.drainSeconds }}s
            {{- if $gateway.tls.secretName }}
            - --set=gateway.tls.cert=/etc/seam/tls/tls.crt
            - --set=gateway.tls.key=/etc/seam/tls/tls.key
            {{- end }}
            {{- if $gateway.clientKeys.secretName }}
            - --set=gateway.token_file=/etc/seam/client-keys/value
            {{- end }}
            {{- if $gateway.engineKey.secretName }}
            - --set=engine.token_file=/etc/seam/engine-key/value
            {{- end }}
            {{- include "seam.commonArgs" (list . $gateway.config) | nindent 12 }}
          env:
            - name: POD_NAME
              valueFrom: {fieldRef: {fieldPath: metadata.name}}
            - {name: TOKIO_WORKER_THREADS, value: "{{ int $gateway.threads }}"}
            - {name: XDG_STATE_HOME, value: /var/lib/seam-state}
            {{- with $gateway.extraEnv }}{{ toYaml . | nindent 12 }}{{ end }}
          ports:
            - {name: http, containerPort: 7985}
            - {name: seam-metrics, containerPort: 7986}
            - {name: mesh, containerPort: 7981, protocol: UDP}
          readinessProbe:
            httpGet: {path: /readiness, port: http, scheme: {{ $scheme }}}
            periodSeconds: 2
            timeoutSeconds: 5
          livenessProbe:
            httpGet: {path: /liveness, port: http, scheme: {{ $scheme }}}
            timeoutSeconds: 5
            failureThreshold: 6
            terminationGracePeriodSeconds: 10
          terminationMessagePolicy: FallbackToLogsOnError
          resources: {{- toYaml $gateway.resources | nindent 12 }}
          securityContext:
            {{- include "seam.containerSecurity" . | nindent 12 }}
            readOnlyRootFilesystem: true
          volumeMounts:
            - {name: mesh, mountPath: /etc/seam/mesh, readOnly: true}
            - {name: seam-state, mountPath: /var/lib/seam-state}
            {{- if $gateway.tls.secretName }}
            - {name: tls, mountPath: /etc/seam/tls, readOnly: true}
            {{- end }}
            {{- if $gateway.clientKeys.secretName }}
            - {name: client-keys, mountPath: /etc/seam/client-keys, readOnly: true}
            {{- end }}
            {{- if $gateway.engineKey.secretName }}
            - {name: engine-key, mountPath: /etc/seam/engine-key, readOnly: true}
            {{- end }}
            {{- with $gateway.extraVolumeMounts }}{{ toYaml . | nindent 12 }}{{ end }}
      volumes:
        {{- include "seam.meshVolume" . | nindent 8 }}
        # Keeps drains and other orders while the container restarts. In memory, so that it does not keep a cluster
        # autoscaler from removing the node.
        - name: seam-state
          emptyDir: {medium: Memory, sizeLimit: 16Mi}
        {{- with $gateway.tls.secretName }}
        - name: tls
          secret: {secretName: {{ quote . }}, defaultMode: 0440}
        {{- end }}
        {{- include "seam.keyVolume" (list "client-keys" $gateway.clientKeys) | nindent 8 }}
        {{- include "seam.keyVolume" (list "engine-key" $gateway.engineKey) | nindent 8 }}
        {{- with $gateway.extraVolumes }}{{ toYaml . | nindent 8 }}{{ end }}
---
apiVersion: v1
kind: Service
metadata:
  {{- include "seam.metadata" $component | nindent 2 }}
  {{- with $gateway.service.annotations }}
  annotations: {{- toYaml . | nindent 4 }}
  {{- end }}
spec:
  type: {{ $gateway.service.type }}
  selector: {{- include "seam.selectorLabels" $component | nindent 4 }}
  ports:
    - {name: {{ lower $scheme }}, port: {{ int $gateway.service.port }}, targetPort: http, appProtocol: {{ lower $scheme }}}
