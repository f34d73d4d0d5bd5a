apiVersion: storage.k8s.io/v1
kind: CSIDriver
metadata:
  name: csi.ublkstor.io
spec:
  attachRequired: true
  podInfoOnMount: false
  fsGroupPolicy: File
  seLinuxMount: {{ .Values.csi.seLinuxMount }}
  storageCapacity: true
  volumeLifecycleModes:
    - Persistent
---
apiVersion: v1
kind: ConfigMap
metadata:
  {{- include "ublkstor.metadata" (list . "ublkstor") | nindent 2 }}
data:
  metad: {{ include "ublkstor.metadAddresses" . | quote }}
