"""A Kubernetes cluster with three nodes, in Linux namespaces on one machine."""
