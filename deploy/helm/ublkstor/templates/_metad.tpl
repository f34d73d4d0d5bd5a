{{/* What the members of metad and the Job that restores them share. */}}

{{- define "ublkstor.metad.config" -}}
{{- $metad := .Values.metad -}}
listen = "0.0.0.0:7700"
allow_plaintext_network = true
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

{{/* kubelet does not apply fsGroup to a directory of the node, so it belongs to root when it is created. */}}
{{- define "ublkstor.metad.initContainers" -}}
initContainers:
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
{{- end }}
