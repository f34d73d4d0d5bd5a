image:
  repository: registry.example/ublkstor/csi
externalMetad: ["192.0.2.1:7700", "192.0.2.2:7700", "192.0.2.3:7700"]
metad:
  enabled: false
storaged:
  enabled: false
clientd:
  hostName: hostname
  ublk: false
  nbdDevices: true
snapshotClass:
  enabled: true
changedBlocks:
  enabled: true
  caCert: c2V0IHRoaXM=
