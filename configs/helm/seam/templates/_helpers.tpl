{{/* Kubernetes keeps 58 characters of a pod name's prefix, and the autoscalers' query matches "NAME-gateway-". */}}
{{- define "seam.fullname" -}}
{{- $name := ternary .Release.Name (printf "%s-seam" .Release.Name) (contains "seam" .Release.Name) -}}
{{- .Values.fullnameOverride | default $name | trunc 49 | trimSuffix "-" -}}
{{- end -}}

{{/* The labels that select one component. Takes (list $ COMPONENT). */}}
{{- define "seam.selectorLabels" -}}
app.kubernetes.io/name: seam
app.kubernetes.io/instance: {{ (first .).Release.Name | quote }}
app.kubernetes.io/component: {{ last . }}
{{- end -}}

{{/* An object's name, namespace and labels. Takes (list $ COMPONENT); the name is FULLNAME-COMPONENT. */}}
{{- define "seam.metadata" -}}
{{- $ := first . -}}
name: {{ printf "%s-%s" (include "seam.fullname" $) (last .) | quote }}
namespace: {{ $.Release.Namespace | quote }}
labels:
  {{- include "seam.selectorLabels" . | nindent 2 }}
  app.kubernetes.io/version: {{ $.Chart.AppVersion | quote }}
  app.kubernetes.io/managed-by: {{ $.Release.Service | quote }}
{{- end -}}

{{/* Marks the pods that run a gateway or an agent of this release, the user's own included. */}}
{{- define "seam.meshLabel" -}}
seam.mesh: {{ include "seam.fullname" . | quote }}
{{- end -}}

{{- define "seam.image" -}}
{{- $tag := .Values.image.tag | default .Chart.AppVersion -}}
{{ .Values.image.repository }}:{{ kindIs "string" $tag | ternary $tag (int64 $tag) }}
{{- end -}}

{{- define "seam.anyAddress" -}}
{{ ternary "::" "0.0.0.0" .Values.ipv6 }}
{{- end -}}

{{/* A container argument as quoted text, in which Kubernetes expands no $(VARIABLE). */}}
{{- define "seam.literal" -}}
{{ replace "$" "$$" . | quote }}
{{- end -}}

{{/* A value as inline TOML. Helm's toToml would write whole numbers as floats. */}}
{{- define "seam.toml" -}}
{{- $items := list -}}
{{- if kindIs "map" . -}}
  {{- range $key, $value := . -}}
    {{- $items = append $items (printf "%s = %s" (toRawJson $key) (include "seam.toml" $value)) -}}
  {{- end -}}
  {{- printf "{%s}" (join ", " $items) -}}
{{- else if kindIs "slice" . -}}
  {{- range . -}}{{- $items = append $items (include "seam.toml" .) -}}{{- end -}}
  {{- printf "[%s]" (join ", " $items) -}}
{{- else -}}
  {{- toRawJson . -}}
{{- end -}}
{{- end -}}

{{/* The arguments that gateways and agents share. Takes (list $ CONFIG). */}}
{{- define "seam.commonArgs" -}}
{{- $ := first . -}}
- --seed={{ include "seam.fullname" $ }}-mesh.{{ $.Release.Namespace }}.svc
- --secret-file=/etc/seam/mesh/secret
- --log-format=json
- --set=metrics.bind="{{ ternary "[::]" "0.0.0.0" $.Values.ipv6 }}:7986"
{{- range $section, $keys := last . }}
{{- if kindIs "map" $keys }}
{{- range $key, $value := $keys }}
- {{ include "seam.literal" (printf "--set=%s.%s=%s" $section $key (include "seam.toml" $value)) }}
{{- end }}
{{- else }}
- {{ include "seam.literal" (printf "--set=%s=%s" $section (include "seam.toml" $keys)) }}
{{- end }}
{{- end }}
{{- end -}}

{{- define "seam.meshVolume" -}}
- name: mesh
  secret:
    secretName: {{ .Values.mesh.existingSecret | default (printf "%s-mesh" (include "seam.fullname" .)) | quote }}
    items: [{key: secret, path: secret}]
    defaultMode: 0440
{{- end -}}

{{/* One key of an optional Secret as the file `value`. Takes (list VOLUME {secretName, key}). */}}
{{- define "seam.keyVolume" -}}
{{- if (last .).secretName -}}
- name: {{ first . }}
  secret:
    secretName: {{ quote (last .).secretName }}
    items: [{key: {{ quote (last .).key }}, path: value}]
    defaultMode: 0440
{{- end -}}
{{- end -}}

{{- define "seam.containerSecurity" -}}
allowPrivilegeEscalation: false
capabilities: {drop: [ALL]}
{{- end -}}

{{/* What all pod specs share. Takes (list $ VALUES), where VALUES has the scheduling keys. */}}
{{- define "seam.podSpec" -}}
{{- $ := first . -}}
enableServiceLinks: false
securityContext: {{- toYaml $.Values.podSecurityContext | nindent 2 }}
{{- with $.Values.imagePullSecrets }}
imagePullSecrets: {{- toYaml . | nindent 2 }}
{{- end }}
{{- range $key, $value := pick (last .) "nodeSelector" "tolerations" "affinity" "priorityClassName" }}
{{- if $value }}
{{ toYaml (dict $key $value) }}
{{- end }}
{{- end }}
{{- end -}}

{{/*
A Deployment's `replicas`. Takes (list $ COMPONENT COUNT); a nil COUNT means that an autoscaler owns the number.
The live number is then repeated, because removing the field from a Deployment would reset it to 1.
*/}}
{{- define "seam.replicas" -}}
{{- $ := first . -}}
{{- if kindIs "invalid" (last .) -}}
  {{- $name := printf "%s-%s" (include "seam.fullname" $) (index . 1) -}}
  {{- with lookup "apps/v1" "Deployment" $.Release.Namespace $name -}}
    replicas: {{ int .spec.replicas }}
  {{- end -}}
{{- else -}}
  replicas: {{ int (last .) }}
{{- end -}}
{{- end -}}

{{/* The roles of the example engines, separated by spaces. */}}
{{- define "seam.engineRoles" -}}
{{- if ne .Values.engines.kind "none" -}}
{{ ternary "prefill decode" "both" .Values.engines.disaggregated }}
{{- end -}}
{{- end -}}

{{/* The component of the example engines of a role. */}}
{{- define "seam.engineComponent" -}}
{{ ternary "engine" . (eq . "both") }}
{{- end -}}

{{- define "seam.model" -}}
{{ .Values.engines.model | default (ternary "tiny" "Qwen/Qwen3-0.6B" (eq .Values.engines.kind "mock")) }}
{{- end -}}

{{/* The selectors in use as a JSON object, by the gateway's flag. */}}
{{- define "seam.selectors" -}}
{{- $discovery := .Values.discovery -}}
{{- $flags := dict "both" "selector" "prefill" "prefill-selector" "decode" "decode-selector" -}}
{{- $given := dict "both" $discovery.selector "prefill" $discovery.prefillSelector "decode" $discovery.decodeSelector -}}
{{- $selectors := dict -}}
{{- range $role, $selector := $given -}}
  {{- if $selector -}}{{- $_ := set $selectors (get $flags $role) $selector -}}{{- end -}}
{{- end -}}
{{- range $role := include "seam.engineRoles" . | splitList " " | compact -}}
  {{- if or (get $given $role) (ne ($discovery.namespace | default $.Release.Namespace) $.Release.Namespace) -}}
    {{- fail (printf "engines.kind=%s selects its own %s pods: unset it, or unset discovery.namespace and that role's selector" $.Values.engines.kind (include "seam.engineComponent" $role)) -}}
  {{- end -}}
  {{- $labels := "app.kubernetes.io/name=seam,app.kubernetes.io/instance=%s,app.kubernetes.io/component=%s" -}}
  {{- $_ := set $selectors (get $flags $role) (printf $labels $.Release.Name (include "seam.engineComponent" $role)) -}}
{{- end -}}
{{- if not $selectors -}}
  {{- fail "no engines: set discovery.selector (such as app=vllm), or discovery.prefillSelector and discovery.decodeSelector, or engines.kind=mock for a trial" -}}
{{- end -}}
{{- toJson $selectors -}}
{{- end -}}
