{{- define "ublkstor.clientd.config" -}}
data_dir = "/var/lib/ublkstor/clientd"
metad = {{ include "ublkstor.metadArray" . }}
{{- with .Values.clientd.extraConfig }}
{{ trim . }}
{{- end }}
{{- end }}

{{- if .Values.clientd.enabled }}
{{- $clientd := .Values.clientd }}
{{- $nbdDevices := ternary $clientd.nbdDevices $clientd.ublk (kindIs "bool" $clientd.nbdDevices) }}
{{- $loadsModule := or $clientd.ublk $nbdDevices }}
{{- $installsRules := and $loadsModule (dig "udevRules" true $clientd) -}}
apiVersion: v1
kind: ConfigMap
metadata:
  {{- include "ublkstor.metadata" (list . "clientd") | nindent 2 }}
data:
  clientd.toml: |
    {{- include "ublkstor.clientd.config" . | nindent 4 }}
{{- /* The daemon must be stopped during a rebuild of metad. */}}
{{- if not (.Values.metad.rebuild).enabled }}
---
apiVersion: apps/v1
kind: DaemonSet
metadata:
  {{- include "ublkstor.metadata" (list . "clientd") | nindent 2 }}
spec:
  # IO pauses while clientd restarts. With OnDelete, a pod is updated only when you delete it.
  updateStrategy:
    type: {{ $clientd.updateStrategy }}
  selector:
    matchLabels:
      app: clientd
  template:
    metadata:
      labels:
        {{- include "ublkstor.podLabels" "clientd" | nindent 8 }}
      annotations:
        kubectl.kubernetes.io/default-container: clientd
        ublkstor.io/config-checksum: {{ include "ublkstor.clientd.config" . | sha256sum | quote }}
    spec:
      priorityClassName: system-node-critical
      {{- if include "ublkstor.issuesIdentities" . }}
      serviceAccountName: clientd
      {{- end }}
      automountServiceAccountToken: false
      hostNetwork: true
      # The ublk driver needs the process ID from the host's PID namespace.
      # clientd also looks there for the processes that have a guest's disk open.
      hostPID: true
      dnsPolicy: ClusterFirstWithHostNet
      {{- include "ublkstor.pod" (list . .Values.hosts) | nindent 6 }}
      {{- if or $loadsModule (include "ublkstor.secure" .) }}
      initContainers:
      {{- end }}
        {{- if $loadsModule }}
        - name: module
          {{- include "ublkstor.image" . | nindent 10 }}
          command:
            - sh
            - -c
            # One driver is enough. Some systems load it themselves, and do not let pods load modules.
            - |
              {{- if $clientd.ublk }}
              if [ -e /sys/class/misc/ublk-control ] || modprobe ublk_drv ublks_max=1024; then found=yes; fi
              {{- end }}
              {{- if $nbdDevices }}
              if [ -e /sys/module/nbd ] || modprobe nbd; then found=yes; fi
              {{- end }}
              {{- if $installsRules }}
              # Keeps the node from activating the LVM or RAID in a claim. udev notices the new file by itself.
              install -D -m 644 -t /run/udev/rules.d /usr/share/ublkstor/udev/59-ublkstor-vm.rules ||
                echo "cannot install the udev rules; copy them to the node if it has LVM or mdadm" >&2
              {{- end }}
              [ -n "$found" ] || { echo "no block device driver; load the module on the node itself" >&2; exit 1; }
          securityContext:
            privileged: true
          volumeMounts:
            - name: modules
              mountPath: /lib/modules
              readOnly: true
            {{- if $installsRules }}
            - name: udev-rules
              mountPath: /run/udev/rules.d
            {{- end }}
        {{- end }}
        {{- if include "ublkstor.secure" . }}
        {{- include "ublkstor.node.identityContainer" (list . "clientd" "/var/lib/ublkstor") | nindent 8 }}
        {{- end }}
      containers:
        - name: clientd
          {{- include "ublkstor.image" . | nindent 10 }}
          command:
            - clientd
            - --config
            - /etc/ublkstor/clientd.toml
          env:
            - name: UBS_CLIENTD__METRICS_LISTEN
              value: 0.0.0.0:{{ int $clientd.metricsPort }}
            - name: UBS_CLIENTD__REPLACE_OFFLINE_HOST
              value: {{ $clientd.replaceOfflineHost | quote }}
            {{- if eq $clientd.hostName "nodeName" }}
            {{- include "ublkstor.fieldVariable" (list "UBS_CLIENTD__NAME" "spec.nodeName") | nindent 12 }}
            {{- end }}
            {{- if not $clientd.ublk }}
            - name: UBS_CLIENTD__UBLK__ENABLED
              value: "false"
            {{- end }}
            {{- if $nbdDevices }}
            - name: UBS_CLIENTD__NBD__DEVICES
              value: "true"
            {{- end }}
          ports:
            - name: metrics
              containerPort: {{ $clientd.metricsPort }}
          {{- include "ublkstor.probes" . | nindent 10 }}
          resources:
            {{- toYaml $clientd.resources | nindent 12 }}
          securityContext:
            privileged: true
          volumeMounts:
            - name: config
              mountPath: /etc/ublkstor
            - name: data
              mountPath: /var/lib/ublkstor
            - name: run
              mountPath: /run/ublkstor
            - name: dev
              mountPath: /dev
        {{- with $clientd.extraContainers }}
        {{- toYaml . | nindent 8 }}
        {{- end }}
      # Do not mount kubelet's directory: copies of its mounts would keep devices open.
      volumes:
        - name: config
          configMap:
            name: clientd
        {{- if $loadsModule }}
        - name: modules
          hostPath:
            path: /lib/modules
            type: Directory
        {{- end }}
        {{- if $installsRules }}
        - name: udev-rules
          hostPath:
            path: /run/udev/rules.d
            type: DirectoryOrCreate
        {{- end }}
        - name: data
          hostPath:
            path: /var/lib/ublkstor
            type: DirectoryOrCreate
        - name: run
          hostPath:
            path: /run/ublkstor
            type: DirectoryOrCreate
        - name: dev
          hostPath:
            path: /dev
            type: Directory
        {{- if include "ublkstor.secure" . }}
        {{- include "ublkstor.node.identityVolume" (list . "clientd") | nindent 8 }}
        {{- end }}
        {{- with $clientd.extraVolumes }}
        {{- toYaml . | nindent 8 }}
        {{- end }}
{{- end }}
{{- end }}
