# The CSI driver. See the quick start in docs/kubernetes.md.
# Before you apply it, set the image (in two places) and the addresses of metad.
apiVersion: v1
kind: Namespace
metadata:
  name: ublkstor
  labels:
    pod-security.kubernetes.io/enforce: privileged
---
apiVersion: storage.k8s.io/v1
kind: CSIDriver
metadata:
  name: csi.ublkstor.io
spec:
  attachRequired: true
  podInfoOnMount: false
  fsGroupPolicy: File
  seLinuxMount: true
  storageCapacity: true
  volumeLifecycleModes:
    - Persistent
---
apiVersion: v1
kind: ConfigMap
metadata:
  name: ublkstor
  namespace: ublkstor
data:
  metad: 192.0.2.1:7700,192.0.2.2:7700,192.0.2.3:7700
---
# The controller and its sidecars. One of the two pods is the leader, and the other is a standby.
apiVersion: apps/v1
kind: Deployment
metadata:
  name: ubs-csi-controller
  namespace: ublkstor
spec:
  replicas: 2
  selector:
    matchLabels:
      app: ubs-csi-controller
  template:
    metadata:
      labels:
        app: ubs-csi-controller
    spec:
      serviceAccountName: ubs-csi-controller
      priorityClassName: system-cluster-critical
      # metad and the storage servers have no authentication and trust their network, so use the network of the host.
      hostNetwork: true
      dnsPolicy: ClusterFirstWithHostNet
      affinity:
        podAntiAffinity:
          preferredDuringSchedulingIgnoredDuringExecution:
            - weight: 100
              podAffinityTerm:
                topologyKey: kubernetes.io/hostname
                labelSelector:
                  matchLabels:
                    app: ubs-csi-controller
      containers:
        - name: driver
          image: registry.example/ublkstor/csi:0.3.0-dev
          command:
            - ubs-csi-controller
          env:
            - name: UBS_METAD
              valueFrom:
                configMapKeyRef:
                  name: ublkstor
                  key: metad
          volumeMounts:
            - name: socket
              mountPath: /csi
        - name: provisioner
          image: registry.k8s.io/sig-storage/csi-provisioner:v6.3.0
          args:
            - --csi-address=/csi/csi.sock
            - --leader-election
            - --timeout=60s
            - --default-fstype=ext4
            - --extra-create-metadata
            - --enable-capacity
            - --capacity-ownerref-level=2
          env:
            - name: NAMESPACE
              valueFrom:
                fieldRef:
                  fieldPath: metadata.namespace
            - name: POD_NAME
              valueFrom:
                fieldRef:
                  fieldPath: metadata.name
          volumeMounts:
            - name: socket
              mountPath: /csi
        - name: attacher
          image: registry.k8s.io/sig-storage/csi-attacher:v4.12.0
          args:
            - --csi-address=/csi/csi.sock
            - --leader-election
            - --timeout=60s
            - --max-entries=1000
          volumeMounts:
            - name: socket
              mountPath: /csi
        - name: resizer
          image: registry.k8s.io/sig-storage/csi-resizer:v2.2.1
          args:
            - --csi-address=/csi/csi.sock
            - --leader-election
            - --timeout=60s
          volumeMounts:
            - name: socket
              mountPath: /csi
        - name: snapshotter
          image: registry.k8s.io/sig-storage/csi-snapshotter:v8.6.0
          args:
            - --csi-address=/csi/csi.sock
            - --leader-election
            - --timeout=60s
          volumeMounts:
            - name: socket
              mountPath: /csi
      volumes:
        - name: socket
          emptyDir: {}
---
# The node plugin, for every node that runs clientd. It is not in the IO path, so it can be restarted at any time.
apiVersion: apps/v1
kind: DaemonSet
metadata:
  name: ubs-csi-node
  namespace: ublkstor
spec:
  selector:
    matchLabels:
      app: ubs-csi-node
  template:
    metadata:
      labels:
        app: ubs-csi-node
    spec:
      priorityClassName: system-node-critical
      automountServiceAccountToken: false
      tolerations:
        - operator: Exists
      containers:
        - name: driver
          image: registry.example/ublkstor/csi:0.3.0-dev
          command:
            - ubs-csi-node
          securityContext:
            privileged: true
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
          volumeMounts:
            - name: plugin
              mountPath: /csi
            - name: kubelet
              mountPath: /var/lib/kubelet
              # The mounts for pods must be visible on the host.
              mountPropagation: Bidirectional
            - name: dev
              mountPath: /dev
            # `mount` records here which file systems need clientd, so that systemd unmounts them first.
            - name: mount
              mountPath: /run/mount
            - name: clientd
              mountPath: /run/ublkstor
        - name: registrar
          image: registry.k8s.io/sig-storage/csi-node-driver-registrar:v2.17.0
          args:
            - --csi-address=/csi/csi.sock
            - --kubelet-registration-path=/var/lib/kubelet/plugins/csi.ublkstor.io/csi.sock
            - --timeout=10s
          volumeMounts:
            - name: plugin
              mountPath: /csi
            - name: registration
              mountPath: /registration
        - name: liveness
          image: registry.k8s.io/sig-storage/livenessprobe:v2.19.0
          args:
            - --csi-address=/csi/csi.sock
          volumeMounts:
            - name: plugin
              mountPath: /csi
      volumes:
        - name: plugin
          hostPath:
            path: /var/lib/kubelet/plugins/csi.ublkstor.io
            type: DirectoryOrCreate
        - name: registration
          hostPath:
            path: /var/lib/kubelet/plugins_registry
            type: Directory
        - name: kubelet
          hostPath:
            path: /var/lib/kubelet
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
---
apiVersion: v1
kind: ServiceAccount
metadata:
  name: ubs-csi-controller
  namespace: ublkstor
---
# The permissions that the sidecars need.
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata:
  name: ubs-csi-controller
rules:
  - apiGroups: [""]
    resources: [persistentvolumes]
    verbs: [get, list, watch, create, patch, delete]
  - apiGroups: [""]
    resources: [persistentvolumeclaims]
    verbs: [get, list, watch, update]
  - apiGroups: [""]
    resources: [persistentvolumeclaims/status]
    verbs: [patch]
  - apiGroups: [""]
    resources: [nodes, pods]
    verbs: [get, list, watch]
  - apiGroups: [""]
    resources: [events]
    verbs: [list, watch, create, update, patch]
  - apiGroups: [storage.k8s.io]
    resources: [storageclasses, csinodes, volumeattributesclasses]
    verbs: [get, list, watch]
  - apiGroups: [storage.k8s.io]
    resources: [volumeattachments]
    verbs: [get, list, watch, patch]
  - apiGroups: [storage.k8s.io]
    resources: [volumeattachments/status]
    verbs: [patch]
  - apiGroups: [snapshot.storage.k8s.io]
    resources: [volumesnapshots]
    verbs: [get, list, watch, update]
  - apiGroups: [snapshot.storage.k8s.io]
    resources: [volumesnapshotclasses]
    verbs: [get, list, watch]
  - apiGroups: [snapshot.storage.k8s.io]
    resources: [volumesnapshotcontents]
    verbs: [get, list, watch, update, patch]
  - apiGroups: [snapshot.storage.k8s.io]
    resources: [volumesnapshotcontents/status]
    verbs: [update, patch]
  - apiGroups: [groupsnapshot.storage.k8s.io]
    resources: [volumegroupsnapshotclasses]
    verbs: [get, list, watch]
  - apiGroups: [groupsnapshot.storage.k8s.io]
    resources: [volumegroupsnapshotcontents]
    verbs: [get, list, watch, update, patch]
  - apiGroups: [groupsnapshot.storage.k8s.io]
    resources: [volumegroupsnapshotcontents/status]
    verbs: [update, patch]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata:
  name: ubs-csi-controller
roleRef:
  apiGroup: rbac.authorization.k8s.io
  kind: ClusterRole
  name: ubs-csi-controller
subjects:
  - kind: ServiceAccount
    name: ubs-csi-controller
    namespace: ublkstor
---
# The permissions for leader election and storage capacity tracking.
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  name: ubs-csi-controller
  namespace: ublkstor
rules:
  - apiGroups: [coordination.k8s.io]
    resources: [leases]
    verbs: [get, watch, list, delete, update, create]
  - apiGroups: [storage.k8s.io]
    resources: [csistoragecapacities]
    verbs: [get, list, watch, create, update, patch, delete]
  - apiGroups: [""]
    resources: [pods]
    verbs: [get]
  - apiGroups: [apps]
    resources: [replicasets]
    verbs: [get]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata:
  name: ubs-csi-controller
  namespace: ublkstor
roleRef:
  apiGroup: rbac.authorization.k8s.io
  kind: Role
  name: ubs-csi-controller
subjects:
  - kind: ServiceAccount
    name: ubs-csi-controller
    namespace: ublkstor
