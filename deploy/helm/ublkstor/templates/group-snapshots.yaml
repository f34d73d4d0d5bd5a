{{- if .Values.groupSnapshotClass.enabled -}}
apiVersion: groupsnapshot.storage.k8s.io/v1
kind: VolumeGroupSnapshotClass
metadata:
  name: ublkstor
  labels:
    velero.io/csi-volumegroupsnapshot-class: "true"
driver: csi.ublkstor.io
deletionPolicy: {{ .Values.groupSnapshotClass.deletionPolicy }}
{{- end }}
