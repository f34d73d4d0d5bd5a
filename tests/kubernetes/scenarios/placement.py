"""Local claims are on the nodes of their pods. Classes set a pool and limits, and change them under load."""

import json

from cluster import common
from cluster.cluster import Cluster
from cluster.common import expect, require, wait_for
from cluster.release import NAME, NAMESPACE, TIMEOUT, kubectl
from cluster.setup import NODES
from sidecars.api import CLAIM, Object

from .workload import SIZE, ClaimPod, Workload, Writer, delete_workload

HDD_NODE = NODES[-1]


def apply(cluster: Cluster, values: Object) -> None:
    file = cluster.setup.work / "placement-values.json"
    file.write_text(json.dumps(values))
    cluster.release.helm("upgrade", "--values", file)
    for name in ["daemonset/storaged", "daemonset/ubs-csi-node", "deployment/ubs-csi-controller"]:
        kubectl("rollout", "status", name, f"--timeout={TIMEOUT}s")


def check_volume(workload: Workload, claim: str, nodes: list[str], settings: tuple[str, int, int]) -> None:
    name = workload.wait_until_bound(claim)
    volume, servers = workload.cluster.release.volumes()[name], workload.cluster.release.servers_in_sync(name)
    expect(len(servers) == 1 and servers[0] in nodes, f"the claim {claim} is on {servers}, not on one of {nodes}")
    found = (volume["pool"], volume["iopsMax"] or 0, volume["bytesPerSecondMax"] or 0)
    expect(found == settings, f"the claim {claim} has the pool and the limits {found}, not {settings}")


def check_claims(workload: Workload) -> None:
    api = workload.api
    # In this order, ordinary placement would not choose the same servers.
    for node in reversed(NODES[:-1]):
        workload.request(node, SIZE, "local")
        check_volume(workload, node, [ClaimPod(workload, node, node=node).node], ("default", 0, 0))

    # This pod names no node. Only the capacity of its pool leads the scheduler to the right one.
    workload.request("data", SIZE, "local-hdd")
    writer = Writer(workload, "data", volume="")
    expect(writer.node == HDD_NODE, f"the pod runs on {writer.node}, which has no store in the pool")
    check_volume(workload, "data", [HDD_NODE], ("hdd", 500, 20 << 20))

    def is_modified() -> None:
        status = api.get(CLAIM, "data", workload.namespace)["status"]
        require(status.get("currentVolumeAttributesClassName") == "fast", f"its status is {status}")

    api.patch(CLAIM, api.get(CLAIM, "data", workload.namespace), {"spec": {"volumeAttributesClassName": "fast"}})
    wait_for("the change of the claim", TIMEOUT, is_modified)
    check_volume(workload, "data", NODES[:-1], ("default", 5000, 20 << 20))
    writer.finish()


def run(cluster: Cluster, workload: Workload) -> None:
    before = common.run("helm", "get", "values", NAME, f"--namespace={NAMESPACE}", "--output=json")
    values = json.loads(before)
    values["csi"]["localVolumes"] = True
    values["storaged"]["nodes"][HDD_NODE]["stores"][0]["pool"] = "hdd"
    values["storageClasses"] |= {
        "local": {"parameters": {"local": "true"}},
        "local-hdd": {"parameters": {"local": "true", "pool": "hdd", "iopsMax": "500", "bytesPerSecondMax": "20MiB"}},
    }
    values["volumeAttributesClasses"] = {"fast": {"parameters": {"pool": "default", "iopsMax": "5000"}}}
    try:
        apply(cluster, values)
        check_claims(workload)
    finally:
        delete_workload(cluster, workload.namespace)
        apply(cluster, json.loads(before))
