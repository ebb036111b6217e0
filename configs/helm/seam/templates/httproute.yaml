{{- with .Values.httpRoute }}
{{- if .enabled }}
{{- if not .parentRefs }}{{ fail "httpRoute.parentRefs: name the Gateway that the route attaches to" }}{{ end }}
apiVersion: gateway.networking.k8s.io/v1
kind: HTTPRoute
metadata:
  {{- include "seam.metadata" (list $ "gateway") | nindent 2 }}
spec:
  parentRefs: {{- toYaml .parentRefs | nindent 4 }}
  {{- with .hostnames }}
  hostnames: {{- toYaml . | nindent 4 }}
  {{- end }}
  rules:
    - backendRefs:
        - {name: {{ include "seam.fullname" $ }}-gateway, port: {{ int $.Values.gateway.service.port }}}
      timeouts: {request: {{ quote .timeout }}}
{{- end }}
{{- end }}
