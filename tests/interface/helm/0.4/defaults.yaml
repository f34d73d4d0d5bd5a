image:
  repository: registry.example/ublkstor/ublkstor
  tag: ""
  pullPolicy: IfNotPresent
  pullSecrets: []
kubeletDir: /var/lib/kubelet
externalMetad: []
security:
  enabled: null
  existingSecret: ""
metad:
  enabled: true
  replicas: 3
  clusterName: ublkstor
  storage:
    nodes: []
    hostPath: /var/lib/ublkstor
    className: ""
    size: 8Gi
  restore:
    enabled: false
    cluster: ""
    backup: ""
    newKey: false
    keepPreviousKey: false
  recover:
    enabled: false
    pod: ""
    removedMember: false
    keepPreviousKey: false
  rebuild:
    enabled: false
    dryRun: false
    partial: false
    acceptStale: false
    keepPreviousKey: false
    newKey: false
    lostNodes: []
    excludeStores: {}
  reset:
    enabled: false
    pods: []
  updateStrategy: RollingUpdate
  extraConfig: ""
  nodeSelector: {}
  tolerations: []
  resources:
    requests: {cpu: 100m, memory: 256Mi}
storaged:
  enabled: true
  autoSize: null
  nodes: {}
  dataDir: /var/lib/ublkstor/storaged
  port: 4420
  metricsPort: 9702
  updateStrategy: RollingUpdate
  extraConfig: ""
  tolerations:
    - operator: Exists
  resources:
    requests: {cpu: 250m, memory: 512Mi}
clientd:
  enabled: true
  ublk: true
  nbdDevices: auto
  hostName: nodeName
  replaceOfflineHost: true
  metricsPort: 9703
  updateStrategy: OnDelete
  extraConfig: ""
  extraContainers: []
  extraVolumes: []
  resources:
    requests: {cpu: 250m, memory: 256Mi}
hosts:
  nodeSelector: {}
  tolerations:
    - operator: Exists
csi:
  seLinuxMount: false
  topologyKey: ""
  localVolumes: false
  controller:
    replicas: 2
    extraContainers: []
    extraVolumes: []
    nodeSelector: {}
    tolerations: []
    resources:
      requests: {cpu: 10m, memory: 32Mi}
  node:
    hostSocket: /run/ublkstor/clientd/host.sock
    trimIntervalSeconds: 86400
    extraContainers: []
    extraVolumes: []
    resources:
      requests: {cpu: 10m, memory: 32Mi}
  sidecars:
    provisioner: {enabled: true, image: "registry.k8s.io/sig-storage/csi-provisioner:v6.3.0"}
    attacher: {enabled: true, image: "registry.k8s.io/sig-storage/csi-attacher:v4.12.0"}
    resizer: {enabled: true, image: "registry.k8s.io/sig-storage/csi-resizer:v2.2.1"}
    snapshotter: {enabled: true, image: "registry.k8s.io/sig-storage/csi-snapshotter:v8.6.0"}
    registrar: {enabled: true, image: "registry.k8s.io/sig-storage/csi-node-driver-registrar:v2.17.0"}
    liveness: {enabled: true, image: "registry.k8s.io/sig-storage/livenessprobe:v2.19.0"}
storageClasses:
  ublkstor:
    parameters:
      replicas: "3"
  ublkstor-single:
    parameters:
      replicas: "1"
      csi.storage.k8s.io/fstype: xfs
  ublkstor-encrypted:
    keySecret: ublkstor-key
    parameters:
      replicas: "3"
volumeAttributesClasses:
  ublkstor-two-in-sync:
    parameters:
      minInSync: "2"
snapshotClass:
  enabled: false
  default: false
  deletionPolicy: Delete
groupSnapshotClass:
  enabled: false
  deletionPolicy: Delete
changedBlocks:
  enabled: false
  secretName: ubs-csi-changes
  caCert: ""
  sidecar: {image: "registry.k8s.io/sig-storage/csi-snapshot-metadata:v1.1.0"}
  resources:
    requests: {cpu: 10m, memory: 64Mi}
backups:
  secretName: ""
  metadataBucket: ""
  tokenAudience: ""
  replicas: 1
  schedules: {}
  nodeSelector: {}
  tolerations: []
  resources:
    requests: {cpu: 50m, memory: 128Mi}
disruptionBudgets:
  enabled: true
drainGuard:
  enabled: true
  withoutRedundancy: block
  tolerations: []
networkPolicy:
  enabled: false
  nodeCIDRs: []
  extraPeers: []
  metricsPeers: []
prometheus:
  rules: false
  podMonitor: false
  labels: {}
