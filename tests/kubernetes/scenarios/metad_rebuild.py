"""All members of metad lose their data without a metadata backup, and the chart's Jobs rebuild it from the stores."""

from cluster.cluster import Cluster
from cluster.common import attempt, expect, wait_for
from cluster.release import TIMEOUT

from .workload import Workload

ALL_MEMBERS = "metad.reset.pods={metad-0,metad-1,metad-2}"


def run(cluster: Cluster, workload: Workload) -> None:
    release, writer = cluster.release, workload.writer("data")
    identity, volume = release.ubsctl("status")["cluster"], release.volumes()[writer.volume]["id"]
    checksum = writer.write_file()
    writer.finish()
    writer.stop()

    # Without a bucket, the empty members create a new cluster.
    release.run_task("reset", f"backups.metadataBucket=,{ALL_MEMBERS}")
    release.upgrade("metad.reset.enabled=false")
    volumes = wait_for("a new cluster", TIMEOUT, lambda: attempt(release.volumes))
    expect(not volumes, f"metad still has {volumes}")

    # The procedure of the manual begins here. The bucket returns for the later scenarios.
    release.run_task("reset", f"backups.metadataBucket=site,{ALL_MEMBERS}")
    release.run_task("rebuild", "metad.reset.enabled=false,metad.rebuild.dryRun=true")
    report = release.task_log("rebuild")
    expect(volume in report and "dry run: nothing was changed" in report, f"the dry run reports {report}")
    release.run_task("rebuild", "metad.rebuild.dryRun=false")
    release.upgrade("metad.rebuild.enabled=false")
    wait_for("the rebuilt cluster", TIMEOUT, release.check_pods)
    status = wait_for("an answer from metad", 60, lambda: attempt(lambda: release.ubsctl("status")))
    expect(status["cluster"] == identity, f"the cluster was {identity}, and is now {status['cluster']}")
    expect(status["security"]["mode"] == "required", f"the security of the rebuilt cluster is {status['security']}")

    release.ubsctl("volume", "rename", volume, writer.volume)
    release.ubsctl("security", "give-to-csi", volume)
    writer.start()
    writer.check_files([checksum])
    writer.finish()
