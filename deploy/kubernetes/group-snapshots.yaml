# A class for consistent snapshots of several volumes. It needs the three CRDs of groupsnapshot.storage.k8s.io, and
# --feature-gates=CSIVolumeGroupSnapshot=true on both the snapshot controller and the snapshotter in csi.yaml.
apiVersion: groupsnapshot.storage.k8s.io/v1
kind: VolumeGroupSnapshotClass
metadata:
  name: ublkstor
driver: csi.ublkstor.io
deletionPolicy: Delete
