{{/* The name and the namespace of an object. Takes (list $ NAME). */}}
{{- define "ublkstor.metadata" -}}
name: {{ index . 1 }}
namespace: {{ (index . 0).Release.Namespace }}
{{- end }}

{{/* The labels of a pod. Selectors use only `app`, because released selectors cannot change. Takes the name. */}}
{{- define "ublkstor.podLabels" -}}
app: {{ . }}
app.kubernetes.io/part-of: ublkstor
{{- end }}

{{- define "ublkstor.image" -}}
image: {{ .Values.image.repository }}:{{ .Values.image.tag | default .Chart.AppVersion }}
imagePullPolicy: {{ .Values.image.pullPolicy }}
{{- end }}

{{/* The settings that all pods share. Takes (list $ VALUES), where VALUES may have nodeSelector and tolerations. */}}
{{- define "ublkstor.pod" -}}
enableServiceLinks: false
{{- with (index . 0).Values.image.pullSecrets }}
imagePullSecrets:
  {{- range . }}
  - name: {{ . | quote }}
  {{- end }}
{{- end }}
nodeSelector:
  {{- merge (dict "kubernetes.io/os" "linux") ((index . 1).nodeSelector | default dict) | toYaml | nindent 2 }}
{{- with (index . 1).tolerations }}
tolerations:
  {{- toYaml . | nindent 2 }}
{{- end }}
{{- end }}

{{- define "ublkstor.unprivilegedPod" -}}
securityContext:
  runAsNonRoot: true
  runAsUser: 65532
  runAsGroup: 65532
  fsGroup: 65532
  seccompProfile:
    type: RuntimeDefault
{{- end }}

{{/* For the securityContext of a pod. SELinux denies confined containers the node's directories and sockets. */}}
{{- define "ublkstor.nodeDirectoryAccess" -}}
seLinuxOptions:
  type: spc_t
{{- end }}

{{- define "ublkstor.unprivilegedContainer" -}}
securityContext:
  allowPrivilegeEscalation: false
  readOnlyRootFilesystem: true
  capabilities:
    drop: [ALL]
{{- end }}

{{/* Prefers different nodes for the pods of one Deployment. Takes the name. */}}
{{- define "ublkstor.spread" -}}
affinity:
  podAntiAffinity:
    preferredDuringSchedulingIgnoredDuringExecution:
      - weight: 100
        podAffinityTerm:
          topologyKey: kubernetes.io/hostname
          labelSelector:
            matchLabels:
              app: {{ . }}
{{- end }}

{{/* The number of bytes in a size such as 20GiB. As in the programs, only KB, MB and so on are decimal. */}}
{{- define "ublkstor.bytes" -}}
{{- $unit := regexFind "[A-Za-z]*$" . }}
{{- $bytes := regexFind "^[0-9.]+" . | float64 }}
{{- range until (int (get (dict "K" 1 "M" 2 "G" 3 "T" 4 "P" 5) (trunc 1 $unit))) }}
  {{- $bytes = mulf $bytes (regexMatch "^.B$" $unit | ternary 1000 1024) }}
{{- end }}
{{- printf "%.0f" $bytes }}
{{- end }}

{{/* The addresses of metad, separated by commas. */}}
{{- define "ublkstor.metadAddresses" -}}
{{- $addresses := .Values.externalMetad }}
{{- if .Values.metad.enabled }}
  {{- range until (int .Values.metad.replicas) }}
    {{- $addresses = append $addresses (printf "metad-%d.metad.%s.svc:7700" . $.Release.Namespace) }}
  {{- end }}
{{- end }}
{{- join "," $addresses }}
{{- end }}

{{/* The addresses of metad, as a TOML array. */}}
{{- define "ublkstor.metadArray" -}}
["{{ include "ublkstor.metadAddresses" . | replace "," "\", \"" }}"]
{{- end }}

{{- define "ublkstor.metadVariable" -}}
- name: UBS_METAD
  valueFrom:
    configMapKeyRef:
      name: ublkstor
      key: metad
{{- end }}

{{/* An environment variable with the value of a field of the pod. Takes (list NAME FIELD). */}}
{{- define "ublkstor.fieldVariable" -}}
- name: {{ index . 0 }}
  valueFrom:
    fieldRef:
      fieldPath: {{ index . 1 }}
{{- end }}

{{/* The bucket files. The programs refuse a bucket file that other users can read, hence the mode 0440. */}}
{{- define "ublkstor.bucketsVolume" -}}
- name: buckets
  {{- if .Values.backups.secretName }}
  secret:
    secretName: {{ .Values.backups.secretName | quote }}
    defaultMode: 288
  {{- else }}
  emptyDir: {}
  {{- end }}
{{- with .Values.backups.tokenAudience }}
- name: bucket-token
  projected:
    sources:
      - serviceAccountToken: {path: ublkstor, audience: {{ quote . }}}
{{- end }}
{{- end }}

{{- define "ublkstor.bucketsMount" -}}
- name: buckets
  mountPath: /etc/ublkstor/buckets
  readOnly: true
{{- if .Values.backups.tokenAudience }}
- name: bucket-token
  mountPath: /var/run/secrets/tokens
  readOnly: true
{{- end }}
{{- end }}

{{/* The start of a sidecar's container. Takes (list NAME VALUES ARGUMENTS). */}}
{{- define "ublkstor.sidecar" -}}
{{- $values := index . 1 -}}
- name: {{ index . 0 }}
  image: {{ $values.image }}
  {{- with $values.command }}
  command:
    {{- toYaml . | nindent 4 }}
  {{- end }}
  args:
    {{- concat (list "--csi-address=/csi/csi.sock") (index . 2) ($values.extraArgs | default list) | toYaml | nindent 4 }}
  resources:
    {{- $values.resources | default (dict "requests" (dict "cpu" "10m" "memory" "32Mi")) | toYaml | nindent 4 }}
{{- end }}

{{/* The probes of a daemon, on its port `metrics`. Reading a long log or opening large stores can take many minutes. */}}
{{- define "ublkstor.probes" -}}
startupProbe:
  httpGet: {path: /livez, port: metrics}
  periodSeconds: 2
  timeoutSeconds: 2
  failureThreshold: 900
livenessProbe:
  httpGet: {path: /livez, port: metrics}
  periodSeconds: 10
  timeoutSeconds: 5
  failureThreshold: 6
readinessProbe:
  httpGet: {path: /readyz, port: metrics}
  periodSeconds: 3
  timeoutSeconds: 3
  failureThreshold: 3
{{- end }}

{{/* A short and unique form of a node's name, for the names of objects. */}}
{{- define "ublkstor.nodeSuffix" -}}
{{ replace "." "-" . | trunc 24 }}-{{ sha256sum . | trunc 6 }}
{{- end }}

{{/* Binds a role to the service account of the same name. Takes (list $ KIND NAME). */}}
{{- define "ublkstor.binding" -}}
apiVersion: rbac.authorization.k8s.io/v1
kind: {{ index . 1 }}Binding
metadata:
  name: {{ index . 2 }}
  {{- if eq (index . 1) "Role" }}
  namespace: {{ (index . 0).Release.Namespace }}
  {{- end }}
roleRef:
  apiGroup: rbac.authorization.k8s.io
  kind: {{ index . 1 }}
  name: {{ index . 2 }}
subjects:
  - kind: ServiceAccount
    {{- include "ublkstor.metadata" (list (index . 0) (index . 2)) | nindent 4 }}
{{- end }}

{{/* Returns "true" if the drain guard runs. With one server and one member, there is nothing to wait for. */}}
{{- define "ublkstor.guardsDrains" -}}
{{- $servers := and .Values.storaged.enabled (gt (len .Values.storaged.nodes) 1) }}
{{- $members := and .Values.metad.enabled (gt (int .Values.metad.replicas) 1) }}
{{- $enabled := dig "enabled" true (.Values.drainGuard | default dict) }}
{{- $imageLacksGuard := regexMatch "^v?0\\.3([.@-]|$)" .Values.image.tag }}
{{- if and $enabled (not $imageLacksGuard) .Values.disruptionBudgets.enabled (or $servers $members) }}true{{ end }}
{{- end }}
