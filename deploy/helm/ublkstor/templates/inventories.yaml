{{- if (.Values.metad.rebuild).enabled }}
{{- range $node, $name := include "ublkstor.inventories" . | fromYaml }}
{{- $metadata := include "ublkstor.metadata" (list $ $name) }}
---
apiVersion: v1
kind: Secret
metadata:
  {{- $metadata | nindent 2 }}
type: Opaque
---
# Each node has its own account, so that it cannot replace the inventory of another one.
apiVersion: v1
kind: ServiceAccount
metadata:
  {{- $metadata | nindent 2 }}
automountServiceAccountToken: false
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  {{- $metadata | nindent 2 }}
rules:
  - apiGroups: [""]
    resources: [secrets]
    resourceNames: [{{ $name }}]
    verbs: [get, patch]
---
{{ include "ublkstor.binding" (list $ "Role" $name) }}
---
apiVersion: batch/v1
kind: Job
metadata:
  {{- $metadata | nindent 2 }}
  labels:
    app: ubs-inventory
spec:
  backoffLimit: 4
  template:
    metadata:
      labels:
        {{- include "ublkstor.podLabels" "ubs-inventory" | nindent 8 }}
    spec:
      restartPolicy: Never
      nodeName: {{ quote $node }}
      serviceAccountName: {{ $name }}
      automountServiceAccountToken: false
      {{- include "ublkstor.pod" (list $ $.Values.storaged) | nindent 6 }}
      containers:
        - name: inventory
          command:
            - sh
            - -ec
            # storaged holds the lock until it has stopped.
            - |
              cd /tmp
              storaged --config /etc/ublkstor/storaged.toml --print-config > resolved.toml
              unset UBS_STORAGED__NAME UBS_STORAGED__ADVERTISE
              flock --verbose --timeout 120 /var/lib/ublkstor/storaged/lock true
              ubs-rescue inventory --config resolved.toml "$@" > inventory.json
              gzip inventory.json
              exec ubs-enroll inventory inventory.json.gz --secret={{ $name }}
            - inventory
            {{- range dig "excludeStores" $node list $.Values.metad.rebuild }}
            - {{ printf "--exclude=%s%s" (hasPrefix "/" . | ternary "" "/var/lib/ublkstor/storaged/") . | quote }}
            {{- end }}
          {{- include "ublkstor.storaged.container" $ | nindent 10 }}
            {{- include "ublkstor.accountMount" $ | nindent 12 }}
      volumes:
        {{- include "ublkstor.storaged.volumes" $ | nindent 8 }}
        {{- include "ublkstor.accountVolume" $ | nindent 8 }}
{{- end }}
{{- end }}
