{{/*
Returns "true" if the pods use identities, and nothing otherwise. Unless security.enabled says which, a new cluster
does, and an installed one keeps its setting. The result is cached, because `lookup` is slow.
*/}}
{{- define "ublkstor.secure" -}}
{{- if not (hasKey .Values "cachedSecurity") }}
  {{- $enabled := (.Values.security).enabled }}
  {{- if not (kindIs "bool" $enabled) }}
    {{- $enabled = .Values.metad.enabled }}
    {{- with and $enabled (lookup "v1" "ConfigMap" .Release.Namespace "metad") }}
      {{- $enabled = eq (dig "metadata" "annotations" "ublkstor.io/security" "" .) "enabled" }}
    {{- end }}
  {{- end }}
  {{- $_ := set .Values "cachedSecurity" $enabled }}
{{- end }}
{{- ternary "true" "" .Values.cachedSecurity }}
{{- end }}

{{/* Returns "true" if the chart's own metad issues the identities. */}}
{{- define "ublkstor.issuesIdentities" -}}
{{- if .Values.metad.enabled }}{{ include "ublkstor.secure" . }}{{ end }}
{{- end }}

{{- define "ublkstor.keySecret" -}}
{{ (.Values.security).existingSecret | default "ublkstor-cluster-key" }}
{{- end }}

{{/* The token of the pod's service account. Only the containers of ubs-enroll mount it. */}}
{{- define "ublkstor.accountVolume" -}}
- name: account
  projected:
    sources:
      - serviceAccountToken: {path: token}
      - configMap:
          name: kube-root-ca.crt
          items: [{key: ca.crt, path: ca.crt}]
      - downwardAPI:
          items: [{path: namespace, fieldRef: {fieldPath: metadata.namespace}}]
{{- end }}

{{- define "ublkstor.accountMount" -}}
- name: account
  mountPath: /var/run/secrets/ublkstor/account
  readOnly: true
{{- end }}

{{/* A container of ubs-enroll in a pod of metad. Takes (list $ VERB OPTION...). */}}
{{- define "ublkstor.metad.enrollContainer" -}}
{{- $root := index . 0 -}}
- name: {{ index . 1 }}
  {{- include "ublkstor.image" $root | nindent 2 }}
  command:
    - ubs-enroll
    {{- toYaml (rest .) | nindent 4 }}
    - --data-dir=/var/lib/ublkstor/metad
    - --secret={{ include "ublkstor.keySecret" $root }}
    {{- if ($root.Values.security).existingSecret }}
    - --read-only
    {{- end }}
  env:
    {{- include "ublkstor.fieldVariable" (list "POD_NAME" "metadata.name") | nindent 4 }}
    {{- include "ublkstor.metadVariable" $root | nindent 4 }}
  resources:
    requests: {cpu: 10m, memory: 16Mi}
  {{- include "ublkstor.unprivilegedContainer" $root | nindent 2 }}
  volumeMounts:
    - name: data
      mountPath: /var/lib/ublkstor
    {{- include "ublkstor.accountMount" $root | nindent 4 }}
{{- end }}

{{/*
The init container that gives a daemon its identity. Takes (list $ DAEMON MOUNT_PATH), where MOUNT_PATH is that of the
volume `data`. An external metad has no issuer, so the daemon then joins with a token.
*/}}
{{- define "ublkstor.node.identityContainer" -}}
{{- $root := index . 0 }}
{{- $daemon := index . 1 }}
{{- $directory := printf "/var/lib/ublkstor/%s" $daemon -}}
- name: identity
  {{- include "ublkstor.image" $root | nindent 2 }}
  {{- if $root.Values.metad.enabled }}
  command: [ubs-enroll, node, --data-dir={{ $directory }}]
  {{- else }}
  command:
    - sh
    - -c
    - '[ -e "$0/identity.pem" ] || exec ubsctl join - --data-dir "$0" "$@" < /var/run/secrets/ublkstor/account/token'
    - {{ $directory }}
    {{- if or (eq $daemon "storaged") (eq $root.Values.clientd.hostName "nodeName") }}
    - --name=$(NODE_NAME)
    {{- end }}
  env:
    {{- include "ublkstor.fieldVariable" (list "NODE_NAME" "spec.nodeName") | nindent 4 }}
    {{- include "ublkstor.metadVariable" $root | nindent 4 }}
  {{- end }}
  securityContext:
    privileged: true
  volumeMounts:
    - name: data
      mountPath: {{ index . 2 }}
    {{- include "ublkstor.accountMount" $root | nindent 4 }}
{{- end }}

{{/* The volume for that container. Takes (list $ DAEMON). A node that has joined needs no token. */}}
{{- define "ublkstor.node.identityVolume" -}}
{{- if (index . 0).Values.metad.enabled -}}
{{ include "ublkstor.accountVolume" . }}
{{- else -}}
- name: account
  secret:
    secretName: ubs-{{ index . 1 }}-token
    defaultMode: 256
    optional: true
{{- end }}
{{- end }}

{{/* An identity from a Secret. Takes (list SECRET ENTRY). The pod does not start until the Secret has that entry. */}}
{{- define "ublkstor.identityVolume" -}}
- name: identity
  secret:
    secretName: {{ index . 0 | quote }}
    defaultMode: 288
    items: [{key: {{ index . 1 }}, path: identity.pem}]
{{- end }}

{{- define "ublkstor.identityMount" -}}
- name: identity
  mountPath: /var/run/secrets/ublkstor/identity
  readOnly: true
{{- end }}

{{- define "ublkstor.identityVariable" -}}
- name: UBS_IDENTITY
  value: /var/run/secrets/ublkstor/identity/identity.pem
{{- end }}
