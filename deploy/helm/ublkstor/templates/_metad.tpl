{{/* What the members of metad and the Jobs that recover them share. */}}

{{- define "ublkstor.metad.config" -}}
{{- $metad := .Values.metad -}}
listen = "0.0.0.0:7700"
{{- if not (include "ublkstor.secure" .) }}
allow_plaintext_network = true
{{- end }}
metrics_listen = "0.0.0.0:9701"
data_dir = "/var/lib/ublkstor/metad"
cluster_name = "{{ $metad.clusterName }}"
{{- with .Values.backups.metadataBucket }}
bucket = "{{ . }}"
{{- end }}
{{- with $metad.extraConfig }}
{{ trim . }}
{{- end }}
{{- range $ordinal, $address := include "ublkstor.metadAddresses" . | splitList "," }}

[[member]]
id = {{ add1 $ordinal }}
address = "{{ $address }}"
{{- end }}
{{- end }}

{{/* The fields of the pod that concern its data directory and its key. */}}
{{- define "ublkstor.metad.pod" -}}
{{- $secure := include "ublkstor.secure" . }}
{{- $isOnNode := .Values.metad.storage.nodes -}}
{{ include "ublkstor.unprivilegedPod" . }}
  # Otherwise kubelet makes cluster.key writable by the group at every start, and metad refuses it.
  fsGroupChangePolicy: OnRootMismatch
  {{- if and $isOnNode .Values.csi.seLinuxMount }}
  {{- include "ublkstor.nodeDirectoryAccess" . | nindent 2 }}
  {{- end }}
{{- if $secure }}
serviceAccountName: metad
{{- end }}
{{- if or $isOnNode $secure }}
initContainers:
{{- end }}
  {{- if $isOnNode }}
  # kubelet does not apply fsGroup to a directory of the node, so it belongs to root when it is created.
  - name: own-directory
    {{- include "ublkstor.image" . | nindent 4 }}
    command: [chown, "65532:65532", /var/lib/ublkstor]
    securityContext:
      runAsNonRoot: false
      runAsUser: 0
      allowPrivilegeEscalation: false
      readOnlyRootFilesystem: true
      capabilities:
        drop: [ALL]
        add: [CHOWN]
    volumeMounts:
      - name: data
        mountPath: /var/lib/ublkstor
  {{- end }}
  {{- if $secure }}
  {{- include "ublkstor.metad.enrollContainer" (list . "key") | nindent 2 }}
  {{- end }}
{{- end }}

{{- define "ublkstor.metad.container" -}}
{{ include "ublkstor.image" . }}
resources:
  {{- toYaml .Values.metad.resources | nindent 2 }}
{{ include "ublkstor.unprivilegedContainer" . }}
volumeMounts:
  - name: data
    mountPath: /var/lib/ublkstor
  - name: config
    mountPath: /etc/ublkstor/metad.toml
    subPath: metad.toml
    readOnly: true
  {{- include "ublkstor.bucketsMount" . | nindent 2 }}
{{- end }}

{{- define "ublkstor.metad.volumes" -}}
- name: config
  configMap:
    name: metad
{{ include "ublkstor.bucketsVolume" . }}
{{- if include "ublkstor.secure" . }}
{{ include "ublkstor.accountVolume" . }}
{{- end }}
{{- end }}

{{/* The recovery tasks that are enabled, separated by commas. checks.yaml allows at most one. */}}
{{- define "ublkstor.metad.task" -}}
{{- $tasks := list }}
{{- range list "restore" "recover" "rebuild" "reset" }}
  {{- if dig . "enabled" false $.Values.metad }}
    {{- $tasks = append $tasks . }}
  {{- end }}
{{- end }}
{{- join ", " $tasks }}
{{- end }}

{{/* The ordinals of the members on whose volumes that task works, as a JSON array. */}}
{{- define "ublkstor.metad.taskOrdinals" -}}
{{- $metad := .Values.metad }}
{{- $pods := dict "restore" (list "metad-0") "rebuild" (list "metad-0") "recover" (list ($metad.recover).pod) "reset" ($metad.reset).pods }}
{{- $ordinals := list }}
{{- range get $pods (include "ublkstor.metad.task" .) | default list | compact }}
  {{- $ordinals = append $ordinals (trimPrefix "metad-" . | atoi) }}
{{- end }}
{{- toJson $ordinals }}
{{- end }}

{{/*
The members that run, for the StatefulSet. During a task, as many of the others as possible keep running, so that metad
refuses the task if they have data. A StatefulSet can run only consecutive ordinals.
*/}}
{{- define "ublkstor.metad.runningMembers" -}}
{{- $start := 0 }}
{{- $count := int .Values.metad.replicas }}
{{- if (.Values.metad.reset).enabled }}
  {{- $count = 0 }}
{{- else }}
  {{- range include "ublkstor.metad.taskOrdinals" . | fromJsonArray }}
    {{- $above := sub $count (add1 .) }}
    {{- $start = ge $above (int .) | ternary (add1 .) 0 }}
    {{- $count = max $above . }}
  {{- end }}
{{- end -}}
replicas: {{ $count }}
ordinals:
  start: {{ $start }}
{{- end }}

{{/* Maps each node to the name of its inventory's objects. The revision keeps a rebuild from using an old inventory. */}}
{{- define "ublkstor.inventories" -}}
{{- range $node, $_ := .Values.storaged.nodes }}
{{- if not (has $node ($.Values.metad.rebuild.lostNodes | default list)) }}
{{ quote $node }}: ubs-inventory-{{ $.Release.Revision }}-{{ include "ublkstor.nodeSuffix" $node }}
{{- end }}
{{- end }}
{{- end }}
