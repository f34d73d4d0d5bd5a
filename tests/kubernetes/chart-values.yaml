# Values that enable every object of the chart, for chart.py.
image: {repository: "localhost:5000/ublkstor", pullSecrets: [pull]}
kubeletDir: /data/kubelet
metad:
  storage: {nodes: [node1, node2, node3]}
  extraConfig: |
    [raft]
    heartbeat_ms = 300
storaged:
  extraConfig: scrub_days = 14.0
  nodes:
    node1:
      labels: {rack: a}
      advertise: 198.51.100.1
      reactors: 2
      stores:
        - {device: /dev/disk/by-id/kept, checksumCache: 1GiB}
        - {device: /dev/disk/by-id/wiped, wipe: true, pool: hdd}
    node2:
      stores:
        - {device: /dev/sdb, wipe: false}
    node3:
      stores:
        - {file: store.img, size: 100GiB, pool: files}
csi: {seLinuxMount: true, localVolumes: true}
storageClasses:
  nearby:
    parameters: {local: "true", pool: hdd, stride: max, iopsMax: "100", bytesPerSecondMax: 8MiB}
volumeAttributesClasses:
  fast:
    parameters: {pool: default, iopsMax: "0", bytesPerSecondMax: "0"}
snapshotClass: {enabled: true}
groupSnapshotClass: {enabled: true}
changedBlocks: {enabled: true, caCert: Y2E=}
backups:
  secretName: buckets
  metadataBucket: site
  tokenAudience: sts.example
  schedules:
    nightly: {bucket: site, at: "02:30", selector: {namespace: shop}, keep: {daily: 7}}
    hourly: {snapshots: true, every: 1h, keep: {hourly: 24}}
api:
  enabled: true
  tokenSecret: api-token
  identitySecret: api-identity
  tlsSecret: api-tls
  hostNames: [storage.example, "2001:db8::1"]
networkPolicy:
  enabled: true
  nodeCIDRs: [192.0.2.0/24]
  metricsPeers:
    - namespaceSelector: {matchLabels: {kubernetes.io/metadata.name: monitoring}}
prometheus: {rules: true, podMonitor: true, labels: {release: prometheus}}
