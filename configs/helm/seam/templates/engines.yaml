{{- $engines := .Values.engines -}}
{{- $mock := eq $engines.kind "mock" -}}
{{- $agents := .Values.agents.enabled -}}
{{- if and $agents (eq $engines.kind "none") -}}
{{- fail "agents.enabled adds sidecars to the example engines only; for your own pods, see docs/kubernetes.md" -}}
{{- end -}}
{{- if and (ne $engines.kind "none") (not $agents) (not .Values.discovery.enabled) -}}
{{- fail "gateways could not find the example engines: set discovery.enabled or agents.enabled" -}}
{{- end -}}
{{- $images := dict "mock" (include "seam.image" .) "vllm" "vllm/vllm-openai:v0.32.0" "sglang" "lmsysorg/sglang:v0.5.23" -}}
{{- range $role := include "seam.engineRoles" . | splitList " " | compact }}
{{- $component := list $ (include "seam.engineComponent" $role) }}
{{- $values := get $engines $role }}
{{- $replicas := $values.replicas }}
{{- range $.Values.autoscaling.targets }}
{{- if and (eq .role $role) (not .scaleTargetRef) }}{{ $replicas = (dict).none }}{{ end }}
{{- end }}
---
apiVersion: apps/v1
kind: Deployment
metadata:
  {{- include "seam.metadata" $component | nindent 2 }}
spec:
  {{- include "seam.replicas" (append $component $replicas) | nindent 2 }}
  # Gateways get time to see a new engine before an old one is stopped.
  minReadySeconds: 5
  progressDeadlineSeconds: 2400
  {{- with $engines.strategy }}
  strategy: {{- toYaml . | nindent 4 }}
  {{- end }}
  selector:
    matchLabels: {{- include "seam.selectorLabels" $component | nindent 6 }}
  template:
    metadata:
      labels:
        {{- include "seam.selectorLabels" $component | nindent 8 }}
        {{- if $agents }}{{ include "seam.meshLabel" $ | nindent 8 }}{{ end }}
        seam.role: {{ $role }}
      annotations:
        kubectl.kubernetes.io/default-container: engine
        {{- with $engines.podAnnotations }}{{ toYaml . | nindent 8 }}{{ end }}
    spec:
      {{- include "seam.podSpec" (list $ $engines) | nindent 6 }}
      automountServiceAccountToken: false
      terminationGracePeriodSeconds: {{ int $engines.terminationGracePeriodSeconds }}
      {{- if $agents }}
      initContainers: {{- include "seam.agentSidecar" (list $ $role) | nindent 8 }}
      {{- end }}
      containers:
        - name: engine
          image: {{ $engines.image | default (get $images $engines.kind) | quote }}
          imagePullPolicy: {{ $.Values.image.pullPolicy }}
          {{- include "seam.engineCommand" (list $ $role) | nindent 10 }}
          env:
            {{- if $mock }}
            - name: POD_NAME
              valueFrom: {fieldRef: {fieldPath: metadata.name}}
            - {name: TOKIO_WORKER_THREADS, value: "2"}
            {{- else }}
            # The images have no account for the pod's user id.
            - {name: HOME, value: /home/engine}
            - {name: USER, value: engine}
            {{- end }}
            {{- if eq $engines.kind "vllm" }}
            - name: VLLM_NIXL_SIDE_CHANNEL_HOST
              valueFrom: {fieldRef: {fieldPath: status.podIP}}
            {{- end }}
            {{- with $engines.extraEnv }}{{ toYaml . | nindent 12 }}{{ end }}
          ports:
            - {name: http, containerPort: {{ include "seam.enginePort" (list $ $role) }}}
          # Half an hour to download and load the model.
          startupProbe:
            httpGet: {path: /health, port: http}
            periodSeconds: 2
            timeoutSeconds: 10
            failureThreshold: 900
          readinessProbe:
            httpGet: {path: /health, port: http}
            periodSeconds: 5
            timeoutSeconds: 10
          livenessProbe:
            httpGet: {path: /health, port: http}
            timeoutSeconds: 10
            failureThreshold: 6
            terminationGracePeriodSeconds: 30
          lifecycle:
            preStop:
              exec:
                command:
                  - sh
                  - -c
                  - | {{- include "seam.waitUntilIdle" (list $ $role) | nindent 20 }}
          terminationMessagePolicy: FallbackToLogsOnError
          resources:
            {{- if $values.resources }}
            {{- toYaml $values.resources | nindent 12 }}
            {{- else if $mock }}
            requests: {cpu: 10m, memory: 32Mi}
            {{- else }}
            requests: {cpu: "4", memory: 16Gi}
            limits: {nvidia.com/gpu: 1}
            {{- end }}
          securityContext: {{- include "seam.containerSecurity" $ | nindent 12 }}
          {{- if not $mock }}
          volumeMounts:
            - {name: home, mountPath: /home/engine}
            - {name: shm, mountPath: /dev/shm}
          {{- end }}
      {{- if or $agents (not $mock) }}
      volumes:
        {{- if not $mock }}
        # Holds the model, which each new pod downloads.
        - {name: home, emptyDir: {}}
        # The engine's processes communicate through it, and the default is 64 MiB.
        - {name: shm, emptyDir: {medium: Memory, sizeLimit: 8Gi}}
        {{- end }}
        {{- if $agents }}
        {{- include "seam.meshVolume" $ | nindent 8 }}
        {{- include "seam.keyVolume" (list "engine-key" $.Values.gateway.engineKey) | nindent 8 }}
        {{- end }}
      {{- end }}
{{- end }}
