{{- if and (include "ublkstor.guardsDrains" .) .Values.storaged.enabled }}
{{- range $node, $_ := .Values.storaged.nodes }}
{{- /* A lock must run wherever storaged does, but must not return to a cordoned node. */}}
{{- $tolerations := prepend (($.Values.drainGuard).tolerations | default list) (dict "operator" "Exists" "effect" "NoExecute") }}
{{- range dig "spec" "taints" list (lookup "v1" "Node" "" $node) }}
  {{- if not (hasPrefix "node.kubernetes.io/" .key) }}
    {{- $tolerations = append $tolerations (dict "key" .key "operator" "Exists") }}
  {{- end }}
{{- end }}
---
# A drain skips storaged, which belongs to a DaemonSet. It has to evict this idle pod instead.
apiVersion: apps/v1
kind: Deployment
metadata:
  {{- include "ublkstor.metadata" (list $ (printf "ubs-drain-lock-%s" (include "ublkstor.nodeSuffix" $node))) | nindent 2 }}
spec:
  replicas: 1
  revisionHistoryLimit: 0
  selector:
    matchLabels:
      app: ubs-drain-lock
      ublkstor.io/node: {{ quote $node }}
  template:
    metadata:
      labels:
        {{- include "ublkstor.podLabels" "ubs-drain-lock" | nindent 8 }}
        ublkstor.io/node: {{ quote $node }}
    spec:
      priorityClassName: system-node-critical
      automountServiceAccountToken: false
      terminationGracePeriodSeconds: 1
      {{- include "ublkstor.pod" (list $ (dict "tolerations" $tolerations)) | nindent 6 }}
      {{- include "ublkstor.unprivilegedPod" $ | nindent 6 }}
      affinity:
        nodeAffinity:
          requiredDuringSchedulingIgnoredDuringExecution:
            nodeSelectorTerms:
              - matchFields:
                  - {key: metadata.name, operator: In, values: [{{ quote $node }}]}
      containers:
        - name: lock
          {{- include "ublkstor.image" $ | nindent 10 }}
          command: [sleep, infinity]
          resources:
            requests: {cpu: 1m, memory: 4Mi}
          {{- include "ublkstor.unprivilegedContainer" $ | nindent 10 }}
{{- end }}
{{- end }}
