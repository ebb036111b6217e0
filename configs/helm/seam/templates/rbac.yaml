{{- $metadata := include "seam.metadata" (list . "gateway") -}}
apiVersion: v1
kind: ServiceAccount
metadata:
  {{- $metadata | nindent 2 }}
{{- if .Values.discovery.enabled }}
{{- $account := fromYaml $metadata }}
{{- $role := $account }}
{{- if ne (.Values.discovery.namespace | default .Release.Namespace) .Release.Namespace }}
{{- /* Releases of one name in several namespaces may watch the same engines. */}}
{{- $role = merge (dict "name" (printf "%s-%s" .Release.Namespace $account.name) "namespace" .Values.discovery.namespace) $account }}
{{- end }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata: {{- toYaml $role | nindent 2 }}
rules:
  - apiGroups: [""]
    resources: [pods]
    verbs: [get, list, watch]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata: {{- toYaml $role | nindent 2 }}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: Role, name: {{ quote $role.name }}}
subjects:
  - {kind: ServiceAccount, name: {{ quote $account.name }}, namespace: {{ quote .Release.Namespace }}}
{{- end }}
