{{- $autoscaling := .Values.autoscaling -}}
{{- $fullname := include "seam.fullname" . -}}
{{- $namespace := .Values.discovery.namespace | default .Release.Namespace -}}
{{- $rules := list -}}
{{- range $autoscaling.targets }}
{{- if not (or .scaleTargetRef (include "seam.engineRoles" $ | splitList " " | has .role)) }}
{{- fail (printf "autoscaling.targets: the chart has no example engines of the role %s; name your workload in scaleTargetRef" .role) }}
{{- end }}
{{- $own := dict "apiVersion" "apps/v1" "kind" "Deployment" "name" (printf "%s-%s" $fullname (include "seam.engineComponent" .role)) }}
{{- $target := merge (dict) (.scaleTargetRef | default dict) $own }}
{{- $metadata := merge (dict "name" $target.name "namespace" $namespace) (include "seam.metadata" (list $ "autoscaler") | fromYaml) }}
{{- /* Each gateway reports the demand of the whole fleet, so `max` and not `sum`. */}}
{{- $query := printf "max(seam_gateway_demand{namespace=%q, pod=~\"%s-gateway-.*\", model=%q, role=%q})" $.Release.Namespace $fullname (.model | default (include "seam.model" $)) .role }}
{{- $behavior := dict "scaleDown" (dict "stabilizationWindowSeconds" (int $autoscaling.scaleDownDelaySeconds)) }}
---
{{- if eq $autoscaling.kind "keda" }}
apiVersion: keda.sh/v1alpha1
kind: ScaledObject
metadata: {{- toYaml $metadata | nindent 2 }}
spec:
  scaleTargetRef: {{- toYaml $target | nindent 4 }}
  minReplicaCount: {{ int (.minReplicas | default 1) }}
  maxReplicaCount: {{ int .maxReplicas }}
  advanced:
    horizontalPodAutoscalerConfig:
      behavior: {{- toYaml $behavior | nindent 8 }}
  triggers:
    - type: prometheus
      metricType: AverageValue
      metadata:
        serverAddress: {{ quote $autoscaling.prometheusUrl }}
        query: {{ quote $query }}
        threshold: {{ quote $autoscaling.utilization }}
        # A missing series must not read as no demand.
        ignoreNullValues: "false"
{{- else }}
{{- $labels := dict "namespace" $namespace "target" $target.name }}
{{- $rules = append $rules (dict "record" "seam_autoscaling_demand" "expr" $query "labels" $labels) }}
apiVersion: autoscaling/v2
kind: HorizontalPodAutoscaler
metadata: {{- toYaml $metadata | nindent 2 }}
spec:
  scaleTargetRef: {{- toYaml $target | nindent 4 }}
  minReplicas: {{ int (.minReplicas | default 1) }}
  maxReplicas: {{ int .maxReplicas }}
  behavior: {{- toYaml $behavior | nindent 4 }}
  metrics:
    - type: External
      external:
        metric:
          name: seam_autoscaling_demand
          selector:
            matchLabels: {target: {{ quote $target.name }}}
        target: {type: AverageValue, averageValue: {{ quote $autoscaling.utilization }}}
{{- end }}
{{- end }}
{{- if and $rules .Values.podMonitor.enabled }}
---
# One series for each HPA. An HPA cannot select by model: a Kubernetes label value may not contain a slash.
apiVersion: monitoring.coreos.com/v1
kind: PrometheusRule
metadata:
  {{- include "seam.metadata" (list . "demand") | nindent 2 }}
    {{- with .Values.alerts.labels }}{{ toYaml . | nindent 4 }}{{ end }}
spec:
  groups:
    - name: seam-autoscaling
      interval: {{ quote .Values.podMonitor.interval }}
      rules: {{- toYaml $rules | nindent 8 }}
{{- end }}
