{{- if .Values.changedBlocks.enabled }}
{{- $changes := .Values.changedBlocks -}}
apiVersion: cbt.storage.k8s.io/v1beta1
kind: SnapshotMetadataService
metadata:
  name: csi.ublkstor.io
spec:
  address: ubs-csi-changes.{{ .Release.Namespace }}.svc:6443
  audience: ubs-csi-changes
  caCert: {{ $changes.caCert }}
---
apiVersion: v1
kind: Service
metadata:
  {{- include "ublkstor.metadata" (list . "ubs-csi-changes") | nindent 2 }}
spec:
  selector:
    app: ubs-csi-changes
  ports:
    - name: changes
      port: 6443
      targetPort: 50051
---
apiVersion: apps/v1
kind: Deployment
metadata:
  {{- include "ublkstor.metadata" (list . "ubs-csi-changes") | nindent 2 }}
spec:
  replicas: 1
  selector:
    matchLabels:
      app: ubs-csi-changes
  template:
    metadata:
      labels:
        {{- include "ublkstor.podLabels" "ubs-csi-changes" | nindent 8 }}
      annotations:
        ublkstor.io/metad-checksum: {{ include "ublkstor.metadAddresses" . | sha256sum | quote }}
    spec:
      serviceAccountName: ubs-csi-changes
      {{- include "ublkstor.pod" (list . .Values.csi.controller) | nindent 6 }}
      {{- include "ublkstor.unprivilegedPod" . | nindent 6 }}
      containers:
        - name: driver
          {{- include "ublkstor.image" . | nindent 10 }}
          command:
            - ubs-csi-controller
          env:
            {{- include "ublkstor.metadVariable" . | nindent 12 }}
            {{- if include "ublkstor.secure" . }}
            {{- include "ublkstor.identityVariable" . | nindent 12 }}
            {{- end }}
          resources:
            {{- toYaml $changes.resources | nindent 12 }}
          {{- include "ublkstor.unprivilegedContainer" . | nindent 10 }}
          volumeMounts:
            - name: socket
              mountPath: /csi
            {{- if include "ublkstor.secure" . }}
            {{- include "ublkstor.identityMount" . | nindent 12 }}
            {{- end }}
        {{- $arguments := list "--tls-cert=/certificate/tls.crt" "--tls-key=/certificate/tls.key" }}
        {{- include "ublkstor.sidecar" (list "changes" $changes.sidecar $arguments) | nindent 8 }}
          ports:
            - name: changes
              containerPort: 50051
          {{- include "ublkstor.unprivilegedContainer" . | nindent 10 }}
          volumeMounts:
            - name: socket
              mountPath: /csi
            - name: certificate
              mountPath: /certificate
              readOnly: true
      volumes:
        - name: socket
          emptyDir: {}
        {{- if include "ublkstor.secure" . }}
        {{- include "ublkstor.identityVolume" (list "ubs-csi-identity" "identity.pem") | nindent 8 }}
        {{- end }}
        - name: certificate
          secret:
            secretName: {{ $changes.secretName }}
---
apiVersion: v1
kind: ServiceAccount
metadata:
  name: ubs-csi-changes
  namespace: {{ .Release.Namespace }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata:
  name: ubs-csi-changes
rules:
  - apiGroups: [cbt.storage.k8s.io]
    resources: [snapshotmetadataservices]
    verbs: [get, list, watch]
  - apiGroups: [authentication.k8s.io]
    resources: [tokenreviews]
    verbs: [create]
  - apiGroups: [authorization.k8s.io]
    resources: [subjectaccessreviews]
    verbs: [create]
  - apiGroups: [snapshot.storage.k8s.io]
    resources: [volumesnapshots, volumesnapshotcontents, volumesnapshotclasses]
    verbs: [get, list]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata:
  name: ubs-csi-changes
roleRef:
  apiGroup: rbac.authorization.k8s.io
  kind: ClusterRole
  name: ubs-csi-changes
subjects:
  - kind: ServiceAccount
    name: ubs-csi-changes
    namespace: {{ .Release.Namespace }}
{{- end }}
