"""What the scenarios of security share: the state of the identities, and pods that have none."""

from pathlib import Path

from cluster.cluster import Cluster
from cluster.common import expect, require, run, wait_for
from cluster.images import PAUSE, PRODUCT, TAGS
from cluster.network import address_of
from cluster.release import METAD
from cluster.setup import NODES
from sidecars.api import POD, Object

from .workload import TIMEOUT, Workload

# The NVMe status Connect Invalid Host.
INVALID_HOST = "status 184"
IDENTITIES = {(role, node) for role in ("storage", "client") for node in NODES}
IDENTITIES |= {("csi", "kubernetes"), ("backup", "kubernetes")}


def identities(cluster: Cluster) -> dict[tuple[str, str], Object]:
    return {(one["role"], one["name"]): one for one in cluster.release.ubsctl("security")["identities"]}


def wait_for_identities(cluster: Cluster, wanted: set[tuple[str, str]] = IDENTITIES) -> None:
    def probe() -> None:
        states = {name: one["state"] for name, one in identities(cluster).items() if one["state"] != "revoked"}
        require(states == dict.fromkeys(wanted, "valid"), f"the identities are {states}")

    # kubelet needs more than a minute to update a mounted Secret, and the pod another one to read it.
    wait_for("valid identities", 300, probe, interval=2)


def run_pod(workload: Workload, name: str, image: str, command: list[str]) -> str:
    """Runs a pod that has no identity, and returns its output."""
    container = {"name": "main", "image": image, "command": command}
    spec = {"restartPolicy": "Never", "automountServiceAccountToken": False, "containers": [container]}
    workload.create(POD, name, spec)

    def has_ended() -> None:
        phase = workload.api.get(POD, name, workload.namespace)["status"]["phase"]
        require(phase in ("Succeeded", "Failed"), f"it is {phase}")

    wait_for(f"the end of the pod {name}", TIMEOUT, has_ended)
    return run("kubectl", "--namespace", workload.namespace, "logs", name).strip()


def access_without_identity(workload: Workload, label: str) -> tuple[str, str]:
    """Returns the answers of metad and of a storaged to a pod. The pod gives the NQN of a registered host."""
    release, node = workload.cluster.release, NODES[0]
    script = f"ubsctl --metad {METAD} volume ls > /dev/null && echo accepted"
    metad = run_pod(workload, f"{label}-metad", f"{PRODUCT}:{TAGS[0]}", ["sh", "-c", script])
    (server,) = [one for one in release.ubsctl("server", "ls")["items"] if one["name"] == node]
    (host,) = [one for one in release.ubsctl("host", "ls")["items"] if one["name"] == node]
    command = ["python3", "-c", Path(__file__).with_name("nvme_connect.py").read_text()]
    command += [address_of(node), "4420", server["subsystemNqn"], host["hostNqn"]]
    return metad, run_pod(workload, f"{label}-storaged", PAUSE, command)


def check_security_is_required(workload: Workload) -> None:
    wait_for_identities(workload.cluster)
    security = workload.cluster.release.ubsctl("security")
    expect(security["mode"] == "required" and security["dataPathAuthenticated"], f"the state is {security}")
    metad, storaged = access_without_identity(workload, "refused")
    expect("accepts only TLS" in metad, f"metad's answer to a pod without identity: {metad}")
    expect(storaged == INVALID_HOST, f"storaged's answer to a pod without identity: {storaged}")
