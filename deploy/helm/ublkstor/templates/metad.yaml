{{- if .Values.metad.enabled }}
{{- $metad := .Values.metad -}}
apiVersion: v1
kind: ConfigMap
metadata:
  {{- include "ublkstor.metadata" (list . "metad") | nindent 2 }}
  {{- if include "ublkstor.secure" . }}
  annotations:
    # A later upgrade finds the setting here if security.enabled is not set.
    ublkstor.io/security: enabled
  {{- end }}
data:
  metad.toml: |
    {{- include "ublkstor.metad.config" . | nindent 4 }}
---
apiVersion: v1
kind: Service
metadata:
  {{- include "ublkstor.metadata" (list . "metad") | nindent 2 }}
spec:
  clusterIP: None
  # A member becomes ready only after it has reached the others by name.
  publishNotReadyAddresses: true
  selector:
    app: metad
  ports:
    - name: rpc
      port: 7700
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  {{- include "ublkstor.metadata" (list . "metad") | nindent 2 }}
spec:
  serviceName: metad
  {{- include "ublkstor.metad.runningMembers" . | nindent 2 }}
  # No member is ready without a quorum, so they must start together.
  podManagementPolicy: Parallel
  minReadySeconds: 5
  updateStrategy:
    type: {{ $metad.updateStrategy }}
    {{- if eq $metad.updateStrategy "RollingUpdate" }}
    # Without this, Kubernetes can recreate a deleted pod from the old template during an update.
    rollingUpdate:
      partition: 0
    {{- end }}
  selector:
    matchLabels:
      app: metad
  template:
    metadata:
      labels:
        {{- include "ublkstor.podLabels" "metad" | nindent 8 }}
      annotations:
        kubectl.kubernetes.io/default-container: metad
        ublkstor.io/config-checksum: {{ include "ublkstor.metad.config" . | sha256sum | quote }}
    spec:
      priorityClassName: system-cluster-critical
      automountServiceAccountToken: false
      {{- include "ublkstor.pod" (list . $metad) | nindent 6 }}
      {{- include "ublkstor.metad.pod" . | nindent 6 }}
      {{- if not $metad.storage.nodes }}
      affinity:
        podAntiAffinity:
          requiredDuringSchedulingIgnoredDuringExecution:
            - topologyKey: kubernetes.io/hostname
              labelSelector:
                matchLabels:
                  app: metad
      {{- end }}
      containers:
        - name: metad
          command: [metad, --config, /etc/ublkstor/metad.toml]
          env:
            {{- include "ublkstor.fieldVariable" (list "UBS_METAD__NODE_ID" "metadata.name") | nindent 12 }}
            # For `kubectl exec metad-0 -- ubsctl`.
            {{- include "ublkstor.metadVariable" . | nindent 12 }}
          ports:
            - name: rpc
              containerPort: 7700
            - name: metrics
              containerPort: 9701
          {{- include "ublkstor.probes" . | nindent 10 }}
          {{- include "ublkstor.metad.container" . | nindent 10 }}
        {{- if include "ublkstor.secure" . }}
        {{- $issuer := list . "issuer" "--csi-secret=ubs-csi-identity" }}
        {{- if gt (int .Values.backups.replicas) 0 }}
          {{- $issuer = append $issuer "--backup-secret=ubs-backup-identity" }}
        {{- end }}
        {{- if .Values.clientd.replaceOfflineHost }}
          {{- $issuer = append $issuer "--replace-offline-hosts" }}
        {{- end }}
        {{- include "ublkstor.metad.enrollContainer" $issuer | nindent 8 }}
        {{- end }}
      volumes:
        {{- include "ublkstor.metad.volumes" . | nindent 8 }}
  volumeClaimTemplates:
    - apiVersion: v1
      kind: PersistentVolumeClaim
      metadata:
        name: data
      spec:
        accessModes: [ReadWriteOnce]
        storageClassName: {{ $metad.storage.className | quote }}
        resources:
          requests:
            storage: {{ trimSuffix "B" $metad.storage.size }}
{{- range $ordinal, $node := $metad.storage.nodes }}
---
apiVersion: v1
kind: PersistentVolume
metadata:
  name: {{ $.Release.Namespace }}-metad-{{ $ordinal }}
  annotations:
    # The claims of a StatefulSet outlive `helm uninstall`, so their volumes must too.
    helm.sh/resource-policy: keep
spec:
  capacity:
    storage: {{ trimSuffix "B" $metad.storage.size }}
  accessModes: [ReadWriteOnce]
  persistentVolumeReclaimPolicy: Retain
  claimRef:
    {{- include "ublkstor.metadata" (list $ (printf "data-metad-%d" $ordinal)) | nindent 4 }}
  hostPath:
    path: {{ $metad.storage.hostPath }}/metad-{{ $ordinal }}
    type: DirectoryOrCreate
  nodeAffinity:
    required:
      nodeSelectorTerms:
        - matchExpressions:
            - {key: kubernetes.io/hostname, operator: In, values: [{{ $node | quote }}]}
{{- end }}
{{- end }}
