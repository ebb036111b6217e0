{{/* An example engine's port. Takes (list $ ROLE). */}}
{{- define "seam.enginePort" -}}
{{- $discovery := (first .).Values.discovery -}}
{{- $key := printf "%sPort" (last .) -}}
{{- if not (get $discovery $key) }}{{ $key = "port" }}{{ end -}}
{{- $port := toString (get $discovery $key) -}}
{{- if not (regexMatch "^[0-9]+$" $port) -}}
  {{- fail (printf "discovery.%s is %s, but an example engine has one port" $key $port) -}}
{{- end -}}
{{- $port -}}
{{- end -}}

{{/* An example engine's command line. Takes (list $ ROLE). */}}
{{- define "seam.engineCommand" -}}
{{- $ := first . -}}
{{- $role := last . -}}
{{- $kind := $.Values.engines.kind -}}
{{- $model := include "seam.model" $ -}}
{{- if eq $kind "mock" -}}
command: [seamctl, mock-engine]
args:
  - {{ include "seam.literal" (printf "--model=%s" $model) }}
  - --role={{ $role }}
  - --name=$(POD_NAME)
{{- else if eq $kind "vllm" -}}
command: [vllm, serve]
args:
  - {{ include "seam.literal" $model }}
  {{- if eq $role "prefill" }}
  - '--kv-transfer-config={"kv_connector": "NixlConnector", "kv_role": "kv_producer"}'
  {{- else if eq $role "decode" }}
  - '--kv-transfer-config={"kv_connector": "NixlConnector", "kv_role": "kv_consumer", "kv_load_failure_policy": "recompute"}'
  {{- end }}
{{- else -}}
command: [python3, -m, sglang.launch_server]
args:
  - {{ include "seam.literal" (printf "--model-path=%s" $model) }}
  - --enable-metrics
  {{- if ne $role "both" }}
  - --disaggregation-mode={{ $role }}
  {{- end }}
{{- end }}
  - "--host={{ include "seam.anyAddress" $ }}"
  - --port={{ include "seam.enginePort" . }}
  {{- range (get $.Values.engines $role).extraArgs }}
  - {{ kindIs "string" . | ternary . (toJson .) | quote }}
  {{- end }}
{{- end -}}

{{/*
An engine's preStop hook. Engines may abort their requests at SIGTERM, so this delays it until the engine has been idle
for a while. That also covers the time that gateways need to notice, and KV caches that are about to be fetched.
Takes (list $ ROLE).
*/}}
{{- define "seam.waitUntilIdle" -}}
{{- $ := first . -}}
{{- $url := printf "http://localhost:%s/metrics" (include "seam.enginePort" .) -}}
{{- $fetch := printf "python3 -c 'import urllib.request as r; print(r.urlopen(\"%s\", timeout=10).read().decode())'" $url -}}
{{- if eq $.Values.engines.kind "mock" }}{{ $fetch = printf "busybox wget -q -O - %s" $url }}{{ end -}}
busy='^(vllm:num_requests_(running|waiting)|sglang:num_(running|([a-z_]+_)?queue)_reqs)[{].*[}] [1-9]'
idle=0
unset http_proxy HTTP_PROXY
while [ $idle -lt {{ int $.Values.engines.idleSeconds }} ]; do
  sleep 1
  if {{ $fetch }} | grep -Eq "$busy"; then idle=0; else idle=$((idle + 1)); fi
done
{{- end -}}

{{/* The agent beside an engine. Takes (list $ ROLE). docs/kubernetes.md has the same for users' own pods. */}}
{{- define "seam.agentSidecar" -}}
{{- $ := first . -}}
- name: seam-agent
  restartPolicy: Always
  image: {{ include "seam.image" $ | quote }}
  imagePullPolicy: {{ $.Values.image.pullPolicy }}
  command: [seam-agent]
  args:
    - --role={{ last . }}
    - --engine=http://{{ ternary "[::1]" "127.0.0.1" $.Values.ipv6 }}:{{ include "seam.enginePort" . }}
    {{- if $.Values.gateway.engineKey.secretName }}
    - --set=engine.token_file=/etc/seam/engine-key/value
    {{- end }}
    {{- /* An agent's report replaces the gateway's own, and with it the gateway's session limit. */}}
    {{- $limit := ternary (dict) (pick $.Values.gateway.config "decode") (eq (last .) "prefill") }}
    {{- include "seam.commonArgs" (list $ (merge (deepCopy $.Values.agents.config) $limit)) | nindent 4 }}
  env:
    - {name: TOKIO_WORKER_THREADS, value: "2"}
  ports:
    - {name: seam-metrics, containerPort: 7986}
    - {name: mesh, containerPort: 7981, protocol: UDP}
    - {name: probes, containerPort: 8981, protocol: UDP}
    - {name: kv-probes, containerPort: 10981, protocol: UDP}
  # The API is on loopback, where the kubelet cannot reach it.
  livenessProbe:
    exec: {command: [seamctl, status]}
    initialDelaySeconds: 20
    periodSeconds: 20
    timeoutSeconds: 10
    terminationGracePeriodSeconds: 10
  # Stops new requests as soon as the pod is deleted. As a sidecar, the agent gets SIGTERM after the engine has exited.
  lifecycle:
    preStop:
      exec: {command: [seamctl, drain]}
  terminationMessagePolicy: FallbackToLogsOnError
  resources: {{- toYaml $.Values.agents.resources | nindent 4 }}
  securityContext:
    {{- include "seam.containerSecurity" $ | nindent 4 }}
    readOnlyRootFilesystem: true
  volumeMounts:
    - {name: mesh, mountPath: /etc/seam/mesh, readOnly: true}
    {{- if $.Values.gateway.engineKey.secretName }}
    - {name: engine-key, mountPath: /etc/seam/engine-key, readOnly: true}
    {{- end }}
{{- end -}}
