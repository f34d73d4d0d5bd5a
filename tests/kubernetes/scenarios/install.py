"""After `helm install`, a pod's data is on three storage servers, and the chart's schedule backs it up."""

from cluster.cluster import Cluster
from cluster.common import expect, require, wait_for
from cluster.release import kubectl
from cluster.setup import NODES

from .workload import Workload


def run(cluster: Cluster, workload: Workload) -> None:
    # The schedule selects the claim with this name.
    writer = workload.writer("scheduled")
    volume = cluster.release.volumes()[writer.volume]
    expect(volume["attachedOn"] == writer.node, f"the pod is on {writer.node}, but the volume is {volume}")

    # A stall of this machine can put a replica out of sync for a moment.
    def is_replicated() -> None:
        servers = cluster.release.servers_in_sync(writer.volume)
        require(servers == NODES, f"the volume is in sync on {servers}")

    wait_for("a replica on each node", 60, is_replicated, interval=1)

    def has_backup() -> None:
        backups = cluster.release.ubsctl("backup", "ls", "--bucket", "site")["items"]
        require(any(backup["volume"] == writer.volume for backup in backups), f"the bucket has {backups}")

    wait_for("a scheduled backup", 180, has_backup, interval=2)
    # The bucket does not use a web identity, but the scheduler must be able to read the token.
    kubectl("exec", "deployment/ubs-backups", "--", "grep", "--quiet", ".", "/var/run/secrets/tokens/ublkstor")
    writer.finish()
