"""A node: containerd and kubelet in namespaces of their own, and the process that provides its block devices."""

import json
import shutil
import subprocess
import sys
import uuid
from pathlib import Path

from sidecars.api import NODE, Api, Object

from . import network
from .common import REPOSITORY, TESTS, Argument, expect, require, start, wait_for
from .images import PAUSE
from .machine import KUBELET_SYSCTLS, kill_cgroup
from .setup import CONTROL, Setup

CGROUPS = Path("/run/cgroup")
CONTAINERD = f"""version = 2
[plugins."io.containerd.grpc.v1.cri"]
sandbox_image = "{PAUSE}"
disable_apparmor = true
disable_cgroup = true
restrict_oom_score_adj = true
cni.bin_dir = "/usr/lib/cni"
"""
# The kubelets have no cgroup controllers, and must not react to the state of the machine's disk and memory.
KUBELET = {
    "apiVersion": "kubelet.config.k8s.io/v1beta1",
    "kind": "KubeletConfiguration",
    "authentication": {"anonymous": {"enabled": True}, "webhook": {"enabled": False}},
    "authorization": {"mode": "AlwaysAllow"},
    "cgroupDriver": "cgroupfs",
    "cgroupsPerQOS": False,
    "clusterDNS": [CONTROL],
    "clusterDomain": "cluster.local",
    "containerRuntimeEndpoint": "unix:///run/containerd/containerd.sock",
    "enforceNodeAllocatable": [],
    "evictionHard": {"memory.available": "0%"},
    "failSwapOn": False,
    "healthzPort": 0,
    "imageGCHighThresholdPercent": 100,
    "localStorageCapacityIsolation": False,
    "makeIPTablesUtilChains": False,
    "oomScoreAdj": 0,
    "resolvConf": "",
}


def is_ready(found: Object) -> bool:
    """Whether a node or a pod has the condition Ready, and is not being deleted."""
    if "deletionTimestamp" in found["metadata"]:
        return False
    conditions = found["status"].get("conditions", [])
    return any(condition["type"] == "Ready" and condition["status"] == "True" for condition in conditions)


class Node:
    def __init__(self, setup: Setup, name: str) -> None:
        self.setup, self.name = setup, name
        # The node's /var/lib, which survives its death.
        self.disk = setup.work / name
        self.memory = Path("/run/nodes", name)
        self.logs = setup.logs / name
        self.processes: list[subprocess.Popen[bytes]] = []
        self.logs.mkdir()
        self.write_configuration()

    def write_configuration(self) -> None:
        addresses = {"type": "host-local", "subnet": network.pod_range_of(self.name)}
        bridge = {"type": "bridge", "bridge": "pods", "isDefaultGateway": True, "ipam": addresses}
        pod_network = {"cniVersion": "1.0.0", "name": "pods", "plugins": [bridge]}
        files = {
            "upper/etc/address": network.address_of(self.name),
            "upper/etc/cni/net.d/pods.conflist": json.dumps(pod_network),
            "upper/etc/containerd/config.toml": CONTAINERD,
            "upper/etc/hosts": "127.0.0.1 localhost\n",
            "upper/etc/kubelet.json": json.dumps(KUBELET),
            "upper/etc/machine-id": uuid.uuid4().hex,
            "upper/etc/passwd": "root:x:0:0::/root:/bin/sh\n",
        }
        files |= {f"sysctls/{name}": f"{value}\n" for name, value in KUBELET_SYSCTLS.items()}
        for name, text in files.items():
            (self.memory / name).parent.mkdir(parents=True, exist_ok=True)
            (self.memory / name).write_text(text)

    def start_in_cgroup(self, part: str, *command: Argument) -> None:
        cgroup = CGROUPS / f"{self.name}-{part}"
        cgroup.mkdir()
        join = ["sh", "-c", 'echo $$ > "$0/cgroup.procs" && exec "$@"', str(cgroup)]
        self.processes.append(start(self.logs / f"{part}.log", *join, *command))

    def start(self) -> None:
        setup, loops = self.setup, self.setup.loop_devices[self.name]
        (self.memory / "run").mkdir()
        network.connect(self.name)
        schema = REPOSITORY / "capnp/schema/host.capnp"
        self.start_in_cgroup("devices", sys.executable, "-m", "devices", schema, self.memory / "run", *loops)
        enter = ["nsenter", f"--net=/run/netns/{self.name}"]
        unshare = ["unshare", "--mount", "--pid", "--uts", "--ipc", "--cgroup", "--fork"]
        directories = [setup.downloads.node_root, self.memory, self.disk, setup.shared, self.logs]
        script, kubelet = TESTS / "cluster/node_init.sh", setup.downloads.programs / "kubelet"
        self.start_in_cgroup("init", *enter, *unshare, script, self.name, *directories, kubelet, *loops)

    def wait_until_ready(self, api: Api) -> None:
        def probe() -> None:
            expect(all(one.poll() is None for one in self.processes), f"{self.name} has stopped; see {self.logs}")
            found = api.find(NODE, self.name)
            require(found and is_ready(found), "it is not ready")

        wait_for(self.name, 300, probe)

    def kill(self) -> None:
        """Stops the node as a power failure would: it sends, flushes and unmounts nothing.

        The node is frozen while its devices are removed, so that no pod sees that. Its file systems then cannot write
        their dirty pages.
        """
        (CGROUPS / f"{self.name}-init/cgroup.freeze").write_text("1")
        network.disconnect(self.name)
        for part in ("devices", "init"):
            kill_cgroup(CGROUPS / f"{self.name}-{part}")
        while self.processes:
            self.processes.pop().wait()
        shutil.rmtree(self.memory / "run")
