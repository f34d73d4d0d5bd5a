"""A restored snapshot and a clone of an attached volume have the data of their moment, and are independent of it."""

from cluster.cluster import Cluster

from .workload import ClaimPod, Workload


def run(_cluster: Cluster, workload: Workload) -> None:
    writer = workload.writer("source")
    journals = {}
    writer.write_sample(seed=1)
    snapshot = workload.snapshot("first", "source")
    journals["restored"] = writer.sample_journal()
    writer.write_sample(seed=2)
    workload.claim("restored", source=snapshot)
    workload.claim("cloned", source={"kind": "PersistentVolumeClaim", "name": "source"})
    journals["cloned"] = writer.sample_journal()
    writer.write_sample(seed=3)

    for claim, journal in journals.items():
        pod = ClaimPod(workload, claim)
        pod.check_sample(journal)
        pod.write_sample(seed=4)
        pod.check_sample(pod.sample_journal())
    writer.check_sample(writer.sample_journal())
    writer.finish()
