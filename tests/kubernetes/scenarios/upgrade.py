"""A cluster with the chart and the programs of release 0.3 is upgraded under load, with its values unchanged."""

import json

from cluster import common
from cluster.cluster import Cluster
from cluster.common import attempt, expect, wait_for
from cluster.images import TAGS
from cluster.release import NAME, NAMESPACE, TIMEOUT, released_values

from .rolling_update import check_update
from .workload import ClaimPod, Workload

# The bucket has the metadata backups of earlier clusters.
NEW_NAME = "--set=metad.clusterName=upgraded"


def run(cluster: Cluster, workload: Workload) -> None:
    release, values_file = cluster.release, cluster.setup.work / "released-values.json"
    values_file.write_text(json.dumps(released_values(cluster.setup)))
    release.destroy()
    options = [f"--namespace={NAMESPACE}", f"--values={values_file}", NEW_NAME, "--wait", f"--timeout={TIMEOUT}s"]
    common.run("helm", "install", NAME, cluster.setup.old_chart, *options, timeout=2 * TIMEOUT)
    release.save_cluster_key()
    writer = workload.writer("data")
    checksum = writer.write_file()
    snapshot = workload.snapshot("before", "data")
    writer.write_file()

    # This also keeps the defaults of release 0.3, so all newer keys are absent.
    release.helm("upgrade", "--reuse-values")
    wait_for("the rolling update", 600, lambda: check_update(release, TAGS[0]))
    state = release.ubsctl("upgrade", "check")
    expect(state["level"] == 13, f"the cluster was not created by release 0.3: {state}")
    wait_for("the end of the upgrade", 120, lambda: attempt(lambda: release.ubsctl("upgrade", "finish")), interval=2)
    release.helm("upgrade", "--values", values_file, NEW_NAME, "--wait")
    release.wait_until_healthy()
    expect(release.ubsctl("security")["mode"] == "required", "security is not required after the upgrade")

    workload.claim("restored", source=snapshot)
    ClaimPod(workload, "restored").check_files([checksum])
    writer.finish()
    release.helm("upgrade", "--values", release.values_file, NEW_NAME, "--wait")
