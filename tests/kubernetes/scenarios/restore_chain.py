"""Ten volumes in a chain are each restored from a snapshot of the previous one, and have all their ancestors' data."""

from cluster.cluster import Cluster
from cluster.common import say

from .workload import ClaimPod, Workload

RESTORES = 10


def run(_cluster: Cluster, workload: Workload) -> None:
    writer = workload.writer("link0")
    pod: ClaimPod = writer
    for link in range(1, RESTORES + 1):
        pod.write_sample(seed=link)
        workload.claim(f"link{link}", source=workload.snapshot(f"before-link{link}", pod.claim))
        journal = pod.sample_journal()
        if pod is not writer:
            pod.delete()
        pod = ClaimPod(workload, f"link{link}")
        pod.check_sample(journal)
        say(f"restore {link} has the right data")
    writer.finish()
