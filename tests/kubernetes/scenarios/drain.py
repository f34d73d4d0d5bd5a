"""`kubectl drain` and rolling updates wait while they would take a needed replica or the quorum of metad."""

import re
import subprocess

from cluster.cluster import Cluster
from cluster.common import expect, require, start, wait_for
from cluster.release import LOCK, TIMEOUT, kubectl
from cluster.setup import NODES

from .workload import Workload, Writer

Drain = subprocess.Popen[bytes]
# The second of two drains waits for the first one, a reboot and a resilver.
DRAIN_TIMEOUT = f"--timeout={3 * TIMEOUT}s"


def start_drain(cluster: Cluster, node: str, *options: str) -> Drain:
    command = ["kubectl", "drain", node, "--ignore-daemonsets", "--delete-emptydir-data", DRAIN_TIMEOUT]
    return start(cluster.setup.logs / f"drain-{node}.log", *command, *options)


def wait_for_refusal(cluster: Cluster, app: str, node: str, action: str, reason: str) -> None:
    """Waits until the guard's reason matches this regular expression. The pod must exist all the time."""

    def probe() -> None:
        pods = [pod["metadata"] for pod in cluster.release.pods(app) if pod["spec"].get("nodeName") == node]
        expect(pods and "deletionTimestamp" not in pods[0], f"the pod of {app} on {node} was stopped")
        found = pods[0].get("annotations", {}).get(f"ublkstor.io/can-{action}", "")
        require(re.search(reason, found), f"the reason is {found!r}")

    wait_for(f"the refusal to {action} {app} on {node}", 120, probe)


def drain_the_only_replica(cluster: Cluster, workload: Workload) -> None:
    release, volume = cluster.release, workload.claim("single", "320Mi", "ublkstor-single")
    node = release.servers_in_sync(volume)[0]
    drain = start_drain(cluster, node, f"--pod-selector=app={LOCK}")
    wait_for_refusal(cluster, LOCK, node, "drain", "drainGuard.withoutRedundancy=allow")
    log = cluster.setup.logs / f"drain-{node}.log"
    wait_for("a refused eviction", 120, lambda: require("disruption budget" in log.read_text(), log.read_text()))
    release.upgrade("drainGuard.withoutRedundancy=allow")
    expect(drain.wait() == 0, f"the drain of {node} has failed although the policy allows it")
    kubectl("uncordon", node)
    release.upgrade("drainGuard.withoutRedundancy=block")
    workload.delete_claim("single")
    release.wait_until_healthy()


def drain_two_nodes(cluster: Cluster, writer: Writer) -> str:
    """Reboots the node whose drain ends first. Returns the other one, which is drained afterwards."""
    drains = {node: start_drain(cluster, node) for node in NODES if node != writer.node}

    def first_drained() -> str:
        ended = [node for node, drain in drains.items() if drain.poll() is not None]
        require(ended, "both are waiting")
        return ended[0]

    first = wait_for("the end of one drain", TIMEOUT, first_drained)
    expect(drains.pop(first).wait() == 0, f"the drain of {first} has failed")
    second, drain = drains.popitem()
    wait_for_refusal(cluster, LOCK, second, "drain", f"maintenance mode: {first}")

    def is_out_of_sync() -> None:
        require(first not in cluster.release.servers_in_sync(writer.volume), "it is in sync")

    cluster.nodes[first].kill()
    try:
        wait_for(f"the exclusion of {first}", 120, is_out_of_sync, interval=1)
        # From now on, only the state of the replica and of the member holds the second drain. The earlier reason
        # listed the cordoned nodes after a semicolon.
        kubectl("uncordon", first)
        writer.wait_for_progress()
        wait_for_refusal(cluster, LOCK, second, "drain", f"{writer.volume} would have 1 in-sync replicas[^;]*$")
    finally:
        cluster.nodes[first].start()
    expect(drain.wait() == 0, f"the drain of {second} has failed")
    expect(first in cluster.release.servers_in_sync(writer.volume), f"{second} was drained before the resilver ended")
    return second


def update_beside_a_drained_node(cluster: Cluster, writer: Writer, drained: str) -> None:
    def needed_pods() -> set[str]:
        pods = cluster.release.pods("metad", "storaged")
        return {pod["metadata"]["uid"] for pod in pods if pod["spec"].get("nodeName", drained) != drained}

    before, workloads = needed_pods(), ["statefulset/metad", "daemonset/storaged"]
    kubectl("rollout", "restart", *workloads)
    wait_for_refusal(cluster, "metad", writer.node, "restart", "metad would lose its quorum")
    wait_for_refusal(cluster, "storaged", writer.node, "restart", writer.volume)
    writer.wait_for_progress()
    expect(needed_pods() == before, f"the update has replaced a pod while {drained} was drained")
    kubectl("uncordon", drained)
    for name in workloads:
        kubectl("rollout", "status", name, f"--timeout={TIMEOUT}s")
    expect(not needed_pods() & before, "the update has not replaced all pods")


def run(cluster: Cluster, workload: Workload) -> None:
    # An update of metad begins with the member on the last node, so that node is not drained.
    writer = Writer(workload, "data", workload.claim("data", storage_class="ublkstor-strict"), NODES[-1])
    try:
        drain_the_only_replica(cluster, workload)
        update_beside_a_drained_node(cluster, writer, drain_two_nodes(cluster, writer))
    finally:
        kubectl("uncordon", *NODES)
    writer.finish()
