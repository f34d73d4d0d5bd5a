"""While a node is down, a new claim binds with two replicas unless its class forbids that. It gets the third later."""

from cluster.cluster import Cluster
from cluster.common import attempt, expect, require, wait_for
from cluster.setup import NODES
from sidecars.api import CLAIM, EVENT

from .workload import SIZE, TIMEOUT, Workload, Writer

# csi-provisioner doubles its delay after each refusal, up to this many seconds.
RETRY_DELAY_MAX = 300


def claim_without(cluster: Cluster, workload: Workload, dead: str) -> Writer:
    release, alive = cluster.release, [node for node in NODES if node != dead]

    def is_down() -> None:
        servers = attempt(lambda: release.ubsctl("server", "ls"))["items"]
        online = sorted(server["name"] for server in servers if server["liveness"] == "online")
        require(online == alive, f"{online} are online")

    wait_for(f"metad to miss {dead}", TIMEOUT, is_down, interval=1)
    workload.request("strict", SIZE, "ublkstor-strict")
    writer = Writer(workload, "data", workload.claim("data"), alive[0])
    volume = release.volumes()[writer.volume]
    expect(volume["overallHealth"] == "degraded" and volume["replicasAvailable"] == 2, f"the volume is {volume}")

    def is_refused() -> None:
        phase = cluster.api.get(CLAIM, "strict", workload.namespace)["status"]["phase"]
        expect(phase == "Pending", f"the claim with allowDegraded=false is {phase}")
        events = cluster.api.all(EVENT, workload.namespace)
        reasons = [event["reason"] for event in events if event["involvedObject"]["name"] == "strict"]
        require("ProvisioningFailed" in reasons, f"its events are {reasons}")

    wait_for("the refusal of the strict claim", TIMEOUT, is_refused)
    return writer


def run(cluster: Cluster, workload: Workload) -> None:
    release = cluster.release
    # Kubernetes would need five minutes to replace a controller.
    controllers = {pod["spec"]["nodeName"] for pod in release.pods("ubs-csi-controller")}
    dead = cluster.nodes[min(set(NODES) - controllers)]
    dead.kill()
    try:
        writer = claim_without(cluster, workload, dead.name)
    finally:
        dead.start()
    release.wait_until_healthy()
    volumes = [writer.volume, workload.wait_until_bound("strict", RETRY_DELAY_MAX + TIMEOUT)]

    def are_replicated() -> None:
        servers = [release.servers_in_sync(volume) for volume in volumes]
        require(servers == [NODES, NODES], f"the volumes are in sync on {servers}")

    wait_for("a replica on each node", TIMEOUT, are_replicated, interval=1)
    writer.finish()
