{{- if .Values.snapshotClass.enabled -}}
apiVersion: snapshot.storage.k8s.io/v1
kind: VolumeSnapshotClass
metadata:
  name: ublkstor
  labels:
    velero.io/csi-volumesnapshot-class: "true"
  {{- if .Values.snapshotClass.default }}
  annotations:
    snapshot.storage.kubernetes.io/is-default-class: "true"
  {{- end }}
driver: csi.ublkstor.io
deletionPolicy: {{ .Values.snapshotClass.deletionPolicy }}
{{- end }}
