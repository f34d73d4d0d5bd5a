{{- if .Values.storaged.enabled }}
{{- $storaged := .Values.storaged -}}
apiVersion: v1
kind: ConfigMap
metadata:
  {{- include "ublkstor.metadata" (list . "storaged") | nindent 2 }}
  {{- if include "ublkstor.autoSize" . }}
  annotations:
    # A later upgrade finds the setting here if storaged.autoSize is not set.
    ublkstor.io/auto-size: enabled
  {{- end }}
data:
  storaged.toml: |
    {{- include "ublkstor.storaged.config" . | nindent 4 }}
{{- /* The daemon must be stopped during a rebuild of metad. */}}
{{- if not (.Values.metad.rebuild).enabled }}
---
# One DaemonSet covers all servers, because several would be updated at the same time.
apiVersion: apps/v1
kind: DaemonSet
metadata:
  {{- include "ublkstor.metadata" (list . "storaged") | nindent 2 }}
spec:
  # A server is ready when its replicas are in sync. Only then is the next one stopped.
  minReadySeconds: 10
  updateStrategy:
    type: {{ $storaged.updateStrategy }}
    {{- if eq $storaged.updateStrategy "RollingUpdate" }}
    rollingUpdate:
      maxUnavailable: 1
      maxSurge: 0
    {{- end }}
  selector:
    matchLabels:
      app: storaged
  template:
    metadata:
      labels:
        {{- include "ublkstor.podLabels" "storaged" | nindent 8 }}
      annotations:
        kubectl.kubernetes.io/default-container: storaged
        ublkstor.io/config-checksum: {{ include "ublkstor.storaged.config" . | sha256sum | quote }}
    spec:
      priorityClassName: system-node-critical
      {{- if include "ublkstor.issuesIdentities" . }}
      serviceAccountName: storaged
      {{- end }}
      automountServiceAccountToken: false
      # The server keeps its address across restarts, and IO does not pass through the pod network.
      hostNetwork: true
      dnsPolicy: ClusterFirstWithHostNet
      # A clean stop drains IO and marks every store as clean.
      terminationGracePeriodSeconds: 90
      {{- include "ublkstor.pod" (list . $storaged) | nindent 6 }}
      affinity:
        nodeAffinity:
          requiredDuringSchedulingIgnoredDuringExecution:
            nodeSelectorTerms:
              {{- range $node, $_ := $storaged.nodes }}
              - matchFields:
                  - {key: metadata.name, operator: In, values: [{{ $node | quote }}]}
              {{- end }}
      initContainers:
        {{- if include "ublkstor.secure" . }}
        {{- include "ublkstor.node.identityContainer" (list . "storaged" "/var/lib/ublkstor/storaged") | nindent 8 }}
        {{- end }}
        - name: prepare-stores
          command: [storaged, --config, /etc/ublkstor/storaged.toml, --prepare-stores]
          {{- include "ublkstor.storaged.container" . | nindent 10 }}
      containers:
        - name: storaged
          command: [storaged, --config, /etc/ublkstor/storaged.toml]
          ports:
            - name: nvme
              containerPort: {{ $storaged.port }}
            - name: metrics
              containerPort: {{ $storaged.metricsPort }}
          {{- include "ublkstor.probes" . | nindent 10 }}
          {{- include "ublkstor.storaged.container" . | nindent 10 }}
      volumes:
        {{- include "ublkstor.storaged.volumes" . | nindent 8 }}
        {{- if include "ublkstor.secure" . }}
        {{- include "ublkstor.node.identityVolume" (list . "storaged") | nindent 8 }}
        {{- end }}
{{- end }}
{{- end }}
