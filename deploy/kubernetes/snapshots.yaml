# The snapshot class. It needs the CRDs and the snapshot controller of kubernetes-csi/external-snapshotter.
apiVersion: snapshot.storage.k8s.io/v1
kind: VolumeSnapshotClass
metadata:
  name: ublkstor
  labels:
    velero.io/csi-volumesnapshot-class: "true"
driver: csi.ublkstor.io
deletionPolicy: Delete
