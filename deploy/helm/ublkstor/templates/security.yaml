{{- if include "ublkstor.issuesIdentities" . }}
{{- $existing := (.Values.security).existingSecret }}
{{- $writable := list "ubs-csi-identity" }}
{{- if gt (int .Values.backups.replicas) 0 }}
  {{- $writable = append $writable "ubs-backup-identity" }}
{{- end }}
{{- if not $existing }}
  {{- $writable = append $writable (include "ublkstor.keySecret" .) }}
{{- end }}
{{- $daemons := list }}
{{- range list "storaged" "clientd" }}
  {{- if (get $.Values .).enabled }}
    {{- $daemons = append $daemons . }}
  {{- end }}
{{- end }}
{{- range $writable }}
---
# ubs-enroll fills this Secret, so its contents are neither in the rendered chart nor in Helm's record of the release.
apiVersion: v1
kind: Secret
metadata:
  {{- include "ublkstor.metadata" (list $ .) | nindent 2 }}
  {{- if eq . (include "ublkstor.keySecret" $) }}
  annotations:
    helm.sh/resource-policy: keep
    argocd.argoproj.io/sync-options: Prune=false,Delete=false
  {{- end }}
type: Opaque
{{- end }}
{{- range prepend $daemons "metad" }}
---
apiVersion: v1
kind: ServiceAccount
metadata:
  {{- include "ublkstor.metadata" (list $ .) | nindent 2 }}
automountServiceAccountToken: false
{{- end }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  {{- include "ublkstor.metadata" (list . "ubs-issuer") | nindent 2 }}
rules:
  - apiGroups: [""]
    resources: [secrets]
    resourceNames: {{ toJson $writable }}
    verbs: [get, patch]
  {{- with $existing }}
  - apiGroups: [""]
    resources: [secrets]
    resourceNames: [{{ quote . }}]
    verbs: [get]
  {{- end }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata:
  name: ubs-issuer
rules:
  - apiGroups: [certificates.k8s.io]
    resources: [certificatesigningrequests]
    verbs: [list, watch]
  # Kubernetes allows these updates only for the requests of the signer below.
  - apiGroups: [certificates.k8s.io]
    resources: [certificatesigningrequests/approval, certificatesigningrequests/status]
    verbs: [update]
  - apiGroups: [certificates.k8s.io]
    resources: [signers]
    resourceNames: [ublkstor.io/identity]
    verbs: [approve, sign]
{{- range list "Role" "ClusterRole" }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: {{ . }}Binding
metadata:
  name: ubs-issuer
  {{- if eq . "Role" }}
  namespace: {{ $.Release.Namespace }}
  {{- end }}
roleRef:
  apiGroup: rbac.authorization.k8s.io
  kind: {{ . }}
  name: ubs-issuer
subjects:
  - kind: ServiceAccount
    {{- include "ublkstor.metadata" (list $ "metad") | nindent 4 }}
{{- end }}
{{- if $daemons }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata:
  name: ubs-request-identity
rules:
  - apiGroups: [certificates.k8s.io]
    resources: [certificatesigningrequests]
    verbs: [create, get]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata:
  name: ubs-request-identity
roleRef:
  apiGroup: rbac.authorization.k8s.io
  kind: ClusterRole
  name: ubs-request-identity
subjects:
  {{- range $daemons }}
  - kind: ServiceAccount
    {{- include "ublkstor.metadata" (list $ .) | nindent 4 }}
  {{- end }}
{{- end }}
{{- end }}
