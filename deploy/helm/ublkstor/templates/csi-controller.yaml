{{- $controller := .Values.csi.controller }}
{{- $shared := list "--leader-election" "--timeout=60s" }}
{{- $provisioner := list "--default-fstype=ext4" "--extra-create-metadata" "--enable-capacity" "--capacity-ownerref-level=2" }}
{{- if .Values.csi.localVolumes }}
  {{- /* Without this, the allowedTopologies of a class would replace the selected node in the request. */}}
  {{- $provisioner = append $provisioner "--strict-topology" }}
{{- end }}
{{- $arguments := dict
  "provisioner" $provisioner
  "attacher" (list "--max-entries=1000")
  "resizer" (list)
  "snapshotter" (.Values.groupSnapshotClass.enabled | ternary (list "--feature-gates=CSIVolumeGroupSnapshot=true") (list)) -}}
# The controller and its sidecars. Each sidecar elects a leader among the pods, and identifies itself by its host name.
# The pods must therefore not use the host's network, in which two pods on one node have the same host name.
apiVersion: apps/v1
kind: Deployment
metadata:
  {{- include "ublkstor.metadata" (list . "ubs-csi-controller") | nindent 2 }}
spec:
  replicas: {{ $controller.replicas }}
  selector:
    matchLabels:
      app: ubs-csi-controller
  template:
    metadata:
      labels:
        {{- include "ublkstor.podLabels" "ubs-csi-controller" | nindent 8 }}
      annotations:
        ublkstor.io/metad-checksum: {{ include "ublkstor.metadAddresses" . | sha256sum | quote }}
    spec:
      serviceAccountName: ubs-csi-controller
      priorityClassName: system-cluster-critical
      {{- include "ublkstor.pod" (list . $controller) | nindent 6 }}
      {{- include "ublkstor.unprivilegedPod" . | nindent 6 }}
      {{- include "ublkstor.spread" "ubs-csi-controller" | nindent 6 }}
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
            {{- toYaml $controller.resources | nindent 12 }}
          {{- include "ublkstor.unprivilegedContainer" . | nindent 10 }}
          volumeMounts:
            - name: socket
              mountPath: /csi
            {{- if include "ublkstor.secure" . }}
            {{- include "ublkstor.identityMount" . | nindent 12 }}
            {{- end }}
        {{- range $name := list "provisioner" "attacher" "resizer" "snapshotter" }}
        {{- $sidecar := get $.Values.csi.sidecars $name }}
        {{- if $sidecar.enabled }}
        {{- include "ublkstor.sidecar" (list $name $sidecar (concat $shared (get $arguments $name))) | nindent 8 }}
          {{- if eq $name "provisioner" }}
          env:
            {{- include "ublkstor.fieldVariable" (list "NAMESPACE" "metadata.namespace") | nindent 12 }}
            {{- include "ublkstor.fieldVariable" (list "POD_NAME" "metadata.name") | nindent 12 }}
          {{- end }}
          {{- include "ublkstor.unprivilegedContainer" $ | nindent 10 }}
          volumeMounts:
            - name: socket
              mountPath: /csi
        {{- end }}
        {{- end }}
        {{- with $controller.extraContainers }}
        {{- toYaml . | nindent 8 }}
        {{- end }}
      volumes:
        - name: socket
          emptyDir: {}
        {{- if include "ublkstor.secure" . }}
        {{- include "ublkstor.identityVolume" (list "ubs-csi-identity" "identity.pem") | nindent 8 }}
        {{- end }}
        {{- with $controller.extraVolumes }}
        {{- toYaml . | nindent 8 }}
        {{- end }}
