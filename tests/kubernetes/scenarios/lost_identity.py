"""A node that has lost its data directories gets its identities back. A revoked node needs the operator's approval."""

from cluster.cluster import Cluster
from cluster.common import expect, require, wait_for
from cluster.release import TIMEOUT, kubectl
from cluster.setup import NODES
from sidecars.api import SIGNING_REQUEST

from .access import identities, wait_for_identities
from .workload import Workload


def delete_pod(app: str, node: str) -> None:
    kubectl("delete", "pod", f"--selector=app={app}", f"--field-selector=spec.nodeName={node}")


def lose_data_directories(cluster: Cluster, node: str) -> None:
    before = identities(cluster)
    for daemon in ("storaged", "clientd"):
        # The store stands for a disk, which survives the reinstallation of a node.
        for path in (cluster.nodes[node].disk / "ublkstor" / daemon).iterdir():
            if path.name != "store.img":
                path.unlink()
        delete_pod(daemon, node)
    cluster.release.wait_until_healthy()
    for name, new in identities(cluster).items():
        old = before[name]
        is_replaced = new["serial"] > old["serial"]
        expect(new["uuid"] == old["uuid"] and is_replaced == (name[1] == node), f"{old} has become {new}")


def revoke_and_admit(cluster: Cluster, node: str) -> None:
    cluster.release.ubsctl("security", "revoke", node, "--role", "client")
    (cluster.nodes[node].disk / "ublkstor/clientd/identity.pem").unlink()
    delete_pod("clientd", node)

    def waiting_request() -> str:
        requests = [one for one in cluster.api.all(SIGNING_REQUEST) if "certificate" not in one["status"]]
        names = [one["metadata"]["name"] for one in requests if "was revoked" in str(one["status"])]
        require(names, f"the open requests are {requests}")
        return str(names[0])

    name = wait_for("a request that needs an approval", TIMEOUT, waiting_request, interval=1)
    expect(identities(cluster)["client", node]["state"] == "revoked", f"{node} was admitted without an approval")
    kubectl("certificate", "approve", name)
    cluster.release.wait_until_healthy()


def run(cluster: Cluster, workload: Workload) -> None:
    writer = workload.writer("data")
    lose_data_directories(cluster, writer.node)
    writer.wait_for_progress()
    revoke_and_admit(cluster, next(node for node in NODES if node != writer.node))
    wait_for_identities(cluster)
    writer.finish()
