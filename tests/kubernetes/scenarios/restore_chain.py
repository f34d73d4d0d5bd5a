"""Ten volumes in a chain are each restored from a snapshot of the previous one, and have all their ancestors' data."""

from cluster.cluster import Cluster
from cluster.common import require, say, wait_for
from sidecars.api import CLAIM, SNAPSHOT

from .workload import TIMEOUT, ClaimPod, Workload

RESTORES = 10
# The driver flattens this volume of the chain when the next one is restored from it.
FLATTENED = 5


def run(cluster: Cluster, workload: Workload) -> None:
    release, writer = cluster.release, workload.writer("link0")
    pod: ClaimPod = writer
    volumes, checksums = [writer.volume], []
    for link in range(1, RESTORES + 1):
        checksums.append(pod.write_file())
        snapshot = workload.snapshot(f"before-link{link}", pod.claim)
        volumes.append(workload.claim(f"link{link}", source=snapshot))
        workload.remove(SNAPSHOT, snapshot["name"])
        if pod is not writer:
            pod.delete()
            workload.remove(CLAIM, pod.claim)
        pod = ClaimPod(workload, f"link{link}")
        pod.check_files(checksums)
        say(f"restore {link} has the right data")

    # The deleted volumes above the flattened one are released. The last volume still reads from the others.
    def are_released() -> None:
        kept = sorted(volumes.index(name) for name in release.retired_volumes())
        require(kept == list(range(FLATTENED, RESTORES)), f"metad keeps the deleted links {kept}")
        existing = sorted(volumes.index(name) for name in release.volumes())
        require(existing == [0, RESTORES], f"metad has the links {existing}")

    wait_for("the release of the deleted volumes", TIMEOUT, are_released, interval=1)
    pod.check_files(checksums)
    writer.finish()
