apiVersion: v2
name: ublkstor
description: Replicated block storage for Kubernetes, with metad, storaged, clientd and the CSI driver
type: application
version: 0.5.0
appVersion: 0.5.0
kubeVersion: ">=1.34.0-0"
