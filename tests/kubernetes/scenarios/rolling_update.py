"""`helm upgrade` to another image replaces the pods of every daemon, and causes no IO error."""

from concurrent.futures import ThreadPoolExecutor

from cluster.cluster import Cluster
from cluster.common import expect, require, wait_for
from cluster.images import PRODUCT, TAGS
from cluster.node import is_ready
from cluster.release import DEPLOYMENTS, ON_EVERY_NODE, Release
from cluster.setup import NODES

from .workload import Workload


def check_update(release: Release, tag: str) -> None:
    """A probe for the end of an update to this tag."""
    pods = release.pods(*ON_EVERY_NODE, *DEPLOYMENTS)
    for app in ("metad", "storaged"):
        own = [pod for pod in pods if pod["metadata"]["labels"]["app"] == app]
        ready = [pod["metadata"]["name"] for pod in own if is_ready(pod)]
        expect(len(ready) >= len(NODES) - 1, f"more than one pod of {app} is down; only {ready} are ready")
    old = [pod["metadata"]["name"] for pod in pods if pod["spec"]["containers"][0]["image"] != f"{PRODUCT}:{tag}"]
    require(not old, f"these pods have the old image: {old}")
    release.check_pods()


def run(cluster: Cluster, workload: Workload) -> None:
    release, writer = cluster.release, workload.writer("data")

    # Kubernetes refuses OnDelete if a StatefulSet still has the settings of RollingUpdate.
    for strategy in ("OnDelete", "RollingUpdate"):
        release.upgrade(f"metad.updateStrategy={strategy},storaged.updateStrategy={strategy}")

    with ThreadPoolExecutor(1) as background:
        # helm waits for its hooks, and the pods must be observed meanwhile.
        upgrade = background.submit(release.upgrade, f"image.tag={TAGS[1]}")

        def probe() -> None:
            if upgrade.done():
                upgrade.result()
            check_update(release, TAGS[1])

        wait_for("the rolling update", 600, probe)
        upgrade.result()
    release.wait_until_healthy()
    writer.finish()
