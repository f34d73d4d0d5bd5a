"""The volumes of all three members of metad are wiped, and the chart's Job restores the metadata from the bucket."""

import shutil
import time

from cluster.cluster import Cluster
from cluster.common import attempt, expect, require, wait_for
from cluster.release import TIMEOUT, kubectl
from cluster.setup import NODES
from sidecars.api import Object

from .workload import Workload, Writer


def wait_for_metadata_backup(cluster: Cluster) -> None:
    """Waits for a backup that is newer than all changes so far."""
    now_ms = time.time() * 1000
    volume = next(iter(cluster.release.volumes()))
    cluster.release.ubsctl("volume", "label", volume, "backed-up=yes")

    def probe() -> None:
        backups = cluster.release.ubsctl("meta", "images", "--bucket", "site")["items"]
        require(any(backup["atUnixMs"] > now_ms for backup in backups), "all backups are older")

    wait_for("a metadata backup", 120, probe, interval=1)


def wipe_metad(cluster: Cluster) -> None:
    kubectl("scale", "statefulset", "metad", "--replicas=0")
    wait_for("the end of metad", 120, lambda: require(not cluster.release.pods("metad"), "some pods still exist"))
    for ordinal, node in enumerate(NODES):
        shutil.rmtree(cluster.nodes[node].disk / f"ublkstor/metad-{ordinal}")
    kubectl("scale", "statefulset", "metad", f"--replicas={len(NODES)}")


def run(cluster: Cluster, workload: Workload) -> None:
    release, writer = cluster.release, workload.writer("data")
    identity = release.ubsctl("status")["cluster"]
    wait_for_metadata_backup(cluster)
    wipe_metad(cluster)
    writer.wait_for_progress()

    release.run_task("restore")
    release.upgrade("metad.restore.enabled=false")
    check_recovery(cluster, writer, identity)


def check_recovery(cluster: Cluster, writer: Writer, identity: Object) -> None:
    """Checks that the cluster with this identity is back, and that both old and new volumes work."""
    release, workload = cluster.release, writer.workload
    wait_for("the restored members", TIMEOUT, release.check_pods)
    status = wait_for("an answer from metad", 60, lambda: attempt(lambda: release.ubsctl("status")))
    expect(status["cluster"] == identity, f"the cluster was {identity}, and is now {status['cluster']}")
    expect(writer.volume in release.volumes(), f"the restored metad does not have the volume {writer.volume}")

    # The restore has cleared the request to attach the volume. The attacher or the host's reclaim repeats it.
    def is_requested() -> None:
        volume = release.volumes()[writer.volume]
        require(volume["desiredOn"] == writer.node, f"the volume is {volume}")

    wait_for("a new request to attach the volume", 180, is_requested, interval=1)
    writer.finish()

    # A new pod checks the data again.
    writer.restart()
    workload.writer("new").finish()
    writer.finish()
