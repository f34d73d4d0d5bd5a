"""Block devices for the volumes of one node, in place of ublk. See tests/kubernetes/README.md."""
