{{- if .Values.disruptionBudgets.enabled }}
{{- $budgets := dict "ubs-csi-controller" (dict "maxUnavailable" 1) }}
{{- /* A budget for a single metad or storaged would block every eviction. The drain guard has its own for metad. */}}
{{- if and .Values.metad.enabled (gt (int .Values.metad.replicas) 1) (not (include "ublkstor.guardsDrains" .)) }}
  {{- $_ := set $budgets "metad" (dict "minAvailable" (add1 (div (int .Values.metad.replicas) 2))) }}
{{- end }}
{{- /* The budget of a DaemonSet must be an absolute minAvailable. */}}
{{- if and .Values.storaged.enabled (gt (len .Values.storaged.nodes) 1) }}
  {{- $_ := set $budgets "storaged" (dict "minAvailable" (sub (len .Values.storaged.nodes) 1)) }}
{{- end }}
{{- range $name, $limit := $budgets }}
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  {{- include "ublkstor.metadata" (list $ $name) | nindent 2 }}
spec:
  {{- toYaml $limit | nindent 2 }}
  selector:
    matchLabels:
      app: {{ $name }}
{{- end }}
{{- end }}
