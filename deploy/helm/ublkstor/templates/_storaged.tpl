{{- define "ublkstor.storaged.config" -}}
{{- $autoSize := include "ublkstor.autoSize" . -}}
{{- $storaged := .Values.storaged -}}
data_dir = "/var/lib/ublkstor/storaged"
listen = "0.0.0.0:{{ int $storaged.port }}"
metrics_listen = "0.0.0.0:{{ int $storaged.metricsPort }}"
metad = {{ include "ublkstor.metadArray" . }}
{{- with $storaged.extraConfig }}
{{ trim . }}
{{- end }}
{{- range $node, $server := $storaged.nodes }}

[[server]]
name = "{{ $node }}"
{{- if and $autoSize (not $server.reactors) }}
reactors = "auto"
{{- else }}
reactors = {{ int ($server.reactors | default 1) }}
{{- end }}
{{- with $server.advertise }}
advertise = "{{ . }}"
{{- end }}
{{- range $key, $value := $server.labels }}
labels."{{ $key }}" = "{{ $value }}"
{{- end }}
{{- range $server.stores }}

[[server.store]]
{{- if .device }}
path = "{{ .device }}"
{{- if .wipe }}
wipe = true
{{- end }}
{{- else }}
path = "/var/lib/ublkstor/storaged/{{ .file }}"
create_bytes = "{{ .size }}"
{{- end }}
{{- with .pool }}
pool = "{{ . }}"
{{- end }}
{{- with .checksumCache }}
checksum_cache_bytes = "{{ . }}"
{{- end }}
{{- end }}
{{- end }}
{{- end }}

{{/* What storaged and the containers that prepare or describe its stores share. All open block devices of the node. */}}
{{- define "ublkstor.storaged.container" -}}
{{ include "ublkstor.image" . }}
env:
  {{- include "ublkstor.fieldVariable" (list "UBS_STORAGED__NAME" "spec.nodeName") | nindent 2 }}
  {{- include "ublkstor.fieldVariable" (list "UBS_STORAGED__ADVERTISE" "status.hostIP") | nindent 2 }}
  {{- include "ublkstor.metadVariable" . | nindent 2 }}
  {{- if not (or (include "ublkstor.autoSize" .) (regexMatch "(?m)^[^#]*checksum_cache_memory_percent" .Values.storaged.extraConfig)) }}
  - name: UBS_STORAGED__CHECKSUM_CACHE_MEMORY_PERCENT
    value: "0"
  {{- end }}
resources:
  {{- toYaml .Values.storaged.resources | nindent 2 }}
securityContext:
  privileged: true
volumeMounts:
  - name: data
    mountPath: /var/lib/ublkstor/storaged
  - name: dev
    mountPath: /dev
  - name: config
    mountPath: /etc/ublkstor/storaged.toml
    subPath: storaged.toml
    readOnly: true
  {{- include "ublkstor.bucketsMount" . | nindent 2 }}
{{- end }}

{{- define "ublkstor.storaged.volumes" -}}
- name: data
  hostPath:
    path: {{ .Values.storaged.dataDir }}
    type: DirectoryOrCreate
- name: dev
  hostPath:
    path: /dev
    type: Directory
- name: config
  configMap:
    name: storaged
{{ include "ublkstor.bucketsVolume" . }}
{{- end }}
