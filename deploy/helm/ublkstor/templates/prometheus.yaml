{{- if .Values.prometheus.rules }}
---
apiVersion: monitoring.coreos.com/v1
kind: PrometheusRule
metadata:
  {{- include "ublkstor.metadata" (list . "ublkstor") | nindent 2 }}
  labels:
    {{- toYaml .Values.prometheus.labels | nindent 4 }}
spec:
  {{- .Files.Get "files/ublkstor.rules.yml" | fromYaml | toYaml | nindent 2 }}
{{- end }}
{{- if .Values.prometheus.podMonitor }}
---
# The scrape job is named after this object, and the alert rules need "ublkstor" in that name.
apiVersion: monitoring.coreos.com/v1
kind: PodMonitor
metadata:
  {{- include "ublkstor.metadata" (list . "ublkstor") | nindent 2 }}
  labels:
    {{- toYaml .Values.prometheus.labels | nindent 4 }}
spec:
  selector:
    matchExpressions:
      - {key: app, operator: In, values: [metad, storaged, clientd]}
  podMetricsEndpoints:
    - port: metrics
{{- end }}
