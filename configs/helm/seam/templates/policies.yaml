{{- $components := list "gateway" -}}
{{- range include "seam.engineRoles" . | splitList " " | compact -}}
{{- $components = append $components (include "seam.engineComponent" .) -}}
{{- end -}}
{{- range $name := $components }}
{{- $component := list $ $name }}
{{- if $.Values.podDisruptionBudget.enabled }}
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  {{- include "seam.metadata" $component | nindent 2 }}
spec:
  maxUnavailable: {{ toJson $.Values.podDisruptionBudget.maxUnavailable }}
  unhealthyPodEvictionPolicy: AlwaysAllow
  selector:
    matchLabels: {{- include "seam.selectorLabels" $component | nindent 6 }}
{{- end }}
{{- if $.Values.networkPolicy.enabled }}
---
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  {{- include "seam.metadata" $component | nindent 2 }}
spec:
  podSelector:
    matchLabels: {{- include "seam.selectorLabels" $component | nindent 6 }}
  policyTypes: [Ingress]
  ingress:
    {{- if eq $name "gateway" }}
    - ports: [{port: 7985, protocol: TCP}]
      {{- with $.Values.networkPolicy.clients }}
      from: {{- toYaml . | nindent 8 }}
      {{- end }}
    {{- else }}
    # Gateways and other engines, on any port: KV transfers use ports that the system assigns.
    - from:
        - podSelector:
            matchLabels: {app.kubernetes.io/name: seam, app.kubernetes.io/instance: {{ quote $.Release.Name }}}
    {{- end }}
    - ports: [{port: 7981, protocol: UDP}, {port: 8981, protocol: UDP}, {port: 10981, protocol: UDP}]
      from:
        - podSelector:
            matchLabels: {{- include "seam.meshLabel" $ | nindent 14 }}
    {{- with $.Values.networkPolicy.monitoring }}
    - ports: [{port: 7986, protocol: TCP}]
      from: {{- toYaml . | nindent 8 }}
    {{- end }}
{{- end }}
{{- end }}
