{{- if .Values.snapshotClass.enabled -}}
apiVersion: snapshot.storage.k8s.io/v1
kind: VolumeSnapshotClass
metadata:
  name: ublkstor
  labels:
    velero.io/csi-volumesnapshot-class: "true"
driver: csi.ublkstor.io
deletionPolicy: {{ .Values.snapshotClass.deletionPolicy }}
{{- end }}
