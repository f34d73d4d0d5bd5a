"""A larger request grows the volume and its file system while the pod runs."""

from cluster.cluster import Cluster
from cluster.common import expect, require, wait_for
from sidecars.api import CLAIM, bytes_of

from .workload import Workload

OLD, NEW = "320Mi", "1Gi"


def run(cluster: Cluster, workload: Workload) -> None:
    # XFS, because growing a mounted ext4 needs CAP_SYS_RESOURCE, which a container around the test may lack.
    writer = workload.writer("data", OLD, "ublkstor-xfs")
    claim = cluster.api.get(CLAIM, "data", workload.namespace)
    cluster.api.patch(CLAIM, claim, {"spec": {"resources": {"requests": {"storage": NEW}}}})

    def has_grown() -> None:
        status = cluster.api.get(CLAIM, "data", workload.namespace)["status"]
        require(bytes_of(status["capacity"]["storage"]) == bytes_of(NEW), f"its status is {status}")

    # kubelet notices the request when it next synchronizes the pod, which takes up to 90 s.
    wait_for("the growth of the claim", 240, has_grown)
    size = cluster.release.volumes()[writer.volume]["sizeBytes"]
    expect(size == bytes_of(NEW), f"the volume has {size} bytes")
    # This file would not have fitted before.
    writer.shell(f"fallocate --length {bytes_of(OLD)} /data/filler")
    writer.write_sample(seed=1)
    writer.check_sample(writer.sample_journal())
    writer.finish()
