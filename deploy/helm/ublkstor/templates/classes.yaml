{{- /* Only a local class waits for a pod, because every node that runs clientd can reach every storage server. */ -}}
{{- range $name, $class := .Values.storageClasses }}
{{- if dig "enabled" true $class }}
{{- $parameters := deepCopy ($class.parameters | default dict) }}
{{- with $class.keySecret }}
  {{- $_ := set $parameters "encrypted" "true" }}
  {{- range $call := list "stage" "publish" }}
    {{- $_ := set $parameters (printf "csi.storage.k8s.io/node-%s-secret-name" $call) $class.keySecret }}
    {{- $_ := set $parameters (printf "csi.storage.k8s.io/node-%s-secret-namespace" $call) $.Release.Namespace }}
  {{- end }}
{{- end }}
---
apiVersion: storage.k8s.io/v1
kind: StorageClass
metadata:
  name: {{ $name | quote }}
  {{- if $class.default }}
  annotations:
    storageclass.kubernetes.io/is-default-class: "true"
  {{- end }}
provisioner: csi.ublkstor.io
allowVolumeExpansion: true
volumeBindingMode: {{ eq (get $parameters "local") "true" | ternary "WaitForFirstConsumer" "Immediate" }}
reclaimPolicy: {{ $class.reclaimPolicy | default "Delete" }}
{{- with $class.mountOptions }}
mountOptions:
  {{- toYaml . | nindent 2 }}
{{- end }}
{{- with $parameters }}
parameters:
  {{- range $key, $value := . }}
  {{ $key }}: {{ $value | quote }}
  {{- end }}
{{- end }}
{{- end }}
{{- end }}
{{- range $name, $class := .Values.volumeAttributesClasses }}
{{- if dig "enabled" true $class }}
---
apiVersion: storage.k8s.io/v1
kind: VolumeAttributesClass
metadata:
  name: {{ $name | quote }}
driverName: csi.ublkstor.io
parameters:
  {{- range $key, $value := $class.parameters }}
  {{ $key }}: {{ $value | quote }}
  {{- end }}
{{- end }}
{{- end }}
