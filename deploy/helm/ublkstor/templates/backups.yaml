{{- $backups := .Values.backups }}
{{- if gt (int $backups.replicas) 0 -}}
# The schedulers, which run all scheduled backups and snapshots. metad grants each run to one of them.
apiVersion: apps/v1
kind: Deployment
metadata:
  {{- include "ublkstor.metadata" (list . "ubs-backups") | nindent 2 }}
spec:
  replicas: {{ $backups.replicas }}
  selector:
    matchLabels:
      app: ubs-backups
  template:
    metadata:
      labels:
        {{- include "ublkstor.podLabels" "ubs-backups" | nindent 8 }}
      annotations:
        ublkstor.io/metad-checksum: {{ include "ublkstor.metadAddresses" . | sha256sum | quote }}
    spec:
      automountServiceAccountToken: false
      {{- include "ublkstor.pod" (list . $backups) | nindent 6 }}
      {{- include "ublkstor.unprivilegedPod" . | nindent 6 }}
      {{- include "ublkstor.spread" "ubs-backups" | nindent 6 }}
      containers:
        - name: scheduler
          {{- include "ublkstor.image" . | nindent 10 }}
          command: [ubsctl, backup, run]
          env:
            {{- include "ublkstor.metadVariable" . | nindent 12 }}
            {{- if include "ublkstor.secure" . }}
            {{- include "ublkstor.identityVariable" . | nindent 12 }}
            {{- end }}
          resources:
            {{- toYaml $backups.resources | nindent 12 }}
          {{- include "ublkstor.unprivilegedContainer" . | nindent 10 }}
          volumeMounts:
            {{- include "ublkstor.bucketsMount" . | nindent 12 }}
            {{- if include "ublkstor.secure" . }}
            {{- include "ublkstor.identityMount" . | nindent 12 }}
            {{- end }}
      volumes:
        {{- include "ublkstor.bucketsVolume" . | nindent 8 }}
        {{- if include "ublkstor.secure" . }}
        {{- include "ublkstor.identityVolume" (list "ubs-backup-identity" "identity.pem") | nindent 8 }}
        {{- end }}
{{- end }}
