"""Two members of metad lose their data, and the chart's Job recovers the cluster from the third."""

from cluster.cluster import Cluster
from cluster.common import attempt, require, wait_for

from .metad_restore import check_recovery
from .workload import TIMEOUT, Workload


def run(cluster: Cluster, workload: Workload) -> None:
    release, writer = cluster.release, workload.writer("data")
    identity = release.ubsctl("status")["cluster"]

    def is_refused() -> None:
        log = attempt(lambda: release.task_log("recover"))
        require("form a quorum" in log, f"the log is {log!r}")

    release.upgrade("metad.recover.enabled=true,metad.recover.pod=metad-1")
    wait_for("the refusal to recover a healthy cluster", TIMEOUT, is_refused, interval=1)

    release.run_task("reset", "metad.recover.enabled=false,metad.reset.pods={metad-0,metad-2}")
    writer.wait_for_progress()
    release.run_task("recover", "metad.reset.enabled=false")
    release.upgrade("metad.recover.enabled=false")
    check_recovery(cluster, writer, identity)
