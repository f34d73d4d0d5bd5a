{{- if include "ublkstor.guardsDrains" . }}
{{- $name := "ubs-drain-guard" }}
{{- $metadata := include "ublkstor.metadata" (list . $name) }}
{{- $secure := include "ublkstor.secure" . }}
{{- $placement := deepCopy .Values.csi.controller }}
{{- range list "not-ready" "unreachable" }}
  {{- $soon := dict "key" (printf "node.kubernetes.io/%s" .) "operator" "Exists" "effect" "NoExecute" "tolerationSeconds" 10 }}
  {{- $_ := set $placement "tolerations" (prepend $placement.tolerations $soon) }}
{{- end -}}
# The guard labels the pods that may stop. It has the identity of the CSI controller, and so runs on the same nodes.
apiVersion: apps/v1
kind: Deployment
metadata:
  {{- $metadata | nindent 2 }}
spec:
  replicas: 1
  selector:
    matchLabels:
      app: {{ $name }}
  template:
    metadata:
      labels:
        {{- include "ublkstor.podLabels" $name | nindent 8 }}
      annotations:
        ublkstor.io/metad-checksum: {{ include "ublkstor.metadAddresses" . | sha256sum | quote }}
    spec:
      serviceAccountName: {{ $name }}
      automountServiceAccountToken: false
      priorityClassName: system-cluster-critical
      {{- include "ublkstor.pod" (list . $placement) | nindent 6 }}
      {{- include "ublkstor.unprivilegedPod" . | nindent 6 }}
      containers:
        - name: guard
          {{- include "ublkstor.image" . | nindent 10 }}
          command:
            - ubs-enroll
            - drain-guard
            - --without-redundancy={{ (.Values.drainGuard).withoutRedundancy | default "block" }}
          env:
            {{- include "ublkstor.metadVariable" . | nindent 12 }}
            {{- if $secure }}
            {{- include "ublkstor.identityVariable" . | nindent 12 }}
            {{- end }}
          resources:
            requests: {cpu: 10m, memory: 32Mi}
          {{- include "ublkstor.unprivilegedContainer" . | nindent 10 }}
          volumeMounts:
            {{- include "ublkstor.accountMount" . | nindent 12 }}
            {{- if $secure }}
            {{- include "ublkstor.identityMount" . | nindent 12 }}
            {{- end }}
      volumes:
        {{- include "ublkstor.accountVolume" . | nindent 8 }}
        {{- if $secure }}
        {{- include "ublkstor.identityVolume" (list "ubs-csi-identity" "identity.pem") | nindent 8 }}
        {{- end }}
---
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
    resources: [pods]
    verbs: [list]
  - apiGroups: [""]
    resources: [pods/status]
    verbs: [patch]
  - apiGroups: [apps]
    resources: [statefulsets, daemonsets]
    resourceNames: [metad, storaged]
    verbs: [get]
  - apiGroups: [apps]
    resources: [controllerrevisions]
    verbs: [list]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata:
  name: {{ $name }}
rules:
  - apiGroups: [""]
    resources: [nodes]
    verbs: [list]
{{- range list "Role" "ClusterRole" }}
---
{{ include "ublkstor.binding" (list $ . $name) }}
{{- end }}
---
# A pod can be evicted only after the guard has taken it out of this budget.
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  {{- $metadata | nindent 2 }}
spec:
  maxUnavailable: 0
  selector:
    matchExpressions:
      - {key: app, operator: In, values: [metad, ubs-drain-lock]}
      - {key: ublkstor.io/can-drain, operator: NotIn, values: ["yes"]}
{{- $apps := list }}
{{- range $app := list "metad" "storaged" }}
  {{- if eq (get $.Values $app).updateStrategy "RollingUpdate" }}
    {{- $apps = append $apps $app }}
  {{- end }}
{{- end }}
{{- /* A recovery of metad must not depend on the guard, which may have no identity then. */}}
{{- if and $apps (not (include "ublkstor.metad.task" .)) }}
---
# Rolling updates ignore budgets. This policy applies only to the two controllers that perform them.
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicy
metadata:
  name: {{ $name }}
spec:
  matchConstraints:
    namespaceSelector:
      matchLabels:
        kubernetes.io/metadata.name: {{ quote .Release.Namespace }}
    objectSelector:
      matchExpressions:
        - {key: app, operator: In, values: {{ toJson $apps }}}
        - {key: ublkstor.io/can-restart, operator: NotIn, values: ["yes"]}
    resourceRules:
      - {apiGroups: [""], apiVersions: [v1], resources: [pods], operations: [DELETE]}
  matchConditions:
    - name: workload-controller
      expression: >-
        request.userInfo.username in ['system:serviceaccount:kube-system:statefulset-controller',
        'system:serviceaccount:kube-system:daemon-set-controller']
    # While security.enabled changes, the guard cannot reach all members until they have been replaced. Only the members
    # of a secure release have a service account of their own.
    - name: security-unchanged
      expression: >-
        oldObject.metadata.labels['app'] != 'metad' ||
        oldObject.spec.serviceAccountName {{ if $secure }}=={{ else }}!={{ end }} 'metad'
  validations:
    - expression: >-
        oldObject.status.phase != 'Running' || has(oldObject.metadata.deletionTimestamp) ||
        !oldObject.status.containerStatuses.exists(c, c.name == oldObject.metadata.labels['app'] && has(c.state.running))
      reason: Forbidden
      message: ubs-drain-guard has not allowed this restart; see its log, or the pod's annotation ublkstor.io/can-restart
---
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicyBinding
metadata:
  name: {{ $name }}
spec:
  policyName: {{ $name }}
  validationActions: [Deny]
{{- end }}
{{- end }}
