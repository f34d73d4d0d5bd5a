# The values from which generate.sh renders the manifests in deploy/kubernetes. They install the driver for an external
# cluster, with the image name, the placeholders and the names of hosts that release 0.2 used.
image:
  repository: registry.example/ublkstor/csi
externalMetad: ["192.0.2.1:7700", "192.0.2.2:7700", "192.0.2.3:7700"]
metad:
  enabled: false
storaged:
  enabled: false
clientd:
  hostName: hostname
snapshotClass:
  enabled: true
changedBlocks:
  enabled: true
  caCert: c2V0IHRoaXM=
