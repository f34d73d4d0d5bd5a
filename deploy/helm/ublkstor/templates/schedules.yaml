{{- /* The options that `ubsctl schedule create` and `set` share. All are given, so that `set` also undoes old ones. */}}
{{- define "ublkstor.schedule.options" -}}
{{- $pairs := list }}
{{- range $key, $value := .selector }}
  {{- $pairs = append $pairs (printf "%s=%s" $key $value) }}
{{- end }}
{{- $options := list (empty $pairs | ternary "--all-volumes" (printf "--selector=%s" (join "," $pairs))) }}
{{- if .every }}
  {{- $options = append $options (printf "--every=%s" .every) }}
{{- else }}
  {{- $options = concat $options (list (printf "--at=%s" .at) (printf "--days=%s" (.days | default "mon-sun"))) }}
{{- end }}
{{- $options = append $options (printf "--time-zone=%s" (.timeZone | default "UTC")) }}
{{- $keep := .keep | default dict }}
{{- range list "last" "hourly" "daily" "weekly" "monthly" "yearly" }}
  {{- $options = append $options (printf "--keep-%s=%d" . (int (get $keep .))) }}
{{- end }}
{{- toYaml $options }}
{{- end }}

{{- /* Takes (list $ NAME SCHEDULE). */}}
{{- define "ublkstor.schedule.pod" -}}
{{- $root := index . 0 }}
{{- $secure := include "ublkstor.secure" $root }}
{{- $schedule := index . 2 -}}
restartPolicy: OnFailure
automountServiceAccountToken: false
{{ include "ublkstor.pod" (list $root (empty $secure | ternary $root.Values.backups $root.Values.metad)) }}
{{- if $secure }}
# Only an administrator may change schedules. The pod uses the cluster key, and so runs on a node that already has it.
affinity:
  podAffinity:
    requiredDuringSchedulingIgnoredDuringExecution:
      - topologyKey: kubernetes.io/hostname
        labelSelector:
          matchLabels:
            app: metad
{{- end }}
{{ include "ublkstor.unprivilegedPod" $root }}
containers:
  - name: schedule
    {{- include "ublkstor.image" $root | nindent 4 }}
    command:
      - sh
      - -c
      - {{ $root.Files.Get "files/apply-schedule.sh" | quote }}
      - apply-schedule
    args:
      - {{ index . 1 | quote }}
      - {{ $schedule.bucket | default "" | quote }}
      {{- include "ublkstor.schedule.options" $schedule | nindent 6 }}
    env:
      {{- include "ublkstor.metadVariable" $root | nindent 6 }}
      {{- if $secure }}
      {{- include "ublkstor.identityVariable" . | nindent 6 }}
      {{- end }}
    {{- include "ublkstor.unprivilegedContainer" $root | nindent 4 }}
    volumeMounts:
      {{- include "ublkstor.bucketsMount" $root | nindent 6 }}
      {{- if $secure }}
      {{- include "ublkstor.identityMount" . | nindent 6 }}
      {{- end }}
volumes:
  {{- include "ublkstor.bucketsVolume" $root | nindent 2 }}
  {{- if $secure }}
  {{- include "ublkstor.identityVolume" (list (include "ublkstor.keySecret" $root) "cluster.key") | nindent 2 }}
  {{- end }}
{{- end }}

{{- range $name, $schedule := .Values.backups.schedules }}
{{- $pod := include "ublkstor.schedule.pod" (list $ $name $schedule) }}
---
# A Job cannot be changed, so its name depends on its contents. It is retried until metad answers.
apiVersion: batch/v1
kind: Job
metadata:
  {{- include "ublkstor.metadata" (list $ (printf "ubs-schedule-%s-%s" $name (sha256sum $pod | trunc 8))) | nindent 2 }}
  labels:
    app: ubs-schedules
spec:
  backoffLimit: 1000
  template:
    metadata:
      labels:
        {{- include "ublkstor.podLabels" "ubs-schedules" | nindent 8 }}
    spec:
      {{- $pod | nindent 6 }}
{{- end }}
