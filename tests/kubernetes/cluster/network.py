"""The cluster's networks: two bridges with no route to the outside, and one network namespace for each node."""

import json
from pathlib import Path

from .common import run
from .setup import API_SERVICE, CONTROL, NODES


def address_of(node: str) -> str:
    return f"10.77.0.{11 + NODES.index(node)}"


def storage_address_of(node: str) -> str:
    return f"10.78.0.{11 + NODES.index(node)}"


def storage_bytes_sent_to(node: str) -> int:
    (link,) = json.loads(run("ip", "-json", "-statistics", "link", "show", f"{node}-storage"))
    return int(link["stats64"]["tx"]["bytes"])


def pod_range_of(node: str) -> str:
    return f"10.244.{1 + NODES.index(node)}.0/24"


def ip(command: str) -> None:
    run("ip", *command.split())


def create_bridges() -> None:
    ip("link set lo up")
    ip("link add storage address 02:00:00:00:00:02 up type bridge")
    ip("address add 10.78.0.1/24 dev storage")
    ip("link add nodes address 02:00:00:00:00:01 up type bridge")
    ip(f"address add {CONTROL}/24 dev nodes")
    # With this address on the bridge, pods reach the API server without kube-proxy.
    ip(f"address add {API_SERVICE}/32 dev nodes")
    for node in NODES:
        ip(f"route add {pod_range_of(node)} via {address_of(node)}")


def use_cluster_dns() -> None:
    """Lets the processes of this mount namespace resolve the names of pods."""
    configuration = Path("/run/resolv.conf")
    configuration.write_text(f"nameserver {CONTROL}\nsearch cluster.local\noptions ndots:5\n")
    target = Path("/etc/resolv.conf").resolve()
    if target.is_relative_to("/run"):
        target.parent.mkdir(parents=True, exist_ok=True)
        target.touch()
    run("mount", "--bind", configuration, target)


def connect(node: str) -> None:
    ip(f"netns add {node}")
    mac = f"02:00:00:00:01:{NODES.index(node):02}"
    ip(f"link add {node} master nodes up type veth peer name eth0 address {mac} netns {node}")
    ip(f"-n {node} link set lo up")
    ip(f"-n {node} link set eth0 up")
    ip(f"-n {node} address add {address_of(node)}/24 dev eth0")
    ip(f"-n {node} route add default via {CONTROL}")
    mac = f"02:00:00:00:02:{NODES.index(node):02}"
    ip(f"link add {node}-storage master storage up type veth peer name eth1 address {mac} netns {node}")
    ip(f"-n {node} link set eth1 up")
    ip(f"-n {node} address add {storage_address_of(node)}/24 dev eth1")
    for other in NODES:
        if other != node:
            ip(f"-n {node} route add {pod_range_of(other)} via {address_of(other)}")


def disconnect(node: str) -> None:
    """Afterwards the node sends nothing, not even the resets that the kernel sends for a killed process."""
    ip(f"link delete {node}")
    ip(f"link delete {node}-storage")
    ip(f"netns delete {node}")
