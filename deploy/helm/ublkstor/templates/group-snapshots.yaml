{{- if .Values.groupSnapshotClass.enabled -}}
apiVersion: groupsnapshot.storage.k8s.io/v1
kind: VolumeGroupSnapshotClass
metadata:
  name: ublkstor
driver: csi.ublkstor.io
deletionPolicy: {{ .Values.groupSnapshotClass.deletionPolicy }}
{{- end }}
