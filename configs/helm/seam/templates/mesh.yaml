{{- $metadata := include "seam.metadata" (list . "mesh") -}}
# The seed: its name resolves to every gateway and agent.
apiVersion: v1
kind: Service
metadata:
  {{- $metadata | nindent 2 }}
spec:
  clusterIP: None
  # A gateway may need the mesh in order to become ready.
  publishNotReadyAddresses: true
  selector: {{- include "seam.meshLabel" . | nindent 4 }}
  ports:
    - {name: mesh, port: 7981, protocol: UDP}
{{- if and .Values.mesh.existingSecret .Values.mesh.rotation }}
{{- fail "mesh.rotation rotates only the generated secret; with mesh.existingSecret, edit that Secret instead" }}
{{- end }}
{{- if not .Values.mesh.existingSecret }}
{{- /*
The Secret holds one secret, or two during a rotation; the first issues certificates. Its annotation records the last
step, so that repeating an upgrade changes nothing.
*/}}
{{- $live := lookup "v1" "Secret" .Release.Namespace (fromYaml $metadata).name }}
{{- $secrets := regexFindAll "\\S+" (dig "data" "secret" "" $live | b64dec) -1 }}
{{- $done := dig "metadata" "annotations" "seam.rotation" "drop" $live }}
{{- $step := .Values.mesh.rotation | default $done }}
{{- $fresh := printf "seam1_%s" (randBytes 32 | sha256sum) }}
{{- $next := get (dict "drop" "accept" "accept" "issue" "issue" "drop") $done }}
{{- if not $secrets }}
  {{- $secrets = list $fresh }}
  {{- $step = "drop" }}
{{- else if eq $step $done }}
{{- else if ne $step $next }}
  {{- fail (printf "mesh.rotation: found %s, allowed %s; the steps are accept, issue, drop" $step $next) }}
{{- else if eq $step "accept" }}
  {{- $secrets = list (first $secrets) $fresh }}
{{- else if eq $step "issue" }}
  {{- $secrets = reverse $secrets }}
{{- else }}
  {{- $secrets = list (first $secrets) }}
{{- end }}
---
apiVersion: v1
kind: Secret
metadata:
  {{- $metadata | nindent 2 }}
  annotations:
    seam.rotation: {{ quote $step }}
data:
  secret: {{ join " " $secrets | b64enc | quote }}
{{- end }}
