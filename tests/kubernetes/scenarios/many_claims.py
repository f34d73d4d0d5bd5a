"""100 claims are created and deleted within two minutes."""

import time

from cluster.cluster import Cluster
from cluster.common import expect, require, say, wait_for
from sidecars.api import CLAIM, VOLUME

from .workload import Workload

CLAIMS = 100
SECONDS_MAX = 120


def run(cluster: Cluster, workload: Workload) -> None:
    writer = workload.writer("data")
    names = [f"claim{number}" for number in range(CLAIMS)]

    def are_bound() -> None:
        pending = sum(claim["status"]["phase"] != "Bound" for claim in cluster.api.all(CLAIM, workload.namespace))
        require(not pending, f"{pending} are not bound")

    def are_deleted() -> None:
        left = sum("csi" in volume["spec"] for volume in cluster.api.all(VOLUME)) - 1
        require(not left, f"{left} PersistentVolumes remain")
        volumes = cluster.release.volumes()
        require(list(volumes) == [writer.volume], f"metad has {len(volumes)} volumes")

    begin = time.monotonic()
    for name in names:
        workload.request(name, "16Mi")
    wait_for("the binding of all claims", 2 * SECONDS_MAX, are_bound, interval=1)
    count = len(cluster.release.volumes())
    expect(count == CLAIMS + 1, f"metad has {count} volumes for {CLAIMS + 1} claims")
    bound = time.monotonic() - begin
    for name in names:
        workload.remove(CLAIM, name)
    wait_for("the deletion of all volumes", 2 * SECONDS_MAX, are_deleted, interval=1)
    total = time.monotonic() - begin
    say(f"{CLAIMS} claims were bound after {bound:.0f} s, and deleted after {total:.0f} s")
    expect(total < SECONDS_MAX, f"the limit is {SECONDS_MAX} s")
    writer.finish()
