{{- if .Values.podMonitor.enabled }}
---
apiVersion: monitoring.coreos.com/v1
kind: PodMonitor
metadata:
  {{- include "seam.metadata" (list . "metrics") | nindent 2 }}
    {{- with .Values.podMonitor.labels }}{{ toYaml . | nindent 4 }}{{ end }}
spec:
  selector:
    matchLabels: {{- include "seam.meshLabel" . | nindent 6 }}
  podMetricsEndpoints:
    - port: seam-metrics
      interval: {{ quote .Values.podMonitor.interval }}
      # The labels that the alerts, the dashboard and the autoscaler expect.
      relabelings:
        - {action: replace, targetLabel: job, replacement: seam}
        - {action: replace, targetLabel: cluster, replacement: {{ quote .Release.Name }}}
        - {action: replace, targetLabel: node, sourceLabels: [__meta_kubernetes_pod_name]}
        - {action: replace, targetLabel: role, sourceLabels: [__meta_kubernetes_pod_label_seam_role]}
      # seam_gateway_demand has a `role` of its own, which must not be renamed.
      honorLabels: true
{{- end }}
{{- if .Values.alerts.enabled }}
---
apiVersion: monitoring.coreos.com/v1
kind: PrometheusRule
metadata:
  {{- include "seam.metadata" (list . "alerts") | nindent 2 }}
    {{- with .Values.alerts.labels }}{{ toYaml . | nindent 4 }}{{ end }}
spec:
  {{- $rules := .Files.Get "files/rules.yml" | fromYaml }}
  {{- $alerts := .Files.Get "files/alerts.yml" | fromYaml }}
  groups: {{- concat $rules.groups $alerts.groups | toYaml | nindent 4 }}
{{- end }}
{{- if .Values.dashboard.enabled }}
---
apiVersion: v1
kind: ConfigMap
metadata:
  {{- include "seam.metadata" (list . "dashboard") | nindent 2 }}
    {{- with .Values.dashboard.labels }}{{ toYaml . | nindent 4 }}{{ end }}
data: {{- (.Files.Glob "files/seam.json").AsConfig | nindent 2 }}
{{- end }}
