{{- $node := .Values.csi.node }}
{{- $sidecars := .Values.csi.sidecars }}
{{- $plugin := printf "%s/plugins/csi.ublkstor.io" .Values.kubeletDir -}}
# The node plugin, for every node that runs clientd. It is not in the IO path, so it can be restarted at any time.
apiVersion: apps/v1
kind: DaemonSet
metadata:
  {{- include "ublkstor.metadata" (list . "ubs-csi-node") | nindent 2 }}
spec:
  # A pod on a node without a running clientd cannot register with kubelet, and never becomes ready. With a lower
  # limit, such pods would block the update of all others.
  updateStrategy:
    type: RollingUpdate
    rollingUpdate:
      maxUnavailable: 100%
  selector:
    matchLabels:
      app: ubs-csi-node
  template:
    metadata:
      labels:
        {{- include "ublkstor.podLabels" "ubs-csi-node" | nindent 8 }}
    spec:
      priorityClassName: system-node-critical
      automountServiceAccountToken: false
      {{- include "ublkstor.pod" (list . .Values.hosts) | nindent 6 }}
      {{- if .Values.csi.seLinuxMount }}
      securityContext:
        {{- include "ublkstor.nodeDirectoryAccess" . | nindent 8 }}
      {{- end }}
      containers:
        - name: driver
          {{- include "ublkstor.image" . | nindent 10 }}
          command:
            - ubs-csi-node
          env:
            - name: UBS_HOST
              value: {{ $node.hostSocket }}
            - name: UBS_TOPOLOGY_KEY
              value: {{ .Values.csi.topologyKey | default (.Values.metad.enabled | ternary "per-cluster" "shared") }}
            {{- if .Values.csi.localVolumes }}
            {{- include "ublkstor.fieldVariable" (list "UBS_NODE_NAME" "spec.nodeName") | nindent 12 }}
            {{- end }}
            {{- if hasKey $node "trimIntervalSeconds" }}
            - name: UBS_TRIM_INTERVAL
              value: {{ int $node.trimIntervalSeconds | quote }}
            {{- end }}
          resources:
            {{- toYaml $node.resources | nindent 12 }}
          securityContext:
            privileged: true
          {{- if $sidecars.liveness.enabled }}
          ports:
            - name: healthz
              containerPort: 9808
          livenessProbe:
            httpGet:
              path: /healthz
              port: healthz
            initialDelaySeconds: 10
            timeoutSeconds: 5
            failureThreshold: 5
          {{- end }}
          volumeMounts:
            - name: plugin
              mountPath: /csi
            - name: kubelet
              mountPath: {{ .Values.kubeletDir }}
              # The mounts for pods must be visible on the host.
              mountPropagation: Bidirectional
            - name: dev
              mountPath: /dev
            # `mount` records here which file systems need clientd, so that systemd unmounts them first.
            - name: mount
              mountPath: /run/mount
            - name: clientd
              mountPath: /run/ublkstor
            {{- if .Values.csi.seLinuxMount }}
            # Without these two, `mount` assumes that SELinux is disabled and drops the option context=.
            - name: selinux-config
              mountPath: /etc/selinux
              readOnly: true
            - name: selinux-fs
              mountPath: /sys/fs/selinux
            {{- end }}
        {{- if $sidecars.registrar.enabled }}
        {{- $arguments := list (printf "--kubelet-registration-path=%s/csi.sock" $plugin) "--timeout=10s" }}
        {{- include "ublkstor.sidecar" (list "registrar" $sidecars.registrar $arguments) | nindent 8 }}
          volumeMounts:
            - name: plugin
              mountPath: /csi
            - name: registration
              mountPath: /registration
        {{- end }}
        {{- if $sidecars.liveness.enabled }}
        {{- include "ublkstor.sidecar" (list "liveness" $sidecars.liveness (list)) | nindent 8 }}
          volumeMounts:
            - name: plugin
              mountPath: /csi
        {{- end }}
        {{- with $node.extraContainers }}
        {{- toYaml . | nindent 8 }}
        {{- end }}
      volumes:
        - name: plugin
          hostPath:
            path: {{ $plugin }}
            type: DirectoryOrCreate
        - name: registration
          hostPath:
            path: {{ .Values.kubeletDir }}/plugins_registry
            type: Directory
        - name: kubelet
          hostPath:
            path: {{ .Values.kubeletDir }}
            type: Directory
        - name: dev
          hostPath:
            path: /dev
            type: Directory
        - name: mount
          hostPath:
            path: /run/mount
            type: DirectoryOrCreate
        - name: clientd
          hostPath:
            path: /run/ublkstor
            type: DirectoryOrCreate
        {{- if .Values.csi.seLinuxMount }}
        - name: selinux-config
          hostPath:
            path: /etc/selinux
            type: Directory
        - name: selinux-fs
          hostPath:
            path: /sys/fs/selinux
            type: Directory
        {{- end }}
        {{- with $node.extraVolumes }}
        {{- toYaml . | nindent 8 }}
        {{- end }}
