{{- if .Values.metad.restore.enabled }}
{{- $metad := .Values.metad -}}
# Restores the volume of metad-0 from a metadata backup. metad refuses this while the pod metad-0 still runs, so the
# first attempts can fail. A Job cannot be changed, so each revision of the release has its own.
apiVersion: batch/v1
kind: Job
metadata:
  {{- include "ublkstor.metadata" (list . (printf "metad-restore-%d" .Release.Revision)) | nindent 2 }}
  labels:
    app: metad-restore
spec:
  backoffLimit: 4
  template:
    metadata:
      labels:
        {{- include "ublkstor.podLabels" "metad-restore" | nindent 8 }}
      annotations:
        kubectl.kubernetes.io/default-container: restore
    spec:
      restartPolicy: Never
      automountServiceAccountToken: false
      {{- include "ublkstor.pod" (list . $metad) | nindent 6 }}
      {{- include "ublkstor.metad.pod" . | nindent 6 }}
      containers:
        - name: restore
          command:
            - metad
            - --config=/etc/ublkstor/metad.toml
            - --restore={{ $metad.restore.cluster | default $metad.clusterName }}
            - --if-empty
            {{- with $metad.restore.backup }}
            - --image={{ . }}
            {{- end }}
            {{- if $metad.restore.newKey }}
            - --new-key
            {{- end }}
          env:
            - name: UBS_METAD__NODE_ID
              value: "1"
          {{- include "ublkstor.metad.container" . | nindent 10 }}
      volumes:
        - name: data
          persistentVolumeClaim:
            claimName: data-metad-0
        {{- include "ublkstor.metad.volumes" . | nindent 8 }}
{{- end }}
