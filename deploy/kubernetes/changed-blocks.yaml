# The CSI SnapshotMetadata service, which reports changed blocks to backup programs. Apply it after csi.yaml, whose
# configuration it uses. It needs the CRD SnapshotMetadataService of kubernetes-csi/external-snapshot-metadata, and a
# certificate for ubs-csi-changes.ublkstor.svc in the Secret ubs-csi-changes (keys tls.crt and tls.key).
# Before you apply it, set the image, and set caCert to the certificate of the issuing CA in base64.
apiVersion: cbt.storage.k8s.io/v1beta1
kind: SnapshotMetadataService
metadata:
  name: csi.ublkstor.io
spec:
  address: ubs-csi-changes.ublkstor.svc:6443
  audience: ubs-csi-changes
  caCert: c2V0IHRoaXM=
---
apiVersion: v1
kind: Service
metadata:
  name: ubs-csi-changes
  namespace: ublkstor
spec:
  selector:
    app: ubs-csi-changes
  ports:
    - name: changes
      port: 6443
      targetPort: 50051
---
apiVersion: apps/v1
kind: Deployment
metadata:
  name: ubs-csi-changes
  namespace: ublkstor
spec:
  replicas: 1
  selector:
    matchLabels:
      app: ubs-csi-changes
  template:
    metadata:
      labels:
        app: ubs-csi-changes
    spec:
      serviceAccountName: ubs-csi-changes
      # metad and the storage servers have no authentication and trust their network, so use the network of the host.
      hostNetwork: true
      dnsPolicy: ClusterFirstWithHostNet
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
        - name: changes
          image: registry.k8s.io/sig-storage/csi-snapshot-metadata:v1.1.0
          args:
            - --csi-address=/csi/csi.sock
            - --tls-cert=/certificate/tls.crt
            - --tls-key=/certificate/tls.key
          volumeMounts:
            - name: socket
              mountPath: /csi
            - name: certificate
              mountPath: /certificate
              readOnly: true
      volumes:
        - name: socket
          emptyDir: {}
        - name: certificate
          secret:
            secretName: ubs-csi-changes
---
apiVersion: v1
kind: ServiceAccount
metadata:
  name: ubs-csi-changes
  namespace: ublkstor
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata:
  name: ubs-csi-changes
rules:
  - apiGroups: [cbt.storage.k8s.io]
    resources: [snapshotmetadataservices]
    verbs: [get, list, watch]
  - apiGroups: [authentication.k8s.io]
    resources: [tokenreviews]
    verbs: [create]
  - apiGroups: [authorization.k8s.io]
    resources: [subjectaccessreviews]
    verbs: [create]
  - apiGroups: [snapshot.storage.k8s.io]
    resources: [volumesnapshots, volumesnapshotcontents]
    verbs: [get, list]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata:
  name: ubs-csi-changes
roleRef:
  apiGroup: rbac.authorization.k8s.io
  kind: ClusterRole
  name: ubs-csi-changes
subjects:
  - kind: ServiceAccount
    name: ubs-csi-changes
    namespace: ublkstor
