"""Block devices for the volumes of one node, in place of ublk. See docs/internals/kubernetes-tests.md."""
