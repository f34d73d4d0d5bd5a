"""The first init container of clientd copies the image's udev rules to the node."""

import json

from cluster import common
from cluster.cluster import Cluster
from cluster.common import CHART, REPOSITORY, expect, require, wait_for
from cluster.release import NAME
from cluster.setup import NODES
from sidecars.api import POD, Object

from .workload import TIMEOUT, Workload

RULES = "59-ublkstor-vm.rules"


def clientd_with_ublk(cluster: Cluster) -> Object:
    """The installed release has no block device driver, and so lacks the container."""
    options = [f"--values={cluster.release.values_file}", "--set=clientd.ublk=true", "--kube-version=1.34.0"]
    rendered = cluster.setup.work / "clientd.yaml"
    text = common.run("helm", "template", NAME, CHART, "--show-only=templates/clientd.yaml", *options)
    rendered.write_text(next(one for one in text.split("\n---\n") if "\nkind: DaemonSet\n" in one))
    daemon_set = json.loads(common.run("kubectl", "create", "--dry-run=client", "--output=json", "-f", rendered))
    return dict(daemon_set["spec"]["template"]["spec"])


def run(cluster: Cluster, workload: Workload) -> None:
    node, spec = cluster.nodes[NODES[0]], clientd_with_ublk(cluster)
    installed = node.memory / "run/udev/rules.d" / RULES
    expect(not installed.exists(), f"{installed} exists although clientd has no block devices")
    container = spec["initContainers"][0]
    mounted = {mount["name"] for mount in container["volumeMounts"]}
    volumes = [volume for volume in spec["volumes"] if volume["name"] in mounted]
    pod = {"nodeName": node.name, "restartPolicy": "Never", "containers": [container], "volumes": volumes}
    workload.create(POD, "module", pod)

    # The node has no modules, so the container succeeds only if this machine has already loaded a driver.
    def has_ended() -> None:
        phase = cluster.api.get(POD, "module", workload.namespace)["status"]["phase"]
        require(phase in ("Succeeded", "Failed"), f"it is {phase}")

    wait_for("the end of the init container", TIMEOUT, has_ended)
    log = common.run("kubectl", "logs", "--namespace", workload.namespace, "module")
    expect(installed.exists(), f"the container has not written {installed}: {log}")
    expect(installed.read_text() == (REPOSITORY / "deploy/udev" / RULES).read_text(), f"{installed} has other rules")
