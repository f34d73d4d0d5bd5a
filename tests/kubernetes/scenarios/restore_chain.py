"""Ten volumes in a chain are each restored from a snapshot of the previous one, and have all their ancestors' data."""

from cluster.cluster import Cluster
from cluster.common import expect, require, say, wait_for
from sidecars.api import CLAIM, SNAPSHOT

from .workload import TIMEOUT, ClaimPod, Workload

RESTORES = 10
# The driver flattens this volume of the chain when the next one is restored from it.
FLATTENED = 5


def add_file(pod: ClaimPod) -> str:
    """Writes a file that no other volume of the chain writes, and returns its line for sha256sum."""
    file = f"/data/{pod.claim}"
    return pod.shell(f"head --bytes 2M /dev/urandom > {file}; sync --file-system /data; sha256sum {file}")


def check_files(pod: ClaimPod, checksums: list[str]) -> None:
    """Reads the files from the volume, bypassing the page cache."""
    for line in checksums:
        checksum, file = line.split()
        found = pod.shell(f"dd if={file} bs=1M iflag=direct | sha256sum").split()[0]
        expect(found == checksum, f"{file} in the claim {pod.claim} has the checksum {found} instead of {checksum}")


def run(cluster: Cluster, workload: Workload) -> None:
    release, writer = cluster.release, workload.writer("link0")
    pod: ClaimPod = writer
    volumes, checksums = [writer.volume], []
    for link in range(1, RESTORES + 1):
        checksums.append(add_file(pod))
        snapshot = workload.snapshot(f"before-link{link}", pod.claim)
        volumes.append(workload.claim(f"link{link}", source=snapshot))
        workload.remove(SNAPSHOT, snapshot["name"])
        if pod is not writer:
            pod.delete()
            workload.remove(CLAIM, pod.claim)
        pod = ClaimPod(workload, f"link{link}")
        check_files(pod, checksums)
        say(f"restore {link} has the right data")

    # The deleted volumes above the flattened one are released. The last volume still reads from the others.
    def are_released() -> None:
        kept = sorted(volumes.index(name) for name in release.retired_volumes())
        require(kept == list(range(FLATTENED, RESTORES)), f"metad keeps the deleted links {kept}")
        existing = sorted(volumes.index(name) for name in release.volumes())
        require(existing == [0, RESTORES], f"metad has the links {existing}")

    wait_for("the release of the deleted volumes", TIMEOUT, are_released, interval=1)
    check_files(pod, checksums)
    writer.finish()
