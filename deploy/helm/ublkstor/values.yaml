# The default values of the chart. docs/kubernetes.md has a quick start, and values.schema.json refuses unknown keys.
# A new cluster needs at least image.repository, metad.storage and storaged.nodes.

image:
  # The image that deploy/kubernetes/Containerfile builds. It contains all programs.
  repository: registry.example/ublkstor/ublkstor
  # Empty means the chart's appVersion.
  tag: ""
  pullPolicy: IfNotPresent
  # The names of Secrets with registry credentials.
  pullSecrets: []

# kubelet's root directory on the nodes. k0s and MicroK8s, for example, have another one.
kubeletDir: /var/lib/kubelet

# The addresses (host:port) of a metad that runs outside this chart. They require metad.enabled: false.
externalMetad: []

# Mutual TLS and access control for metad and the data path. See docs/kubernetes-security.md.
security:
  # true, false or null. With null, a new cluster has security, an installed one keeps its setting, and an external
  # cluster is assumed to have none. `helm template` cannot see an installed cluster, so set false if it has no key.
  enabled: null
  # A Secret with the entry cluster.key, from `ubsctl security key --new`. The chart never writes it.
  # Empty means that the first pod of metad creates the key, in the Secret ublkstor-cluster-key.
  existingSecret: ""

metad:
  enabled: true
  # The number of members: 1, 3 or 5. Before you lower it, remove the last members with `ubsctl meta rm`.
  replicas: 3
  # The name of the cluster, under which its metadata backups are stored.
  clusterName: ublkstor
  # Set either `nodes` or `className`.
  storage:
    # A different node for each member, by its label kubernetes.io/hostname. Member N keeps its data in the directory
    # hostPath/metad-N of its node.
    nodes: []
    hostPath: /var/lib/ublkstor
    # A StorageClass for the members' volumes. It must not depend on ublkstor.
    # Kubernetes allows no change of className and size after the installation.
    className: ""
    size: 8Gi
  # While this is enabled, the pod metad-0 is stopped, and a Job restores its volume from backups.metadataBucket.
  restore:
    enabled: false
    # The name or UUID of the cluster to restore. Empty means clusterName.
    cluster: ""
    # The metadata backup to restore, from `ubsctl meta images`. Empty means the newest.
    backup: ""
    # Restore a cluster whose key was lost. Every node then needs a new identity.
    newKey: false
    # Keep both keys of an unfinished key rotation valid, instead of only the newer one.
    keepPreviousKey: false
  # docs/kubernetes-recovery.md describes the next three tasks. Enable one task at a time, and disable it afterwards.
  # After the quorum was lost permanently, a Job makes one member the only one.
  recover:
    enabled: false
    # The pod that still has its data, such as metad-1.
    pod: ""
    # Proceed even if that member was removed from the cluster.
    removedMember: false
    # Keep both keys of an unfinished key rotation valid, instead of only the newer one.
    keepPreviousKey: false
  # Stops metad-0, storaged and clientd. Jobs then rebuild the metadata from the stores.
  rebuild:
    enabled: false
    # The options of `metad --rebuild` with these names.
    dryRun: false
    partial: false
    acceptStale: false
    keepPreviousKey: false
    newKey: false
    # The nodes of storaged.nodes that cannot supply an inventory.
    lostNodes: []
    # The failed stores of each node, such as {node1: [/dev/disk/by-id/nvme-X]}.
    excludeStores: {}
  # Stops all members. Jobs then rename the data directories of these pods, so that they start empty.
  reset:
    enabled: false
    pods: []
  # RollingUpdate restarts one member at a time. The drain guard makes it wait while the quorum needs that member.
  updateStrategy: RollingUpdate
  # TOML text that is added to metad.toml.
  extraConfig: ""
  nodeSelector: {}
  # Needed if the nodes have taints. Name each taint, because a pod that tolerates all of them cannot be drained.
  tolerations: []
  resources:
    requests: {cpu: 100m, memory: 256Mi}

storaged:
  enabled: true
  # Whether the reactors and the checksum caches follow the node's cores and memory, within `resources.limits`: true,
  # false or null. With null, a new installation has true, an installed one keeps its setting, and `helm template` has
  # false. With true, a node uses one port for each store, at most 8, and up to a quarter of its memory for caches.
  autoSize: null
  # The nodes that run storaged, by node name. The chart touches no device that is not listed here.
  #   node1:
  #     labels: {rack: a}                   # failure domains
  #     advertise: 192.0.2.1                # its address in a storage network; default: the node's address
  #     reactors: 2                         # IO threads, at most one for each store; default: see autoSize
  #     stores:
  #       - device: /dev/disk/by-id/nvme-X  # prepared only if it is blank
  #         checksumCache: 256MiB           # default: see autoSize
  #       - device: /dev/disk/by-id/nvme-Y
  #         wipe: true                      # erased once, unless it is already a ublkstor store
  #         pool: hdd                       # default: the pool `default`
  #       - {file: store.img, size: 100GiB} # created in dataDir; the name ends in .img
  nodes: {}
  # The directory on each node for the server's identity and for stores in files.
  dataDir: /var/lib/ublkstor/storaged
  # The first NVMe/TCP port on the node's address. Each further reactor uses the next port.
  port: 4420
  metricsPort: 9702
  # RollingUpdate restarts one server at a time, and waits until its replicas are in sync again.
  updateStrategy: RollingUpdate
  # TOML text that is added to storaged.toml.
  extraConfig: ""
  tolerations:
    - operator: Exists
  resources:
    requests: {cpu: 250m, memory: 512Mi}

clientd:
  # Disable this if the nodes run clientd under systemd.
  enabled: true
  # With false, the module ublk_drv is not loaded and clientd does not use it.
  ublk: true
  # Whether nodes without ublk use the kernel's NBD client: true, false, or auto for the same value as ublk. Without
  # either, pods need another front end, see extraContainers and csi.node.hostSocket.
  nbdDevices: auto
  # Installs udev rules in the node's /run, so that it does not activate the LVM or RAID of a guest or a pod.
  udevRules: true
  # The name under which a node registers with metad: nodeName is its name in Kubernetes, and hostname is its kernel's
  # host name, which the manifests in deploy/kubernetes use.
  hostName: nodeName
  # Lets a reinstalled node take over the name of its earlier installation, once that is offline. Without security,
  # it must also have no volumes.
  replaceOfflineHost: true
  metricsPort: 9703
  # IO pauses while clientd restarts, so by default a pod is updated only when you delete it.
  updateStrategy: OnDelete
  # TOML text that is added to clientd.toml.
  extraConfig: ""
  extraContainers: []
  extraVolumes: []
  # Do not set a memory limit: if clientd is killed, all IO of the node pauses.
  resources:
    requests: {cpu: 250m, memory: 256Mi}

# The nodes that can use volumes. They run clientd and the CSI node plugin.
hosts:
  nodeSelector: {}
  tolerations:
    - operator: Exists

csi:
  # Enable this if, and only if, the nodes use SELinux. kubelet then mounts volumes with their SELinux context, and the
  # pods that use directories of the node run with the unconfined type spc_t.
  seLinuxMount: false
  # The label that ties a node to the cluster. `per-cluster` lets a node join a new cluster later. `shared` is required
  # by PersistentVolumes that release 0.2 created. Empty means per-cluster with the chart's metad, and shared otherwise.
  topologyKey: ""
  # Lets storage classes have the parameter `local`. Each node then gets the label csi.ublkstor.io/node.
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
    # The socket of clientd on the node, below /run/ublkstor.
    hostSocket: /run/ublkstor/clientd/host.sock
    # How often each mounted file system is trimmed, which frees the space of deleted files. 0 disables this.
    trimIntervalSeconds: 86400
    extraContainers: []
    extraVolumes: []
    resources:
      requests: {cpu: 10m, memory: 32Mi}
  # Each sidecar also accepts `command`, `extraArgs` and `resources`.
  sidecars:
    provisioner: {enabled: true, image: "registry.k8s.io/sig-storage/csi-provisioner:v6.3.0"}
    attacher: {enabled: true, image: "registry.k8s.io/sig-storage/csi-attacher:v4.12.0"}
    resizer: {enabled: true, image: "registry.k8s.io/sig-storage/csi-resizer:v2.2.1"}
    snapshotter: {enabled: true, image: "registry.k8s.io/sig-storage/csi-snapshotter:v8.6.0"}
    registrar: {enabled: true, image: "registry.k8s.io/sig-storage/csi-node-driver-registrar:v2.17.0"}
    liveness: {enabled: true, image: "registry.k8s.io/sig-storage/livenessprobe:v2.19.0"}

# Each class accepts `enabled`, `default`, `reclaimPolicy`, `mountOptions`, `parameters` and `keySecret`.
# Kubernetes does not allow a change of the parameters or the reclaim policy of an existing class.
storageClasses:
  ublkstor:
    parameters:
      replicas: "3"
  # For databases that do their own replication.
  ublkstor-single:
    parameters:
      replicas: "1"
      csi.storage.k8s.io/fstype: xfs
  # The node encrypts all data, with the entry `passphrase` of this Secret in the chart's namespace.
  ublkstor-encrypted:
    keySecret: ublkstor-key
    parameters:
      replicas: "3"

volumeAttributesClasses:
  # Pauses IO while fewer than two replicas are in sync.
  ublkstor-two-in-sync:
    parameters:
      minInSync: "2"

# Needs the CRDs and the snapshot controller of kubernetes-csi/external-snapshotter.
snapshotClass:
  enabled: false
  # Use this class for snapshots of ublkstor volumes that name none. A driver must have at most one default class.
  default: false
  deletionPolicy: Delete

# Also needs the CRDs of groupsnapshot.storage.k8s.io, and --feature-gates=CSIVolumeGroupSnapshot=true on the snapshot
# controller.
groupSnapshotClass:
  enabled: false
  deletionPolicy: Delete

# The CSI SnapshotMetadata service, which reports changed blocks to backup programs. It needs the CRD
# SnapshotMetadataService of kubernetes-csi/external-snapshot-metadata.
changedBlocks:
  enabled: false
  # A Secret with tls.crt and tls.key for ubs-csi-changes.NAMESPACE.svc.
  secretName: ubs-csi-changes
  # The certificate of the issuing CA, in base64.
  caCert: ""
  sidecar: {image: "registry.k8s.io/sig-storage/csi-snapshot-metadata:v1.1.0"}
  resources:
    requests: {cpu: 10m, memory: 64Mi}

backups:
  # A Secret whose entries are bucket files, such as site.toml. The pods see them in /etc/ublkstor/buckets.
  secretName: ""
  # The bucket file for metadata backups, without .toml. Empty disables them.
  metadataBucket: ""
  # For a bucket file with a web identity: the audience of a token of their service account, which the pods
  # then find in /var/run/secrets/tokens/ublkstor.
  tokenAudience: ""
  # The number of schedulers, which run all scheduled backups and snapshots.
  replicas: 1
  # Schedules to create or update, by name. Removing one here does not delete it; use `ubsctl schedule delete`.
  #   nightly:
  #     bucket: site                        # or `snapshots: true`
  #     at: "02:30"                         # or `every: 6h`; `days` and `timeZone` are optional
  #     selector: {namespace: production}   # default: all volumes
  #     keep: {daily: 7, weekly: 4}
  schedules: {}
  nodeSelector: {}
  tolerations: []
  resources:
    requests: {cpu: 50m, memory: 128Mi}

# The HTTP API, and a dashboard that can change the cluster. See docs/kubernetes-operation.md.
api:
  enabled: false
  # A Secret with the entry `token`: 32 to 1024 ASCII characters without spaces. Restart the pod after a change.
  tokenSecret: ""
  # A Secret with the entry identity.pem, of the role admin or viewer. Everyone who has the token acts with this identity.
  # A secure cluster needs it. Without security, leave it empty; the token then allows everything.
  identitySecret: ""
  # A Secret of the type kubernetes.io/tls. With it, the Service ubs-api offers HTTPS on port 7780. Empty means that the
  # pod listens only on loopback, for `kubectl port-forward`.
  tlsSecret: ""
  # The names and addresses that clients use, besides localhost and the Service's DNS names. They need tlsSecret.
  # If the cluster domain is not cluster.local, add the full name of the Service.
  hostNames: []
  nodeSelector: {}
  tolerations: []
  resources:
    requests: {cpu: 10m, memory: 64Mi}

disruptionBudgets:
  enabled: true

# Makes node drains and rolling updates wait while a volume or metad's quorum needs the node. It also needs
# disruptionBudgets.enabled. See docs/kubernetes-drains.md.
drainGuard:
  enabled: true
  # block or allow: the drain of a node that is needed even when everything is healthy, as for a volume with one replica.
  withoutRedundancy: block
  # The taints of the storage nodes, each by its key. Helm adds those that it finds, but `helm template` cannot.
  tolerations: []

# This policy lets only the chart's pods and the nodes connect to metad.
networkPolicy:
  enabled: false
  # The source addresses that metad's pods see for connections from the nodes. storaged and clientd use these.
  nodeCIDRs: []
  # Further peers that may connect to metad, in the format of a NetworkPolicy.
  extraPeers: []
  # The peers that may read metad's metrics and dashboard, such as Prometheus.
  metricsPeers: []

# Both need the CRDs of the Prometheus Operator.
prometheus:
  rules: false
  podMonitor: false
  # Labels by which Prometheus selects the two objects.
  labels: {}
