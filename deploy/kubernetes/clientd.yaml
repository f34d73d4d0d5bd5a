# Runs clientd as a pod, for nodes on which you cannot install packages. Prefer the systemd unit where possible: at
# shutdown, systemd unmounts the pods' file systems before it stops clientd, and Kubernetes does not.
# Before you apply it, set the image (in two places) and the addresses of metad.
apiVersion: v1
kind: ConfigMap
metadata:
  name: clientd
  namespace: ublkstor
data:
  clientd.toml: |
    data_dir = "/var/lib/ublkstor/clientd"
    metad = ["192.0.2.1:7700", "192.0.2.2:7700", "192.0.2.3:7700"]
---
apiVersion: apps/v1
kind: DaemonSet
metadata:
  name: clientd
  namespace: ublkstor
spec:
  # IO pauses while clientd restarts, so a pod is updated only when you delete it. Drain the node first, or pick a quiet time.
  updateStrategy:
    type: OnDelete
  selector:
    matchLabels:
      app: clientd
  template:
    metadata:
      labels:
        app: clientd
    spec:
      priorityClassName: system-node-critical
      automountServiceAccountToken: false
      hostNetwork: true
      # The ublk driver needs the process ID from the host's PID namespace.
      hostPID: true
      dnsPolicy: ClusterFirstWithHostNet
      tolerations:
        - operator: Exists
      initContainers:
        - name: module
          image: registry.example/ublkstor/csi:0.3.0-dev
          command:
            - modprobe
            - ublk_drv
          securityContext:
            privileged: true
          volumeMounts:
            - name: modules
              mountPath: /lib/modules
              readOnly: true
      containers:
        - name: clientd
          image: registry.example/ublkstor/csi:0.3.0-dev
          command:
            - clientd
            - --config
            - /etc/ublkstor/clientd.toml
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
      # Do not mount /var/lib/kubelet: copies of its mounts would keep devices open.
      volumes:
        - name: config
          configMap:
            name: clientd
        - name: modules
          hostPath:
            path: /lib/modules
            type: Directory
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
