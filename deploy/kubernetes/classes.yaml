# Example classes. docs/kubernetes.md describes all parameters.
# They bind immediately, because every node that runs clientd can reach every storage server.
apiVersion: storage.k8s.io/v1
kind: StorageClass
metadata:
  name: ublkstor
provisioner: csi.ublkstor.io
allowVolumeExpansion: true
volumeBindingMode: Immediate
reclaimPolicy: Delete
parameters:
  replicas: "3"
---
# For databases that do their own replication.
apiVersion: storage.k8s.io/v1
kind: StorageClass
metadata:
  name: ublkstor-single
provisioner: csi.ublkstor.io
allowVolumeExpansion: true
volumeBindingMode: Immediate
reclaimPolicy: Delete
parameters:
  replicas: "1"
  csi.storage.k8s.io/fstype: xfs
---
# The node encrypts all data, with the passphrase in the Secret ublkstor-key.
apiVersion: storage.k8s.io/v1
kind: StorageClass
metadata:
  name: ublkstor-encrypted
provisioner: csi.ublkstor.io
allowVolumeExpansion: true
volumeBindingMode: Immediate
reclaimPolicy: Delete
parameters:
  replicas: "3"
  encrypted: "true"
  csi.storage.k8s.io/node-stage-secret-name: ublkstor-key
  csi.storage.k8s.io/node-stage-secret-namespace: ublkstor
  csi.storage.k8s.io/node-publish-secret-name: ublkstor-key
  csi.storage.k8s.io/node-publish-secret-namespace: ublkstor
---
# Pauses IO while fewer than two replicas are in sync. It can be applied while the volume is in use.
apiVersion: storage.k8s.io/v1
kind: VolumeAttributesClass
metadata:
  name: ublkstor-two-in-sync
driverName: csi.ublkstor.io
parameters:
  minInSync: "2"
