# The objects in the manifests of release 0.2, with their fields that Kubernetes does not let an update change.
# Never remove a line.
CSIDriver/csi.ublkstor.io:
  spec.attachRequired: true
  spec.volumeLifecycleModes:
  - Persistent
ClusterRole/ubs-csi-changes: {}
ClusterRole/ubs-csi-controller: {}
ClusterRoleBinding/ubs-csi-changes:
  roleRef:
    apiGroup: rbac.authorization.k8s.io
    kind: ClusterRole
    name: ubs-csi-changes
ClusterRoleBinding/ubs-csi-controller:
  roleRef:
    apiGroup: rbac.authorization.k8s.io
    kind: ClusterRole
    name: ubs-csi-controller
ConfigMap/clientd:
  metadata.namespace: ublkstor
ConfigMap/ublkstor:
  metadata.namespace: ublkstor
DaemonSet/clientd:
  metadata.namespace: ublkstor
  spec.selector:
    matchLabels:
      app: clientd
DaemonSet/ubs-csi-node:
  metadata.namespace: ublkstor
  spec.selector:
    matchLabels:
      app: ubs-csi-node
Deployment/ubs-csi-changes:
  metadata.namespace: ublkstor
  spec.selector:
    matchLabels:
      app: ubs-csi-changes
Deployment/ubs-csi-controller:
  metadata.namespace: ublkstor
  spec.selector:
    matchLabels:
      app: ubs-csi-controller
Namespace/ublkstor: {}
Role/ubs-csi-controller:
  metadata.namespace: ublkstor
RoleBinding/ubs-csi-controller:
  metadata.namespace: ublkstor
  roleRef:
    apiGroup: rbac.authorization.k8s.io
    kind: Role
    name: ubs-csi-controller
Service/ubs-csi-changes:
  metadata.namespace: ublkstor
ServiceAccount/ubs-csi-changes:
  metadata.namespace: ublkstor
ServiceAccount/ubs-csi-controller:
  metadata.namespace: ublkstor
SnapshotMetadataService/csi.ublkstor.io: {}
StorageClass/ublkstor:
  parameters:
    replicas: '3'
  provisioner: csi.ublkstor.io
  reclaimPolicy: Delete
  volumeBindingMode: Immediate
StorageClass/ublkstor-encrypted:
  parameters:
    csi.storage.k8s.io/node-publish-secret-name: ublkstor-key
    csi.storage.k8s.io/node-publish-secret-namespace: ublkstor
    csi.storage.k8s.io/node-stage-secret-name: ublkstor-key
    csi.storage.k8s.io/node-stage-secret-namespace: ublkstor
    encrypted: 'true'
    replicas: '3'
  provisioner: csi.ublkstor.io
  reclaimPolicy: Delete
  volumeBindingMode: Immediate
StorageClass/ublkstor-single:
  parameters:
    csi.storage.k8s.io/fstype: xfs
    replicas: '1'
  provisioner: csi.ublkstor.io
  reclaimPolicy: Delete
  volumeBindingMode: Immediate
VolumeAttributesClass/ublkstor-two-in-sync:
  driverName: csi.ublkstor.io
  parameters:
    minInSync: '2'
VolumeGroupSnapshotClass/ublkstor: {}
VolumeSnapshotClass/ublkstor: {}
