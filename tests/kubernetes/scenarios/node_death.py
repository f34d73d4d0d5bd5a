"""A node dies, and its pod continues on another node with all flushed data. Then the node returns."""

import json
import time

from cluster.cluster import Cluster
from cluster.common import expect, require, say, wait_for
from cluster.node import is_ready
from cluster.release import kubectl
from sidecars.api import NODE

from .workload import Workload

TAINT = "node.kubernetes.io/out-of-service=nodeshutdown:NoExecute"


def run(cluster: Cluster, workload: Workload) -> None:
    writer = workload.writer("data")
    node = cluster.nodes[writer.node]
    node.kill()
    death = time.monotonic()

    # The operator's procedure: confirm that the node is down, and then taint it.
    wait_for("NotReady", 180, lambda: require(not is_ready(cluster.api.get(NODE, node.name)), "the node is Ready"))
    kubectl("taint", "node", node.name, TAINT)
    writer.wait_for_new_pod(seconds=300)
    expect(writer.node != node.name, f"the new pod is on the dead node {node.name}")
    writer.wait_for_progress()
    takeover = json.loads((writer.results / "takeover.json").read_text())
    expect(takeover["reads"] and not takeover["wrongBlocks"], f"the check on the new node reports {takeover}")
    say(f"the pod continues on {writer.node}, {time.monotonic() - death:.0f} s after the death of {node.name}")

    node.start()
    node.wait_until_ready(cluster.api)
    kubectl("taint", "node", node.name, f"{TAINT}-")
    cluster.release.wait_until_healthy()
    writer.finish()
